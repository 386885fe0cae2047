//! `LONGBOAT CURSOR` and `LONGBOAT CHANGES`: the change stream of a data group, as RESP.

use super::cluster::{Cluster, described};
use crate::kv::{Command, Query, Reshard, Shard, SplitPlan, Step, When};
use crate::server::admin::{CursorAction, Said};
use crate::slot_map::is_map;
use bytes::Bytes;
use longboat::{
    Change, ChangeKind, CursorInfo, CursorOptions, GroupEpoch, GroupId, Index, NodeHost, StreamError, StreamPosition,
};
use std::sync::Arc;
use std::time::Duration;

/// A position is one RESP integer: the log index in this many bits, below the number of imports.
const INDEX_BITS: u32 = 48;

fn number(position: StreamPosition) -> Said {
    Said::Number(position.epoch.0.saturating_sub(1) << INDEX_BITS | position.index.0)
}

fn position(number: u64) -> StreamPosition {
    StreamPosition::new(GroupEpoch((number >> INDEX_BITS) + 1), Index(number % (1 << INDEX_BITS)))
}

fn failed(error: StreamError) -> String {
    let kind = match &error {
        StreamError::Gap(_) => "GAP",
        StreamError::Timeout { .. } | StreamError::Closed => "UNKNOWN",
        _ => "ERR",
    };
    format!("{kind} {error}")
}

/// The name and position of each cursor.
pub(super) async fn list(host: NodeHost, group: GroupId, timeout: Duration) -> Result<Said, String> {
    let row = |info: CursorInfo| Said::Array(vec![Said::Text(info.name), number(info.position)]);
    Ok(Said::Array(host.cursors(group, timeout).await.map_err(failed)?.into_iter().map(row).collect()))
}

pub(super) async fn run(
    cluster: Arc<Cluster>,
    group: GroupId,
    name: String,
    action: CursorAction,
    timeout: Duration,
) -> Result<Said, String> {
    if is_map(group) {
        return Err(format!("ERR group {group} is the slot map, which has no keys"));
    }
    let (cursor, ok) = (cluster.host().cursor(group, &name).map_err(failed)?, Said::Line("OK".to_owned()));
    match action {
        CursorAction::Create => {
            Ok(number(cursor.create(CursorOptions::default(), timeout).await.map_err(failed)?.position))
        }
        CursorAction::Ack(through) => cursor.ack(position(through), timeout).await.map(|_| ok).map_err(failed),
        CursorAction::Drop => cursor.delete(timeout).await.map(|()| ok).map_err(failed),
        CursorAction::Read { after, count } => {
            let page = cursor.read::<Command>(after.map(position), count, timeout).await.map_err(failed)?;
            let mut rows = Vec::new();
            if !page.changes.is_empty() {
                // Read after the page, so that it knows the ownership at each of its changes.
                let shard = described(cluster.read(group, &[Query::Describe], timeout).await);
                let shard = shard.map_err(|error| format!("TRYAGAIN {error}"))?;
                page.changes.into_iter().try_for_each(|change| push_change(&mut rows, &shard, change))?;
            }
            Ok(Said::Array(vec![number(page.next), Said::Number(page.at_end.into()), Said::Array(rows)]))
        }
    }
}

/// Appends a row for each write of a change. The stream also has the commands that the group answered with `Moved`.
fn push_change(rows: &mut Vec<Said>, shard: &Shard, change: Change<Command>) -> Result<(), String> {
    let at = change.position;
    let mut push = |words: Vec<Bytes>| {
        rows.push(Said::Array([number(at)].into_iter().chain(words.into_iter().map(Said::Bytes)).collect()));
    };
    match change.kind {
        ChangeKind::Command(command) => {
            let ownership =
                shard.ownership_at(at.index).ok_or("GAP too many splits and merges have followed this change")?;
            if ownership.accepts(&command) {
                push_command(command, &mut push);
            }
        }
        ChangeKind::Split { child, argument } => {
            let plan = SplitPlan::decode(&argument).map_err(|error| format!("ERR {error}"))?;
            push(transfer("SPLIT", child.0, plan.at, plan.slots.end));
        }
        _ => push(vec!["EPOCH".into()]),
    }
    Ok(())
}

fn push_command(command: Command, push: &mut impl FnMut(Vec<Bytes>)) {
    match command {
        Command::Set { key, value, when: When::Always } => push(vec!["SET".into(), key, value]),
        Command::Set { key, value, when: When::Absent } => push(vec!["SET".into(), key, value, "NX".into()]),
        Command::Set { key, value, when: When::Present } => push(vec!["SET".into(), key, value, "XX".into()]),
        Command::Del { key } => push(vec!["DEL".into(), key]),
        Command::Incr { key, by } => push(vec!["INCRBY".into(), key, by.to_string().into()]),
        Command::Transaction(steps) => {
            for step in steps {
                if let Step::Write(command) = step {
                    push_command(command, push);
                }
            }
        }
        Command::Reshard { step: Reshard::Import(pairs), .. } => {
            pairs.into_iter().for_each(|(key, value)| push(vec!["SET".into(), key.into(), value.into()]));
        }
        Command::Reshard { step: Reshard::Activate { source, slots, at, .. }, .. } => {
            push(transfer("MERGE", source, at, slots.end));
        }
        Command::Reshard { step: Reshard::Assign(_) | Reshard::Confirm(_), .. } => {}
    }
}

/// A row about slots that went to or came from `group`.
fn transfer(word: &'static str, group: u64, first: u16, end: u16) -> Vec<Bytes> {
    let numbers = [group, first.into(), u64::from(end) - 1].map(|number| Bytes::from(number.to_string()));
    [Bytes::from(word)].into_iter().chain(numbers).collect()
}
