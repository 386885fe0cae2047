//! The commands on keys. Each sends its requests at once, and returns a function that waits for the reply.

use crate::Result;
use crate::connection::{Later, Reply};
use crate::shard::{Command, Outcome, Query, slot};
use crate::store::{Request, Store};
use longboat::{GroupId, Postcard};

/// Sends a request to the initial group of `slot`. The returned function follows the splits, and returns the outcome
/// with the group that has the slot.
fn route(
    store: &'static Store,
    slot: u64,
    send: impl Fn(GroupId) -> Request,
) -> impl FnOnce() -> Result<(GroupId, Outcome)> {
    let mut group = store.initial_group(slot);
    let mut request = send(group);
    move || loop {
        match request.wait()?.0 {
            Outcome::Moved(child) => group = child,
            outcome => return Ok((group, outcome)),
        }
        request = send(group);
    }
}

fn value((_, outcome): (GroupId, Outcome)) -> Result<Option<String>> {
    let Outcome::Value(value) = outcome else { return Err(format!("unexpected outcome {outcome:?}").into()) };
    Ok(value)
}

/// Returns the group that has `slot`.
pub(crate) fn owner(store: &'static Store, slot: u64) -> Result<GroupId> {
    let query = Postcard(Query::Owns(slot));
    Ok(route(store, slot, |group| store.read(group, &query))()?.0)
}

pub(crate) fn get(store: &'static Store, key: &str) -> Later {
    let query = Postcard(Query::Get(key.to_owned()));
    let outcome = route(store, slot(key), move |group| store.read(group, &query));
    Box::new(|| Ok(Reply::Bulk(value(outcome()?)?)))
}

pub(crate) fn get_many(store: &'static Store, keys: &[&str]) -> Later {
    let values: Vec<_> = keys.iter().map(|key| get(store, key)).collect();
    Box::new(|| values.into_iter().map(|value| value()).collect::<Result<_>>().map(Reply::Array))
}

/// Sets a key, or deletes it if there is no value.
pub(crate) fn write(store: &'static Store, key: &str, new: Option<&str>) -> Later {
    let is_deletion = new.is_none();
    let command = Postcard(Command { key: key.to_owned(), value: new.map(str::to_owned) });
    let outcome = route(store, slot(key), move |group| store.propose(group, &command));
    Box::new(move || {
        let existed = value(outcome()?)?.is_some();
        Ok(if is_deletion { Reply::Integer(existed.into()) } else { Reply::ok() })
    })
}

/// Counts the keys of the initial groups and of their descendants.
pub(crate) fn count(store: &'static Store) -> Result<Reply> {
    let send = |group| store.read(group, &Postcard(Query::Count));
    let mut requests: Vec<_> = (1..=store.groups).map(GroupId).map(send).collect();
    let mut total = 0;
    while let Some(request) = requests.pop() {
        match request.wait()?.0 {
            Outcome::Count(keys, children) => {
                total += keys;
                requests.extend(children.into_iter().map(send));
            }
            other => return Err(format!("unexpected outcome {other:?}").into()),
        }
    }
    Ok(Reply::Integer(total))
}
