//! `longboat store` and `longboat log`: read-only views of a stopped host's data directory.

use crate::Outcome;
use crate::show::kind_of;
use crate::text::{Out, cell};
use clap::{Args, Subcommand};
use longboat::{EntryKind, GroupId, Index, ReplicaKind, StoreReader, StoreReaderError, StoredEntry, StoredGroup};
use serde_json::{Value, json};
use std::path::PathBuf;

/// The bytes of a payload that the text format shows without `--full`.
const PREVIEW_BYTES: usize = 64;

#[derive(Debug, Subcommand)]
pub(crate) enum Store {
    /// Print the store's identity and each replica's durable state.
    Inspect {
        #[command(flatten)]
        host: Stopped,
        /// Print only this group.
        #[arg(long, value_name = "ID")]
        group: Option<u64>,
    },
    /// Verify the journal, every retained entry and each latest snapshot; fail if any is corrupt.
    Verify(Stopped),
}

#[derive(Debug, Subcommand)]
pub(crate) enum Log {
    /// Print a group's log entries, including uncommitted ones.
    Dump {
        #[command(flatten)]
        host: Stopped,
        /// The group's ID.
        #[arg(long, value_name = "ID")]
        group: u64,
        /// The first index [default: the first retained entry]
        #[arg(long, value_name = "INDEX")]
        from: Option<u64>,
        /// The last index [default: the last entry]
        #[arg(long, value_name = "INDEX")]
        to: Option<u64>,
        /// Print whole payloads instead of their first 64 bytes. JSON always has whole payloads.
        #[arg(long)]
        full: bool,
    },
}

/// Identifies a stopped host, whose ID the directory records.
#[derive(Debug, Args)]
pub(crate) struct Stopped {
    /// The host's data directory.
    #[arg(long, value_name = "DIR", env = crate::DATA_DIR_VARIABLE)]
    data_dir: PathBuf,
    /// The host's journal directory, if it is outside the data directory.
    #[arg(long, value_name = "DIR")]
    journal_dir: Option<PathBuf>,
    /// Print JSON, one object per line.
    #[arg(long)]
    json: bool,
}

impl Stopped {
    fn open(&self) -> Outcome<StoreReader> {
        StoreReader::open(&self.data_dir, self.journal_dir.as_deref()).map_err(|error| {
            let has_journal = self.journal_dir.is_some() || self.data_dir.join("journal").exists();
            match error {
                StoreReaderError::Running(_) => format!("{error}, or use `longboat status`").into(),
                StoreReaderError::Store(_) if !has_journal => format!("{error}; is --journal-dir missing?").into(),
                error => error.into(),
            }
        })
    }
}

/// Runs a command and returns whether the store is intact, as far as it was checked.
pub(crate) fn run(command: Store) -> Outcome<bool> {
    match command {
        Store::Inspect { host, group } => inspect(&host, group.map(GroupId)).map(|()| true),
        Store::Verify(host) => verify(&host),
    }
}

fn inspect(host: &Stopped, only: Option<GroupId>) -> Outcome<()> {
    let store = host.open()?;
    let groups = match only {
        Some(group) => vec![store.group(group)?],
        None => store.groups().collect(),
    };
    let info = store.info();
    Out::with(|out| {
        if host.json {
            return out.json(&json!({
                "host": info.host.0,
                "store": info.store.to_string(),
                "upgrade_finalized": true,
                "finalized_level": info.finalized_level,
                "checkpoint_record": info.checkpoint_record,
                "last_record": info.last_record,
                "torn_tail": info.torn_tail,
                "segments": info.segments,
                "archived_segments": info.archived_segments,
                "groups": groups.iter().map(group_json).collect::<Value>(),
            }));
        }
        out.line(format!("{}: host {}", host.data_dir.display(), info.host))?;
        out.field("store", info.store)?;
        out.field("upgrade", format!("finalized at level {}", info.finalized_level))?;
        let torn = if info.torn_tail { ", then an incomplete write that the host will discard" } else { "" };
        out.field(
            "journal",
            format!("checkpoint at record {}, last record {}{torn}", info.checkpoint_record, info.last_record),
        )?;
        out.field("segments", format!("{} in use, {} archived", info.segments, info.archived_segments))?;
        out.line("")?;
        let header = ["GROUP", "REPLICA", "STATE", "EPOCH", "TERM", "VOTE", "COMMIT", "LOG", "SNAPSHOT", "MEMBERS"];
        out.table(header, &groups.iter().map(group_row).collect::<Vec<_>>())
    })
}

fn state_of(group: &StoredGroup) -> &'static str {
    match (group.quarantined, group.removed) {
        (Some(_), _) => "quarantined",
        (None, true) => "removed",
        (None, false) => "stored",
    }
}

fn group_json(group: &StoredGroup) -> Value {
    let members = group.members.iter();
    let members = members.map(|m| json!({ "replica": m.replica.0, "host": m.host.0, "kind": kind_of(m.kind) }));
    json!({
        "group": group.group.0,
        "replica": group.replica.map(|replica| replica.0),
        "state": state_of(group),
        "epoch": group.epoch.0,
        "term": group.term.0,
        "vote": group.vote.map(|vote| vote.0),
        "commit": group.commit.0,
        "first_index": group.first_index.0,
        "last_index": group.last_index.0,
        "snapshot_index": group.snapshot_index.0,
        "members": members.collect::<Value>(),
    })
}

