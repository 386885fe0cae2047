//! Lets Longboat's own tests run a handle in the simulator, and act between any two steps of a transaction.

use super::Db;
use crate::error::Result;
use crate::machine::commands::Command;
use crate::machine::queries::{Query, Read, Wanted};
use crate::machine::{Cell, Machine};
use longboat_ranges::{RangeMachine, Ranges, Span};
use std::pin::Pin;
use std::sync::Arc;

pub(super) type Hook = Arc<dyn Fn(Step, Span) -> Pin<Box<dyn Future<Output = ()> + Send>> + Send + Sync>;

/// A command or a query that a handle is about to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants are named after the machine's commands and queries")]
pub enum Step {
    Read,
    Check,
    Status,
    Date,
    Sweep,
    Commit,
    PreparePrimary,
    Prepare,
    Decide,
    Abandon,
    Finish,
    Purge,
    Expire,
}

/// Where a handle runs, if that is neither a `NodeHost` nor a `Connection`.
pub trait Home {
    /// Returns a handle to the key space `name`.
    fn ranges<M: RangeMachine>(&self, name: &str) -> Result<Ranges<M>, longboat_ranges::Error>;
}

/// The transaction locks, commit records and expiry deadlines that the rows of a span hold in addition to live values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leftovers {
    /// The locked keys.
    pub locks: usize,
    /// The number of commit records.
    pub records: usize,
    /// The keys that have a deadline.
    pub deadlines: usize,
}

/// Returns a handle to the key space `name`.
pub fn db(home: &impl Home, name: &str) -> Result<Db> {
    Ok(Db::over(home.ranges::<Machine>(name)?))
}

/// Adds the key space `name` without its background cleanup task, so that transaction locks and commit records stay
/// until a read encounters them.
#[cfg(feature = "host")]
pub fn without_sweeper(store: longboat_ranges::RangeStore, name: &str) -> longboat_ranges::RangeStore {
    store.space::<Machine>(name)
}

/// Returns a handle that awaits `hook` before each step, with the step's keys.
pub fn before_each<F: Future<Output = ()> + Send + 'static>(
    db: &Db,
    hook: impl Fn(Step, Span) -> F + Send + Sync + 'static,
) -> Db {
    Db { hook: Some(Arc::new(move |step, span| Box::pin(hook(step, span)))), ..db.clone() }
}

/// Counts the locks, commit records and expiry deadlines in `span`, without cleaning any of them up.
pub async fn leftovers(db: &Db, span: Span) -> Result<Leftovers> {
    let mut scan = db.ranges.scan(span);
    let mut leftovers = Leftovers::default();
    while let Some(page) = scan.next_page().await? {
        for (_, row) in page {
            let cell = Cell::decode(&row).expect("the machine has written the row");
            leftovers.locks += usize::from(cell.lock.is_some());
            leftovers.records += cell.records().len();
            leftovers.deadlines += usize::from(cell.head.is_some_and(|head| head.value.deadline.is_some()));
        }
    }
    Ok(leftovers)
}

pub(super) async fn before_command(db: &Db, command: &Command) {
    let Some(hook) = &db.hook else { return };
    let step = match command {
        Command::Commit(_) => Step::Commit,
        Command::Prepare(prepare) if prepare.locked_at.is_none() => Step::PreparePrimary,
        Command::Prepare(_) => Step::Prepare,
        Command::Decide(_) => Step::Decide,
        Command::Abandon(_) => Step::Abandon,
        Command::Finish(_) => Step::Finish,
        Command::Purge(_) => Step::Purge,
        Command::Expire(_) => Step::Expire,
    };
    hook(step, command.span()).await;
}

pub(super) async fn before_query(db: &Db, query: &Query) {
    let Some(hook) = &db.hook else { return };
    let step = match query {
        Query::Read(Read { wanted: Wanted::Keys(keys), .. }) if keys.is_empty() => Step::Check,
        Query::Read(_) => Step::Read,
        Query::Status(_) => Step::Status,
        Query::Date(_) => Step::Date,
        Query::Sweep(_) => Step::Sweep,
    };
    hook(step, query.span()).await;
}