fn group_row(group: &StoredGroup) -> [String; 10] {
    let (first, last) = (group.first_index, group.last_index);
    let members = group.members.iter().map(|member| match member.kind {
        ReplicaKind::Voter => format!("{}={}", member.replica, member.host),
        kind => format!("{}={}:{}", member.replica, member.host, kind_of(kind)),
    });
    [
        group.group.to_string(),
        cell(&group.replica.map(|replica| replica.0).into()),
        state_of(group).to_owned(),
        group.epoch.to_string(),
        group.term.to_string(),
        cell(&group.vote.map(|vote| vote.0).into()),
        group.commit.to_string(),
        if first <= last { format!("{first}-{last}") } else { "empty".to_owned() },
        group.snapshot_index.to_string(),
        members.collect::<Vec<_>>().join(","),
    ]
}

fn verify(host: &Stopped) -> Outcome<bool> {
    let store = host.open()?;
    let mut problems: Vec<_> = store.verify_host_files().err().map(|e| (None, e.to_string())).into_iter().collect();
    let (mut groups, mut entries, mut snapshots) = (0_u64, 0, 0);
    for StoredGroup { group, .. } in store.groups().filter(|group| !group.removed || group.quarantined.is_some()) {
        let found = store.verify_group(group)?;
        (groups, entries, snapshots) = (groups + 1, entries + found.entries, snapshots + u64::from(found.snapshot));
        problems.extend(found.problems.into_iter().map(|problem| (Some(group.0), problem)));
    }
    let (ok, torn_tail) = (problems.is_empty(), store.info().torn_tail);
    Out::with(|out| {
        if host.json {
            let problems: Value =
                problems.iter().map(|(group, error)| json!({ "group": group, "error": error })).collect();
            return out.json(&json!({
                "ok": ok,
                "groups": groups,
                "entries": entries,
                "snapshots": snapshots,
                "torn_tail": torn_tail,
                "problems": problems,
            }));
        }
        for (group, problem) in &problems {
            out.line(group.map(|group| format!("group {group}: ")).unwrap_or_default() + problem)?;
        }
        if torn_tail {
            out.line("the journal ends with an incomplete write, as after a crash; the host will discard it")?;
        }
        let verdict = if ok { "ok".to_owned() } else { format!("FAILED (problems: {})", problems.len()) };
        let dir = host.data_dir.display();
        out.line(format!(
            "{dir}: {verdict}; groups: {groups}, intact entries: {entries}, intact snapshots: {snapshots}"
        ))
    })?;
    Ok(ok)
}

pub(crate) fn dump(Log::Dump { host, group, from, to, full }: Log) -> Outcome<()> {
    let store = host.open()?;
    let stored = store.group(GroupId(group))?;
    let (first, last) = (stored.first_index, stored.last_index);
    if stored.removed || stored.quarantined.is_some() {
        return Err(format!("the replica of group {group} is {}, and has no log", state_of(&stored)).into());
    }
    let range = from.map_or(first, Index)..=to.map_or(last, Index).min(last);
    if *range.start() < first || (range.is_empty() && from.or(to).is_some()) {
        let retained = if first <= last { format!("has entries {first} to {last}") } else { "is empty".to_owned() };
        return Err(format!("invalid range: the log of group {group} {retained}").into());
    }
    Out::with(|out| {
        if !host.json {
            out.line(format!(
                "{:<10} {:<6} {:<8} {:<10} {:<8} CONTENT",
                "INDEX", "TERM", "KIND", "COMMITTED", "BYTES"
            ))?;
        }
        store.read_entries(stored.group, range, |entry| {
            let committed = entry.index <= stored.commit;
            if host.json {
                out.json(&entry_json(&entry, committed))
            } else {
                out.line(entry_line(&entry, committed, full))
            }
        })
    })
}

const fn entry_kind(entry: &StoredEntry) -> &'static str {
    match entry.kind {
        EntryKind::Empty => "empty",
        EntryKind::Command => "command",
        EntryKind::Config => "config",
        EntryKind::Check => "check",
    }
}

fn entry_json(entry: &StoredEntry, committed: bool) -> Value {
    json!({
        "index": entry.index.0,
        "term": entry.term.0,
        "kind": entry_kind(entry),
        "committed": committed,
        "description": entry.description,
        "payload_hex": hex::encode(&entry.payload),
    })
}

fn entry_line(entry: &StoredEntry, committed: bool, full: bool) -> String {
    let (index, term, bytes) = (entry.index.0, entry.term.0, entry.payload.len());
    let committed = if committed { "yes" } else { "unknown" };
    let mut line = format!("{index:<10} {term:<6} {:<8} {committed:<10} {bytes:<8} ", entry_kind(entry));
    if entry.kind == EntryKind::Command && bytes > 0 {
        let shown = if full { bytes } else { bytes.min(PREVIEW_BYTES) };
        line += &format!("\"{}\"{} ", entry.payload[..shown].escape_ascii(), if shown < bytes { "..." } else { "" });
    }
    line + entry.description.as_deref().unwrap_or_default()
}
