//! Parses `LONGBOAT` admin commands, which manage slots, membership, leadership, snapshots and cursors from redis-cli.
//!
//! Group IDs start at 1. Any host accepts these commands.

use crate::resp;
use crate::slots::SLOTS;
use bytes::Bytes;
use std::path::PathBuf;
use std::pin::Pin;

/// A member's role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// It votes and has the data.
    Voter,
    /// It has the data and does not vote.
    NonVoting,
    /// It votes and has no data.
    Witness,
}

/// An admin command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Admin {
    /// Lists the slot ranges and their groups.
    Slots,
    /// Makes this slot the first of a range, in a new group.
    Split(u16),
    /// Merges the range that this slot starts into the preceding one.
    Merge(u16),
    /// Gives the range that has this slot, and has lost its group, to a new one.
    Recreate(u16),
    /// Moves a replica to another host.
    Move {
        /// The group.
        group: u64,
        /// The replica to move.
        replica: u64,
        /// Its new host.
        host: u64,
    },
    /// Lists a group's cursors.
    Cursors {
        /// The group.
        group: u64,
    },
    /// Uses a cursor of a group's change stream.
    Cursor {
        /// The group.
        group: u64,
        /// The cursor's name.
        name: String,
        /// What to do.
        action: CursorAction,
    },
    /// Finalizes a rolling upgrade.
    Finalize,
    /// Returns the state of TLS.
    Tls,
    /// Reads the TLS settings and certificates again.
    ReloadTls,
    /// Lists a group's members.
    Members {
        /// The group.
        group: u64,
    },
    /// Transfers leadership.
    Transfer {
        /// The group.
        group: u64,
        /// The replica that is to lead.
        to: u64,
    },
    /// Adds a member.
    Add {
        /// The group.
        group: u64,
        /// The new replica.
        replica: u64,
        /// Its host.
        host: u64,
        /// Its role.
        kind: Kind,
    },
    /// Starts a local replica that joins an existing group.
    Join {
        /// The group.
        group: u64,
        /// The replica.
        replica: u64,
        /// Its role.
        kind: Kind,
    },
    /// Removes a member.
    Remove {
        /// The group.
        group: u64,
        /// The replica.
        replica: u64,
    },
    /// Deletes a stopped local replica's data, so that another replica of the group can join here.
    Forget {
        /// The group.
        group: u64,
    },
    /// Replaces a member.
    Replace {
        /// The group.
        group: u64,
        /// The replica to remove.
        old: u64,
        /// The replica to add.
        new: u64,
        /// The new replica's host.
        host: u64,
    },
    /// Saves or exports a snapshot of the local replica that includes every acknowledged write.
    Snapshot {
        /// The group.
        group: u64,
        /// The directory to export to; without one the snapshot is the replica's own.
        export_to: Option<PathBuf>,
    },
    /// Returns the store ID of this host, or the last known one of a peer.
    Store {
        /// The host.
        host: u64,
    },
    /// Returns the statistics of a local replica, or of the host.
    Info {
        /// The group.
        group: Option<u64>,
    },
}

/// What to do with a cursor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CursorAction {
    /// Creates it at the end of the stream, unless it exists.
    Create,
    /// Advances it to this position.
    Ack(u64),
    /// Deletes it.
    Drop,
    /// Reads changes, without advancing it.
    Read {
        /// The position after which to start, in place of the cursor's.
        after: Option<u64>,
        /// The most changes to read.
        count: usize,
    },
}

/// The reply to an admin command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Said {
    /// One line.
    Line(String),
    /// A list of lines.
    List(Vec<String>),
    /// A text of many lines.
    Text(String),
    /// A number.
    Number(u64),
    /// Any bytes.
    Bytes(Bytes),
    /// Several replies.
    Array(Vec<Said>),
}

/// The answer, when it comes; an error is the text of an error reply.
pub type Answering = Pin<Box<dyn Future<Output = Result<Said, String>> + Send>>;

impl Said {
    /// Appends the reply.
    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        match self {
            Self::Line(line) => resp::write_simple(out, line),
            Self::Text(text) => resp::write_bulk(out, Some(text.as_bytes())),
            Self::Number(number) => resp::write_integer(out, *number as i64),
            Self::Bytes(bytes) => resp::write_bulk(out, Some(bytes)),
            Self::Array(items) => {
                resp::write_array(out, items.len());
                items.iter().for_each(|item| item.write(out));
            }
            Self::List(lines) => {
                resp::write_array(out, lines.len());
                lines.iter().for_each(|line| resp::write_bulk(out, Some(line.as_bytes())));
            }
        }
    }
}

const USAGE: &str = "ERR LONGBOAT takes MEMBERS g, TRANSFER g to, ADD g id host [NONVOTING|WITNESS], \
                     JOIN g id [WITNESS], REMOVE g id, FORGET g, REPLACE g old new host, SNAPSHOT g, EXPORT g dir, \
                     STORE host, FINALIZE, TLS [RELOAD], INFO [g], SLOTS, SPLIT slot, MERGE slot, RECREATE slot, \
                     MOVE g id host, CURSOR CREATE g name, CURSOR ACK g name position, CURSOR DROP g name, \
                     CURSOR LIST g, or CHANGES g name [AFTER position] [COUNT n]";

/// The default and the largest `COUNT` of `CHANGES`.
const CHANGES_DEFAULT: usize = 1_000;
const CHANGES_MAX: usize = 10_000;

/// Reads the arguments after `LONGBOAT`.
///
/// # Errors
/// The text of an error reply.
pub(crate) fn interpret(args: &[Bytes]) -> Result<Admin, String> {
    let Some((name, rest)) = args.split_first() else { return Err(USAGE.to_owned()) };
    let number = |at: usize| -> Result<u64, String> {
        let text = String::from_utf8_lossy(&rest[at]);
        text.parse().map_err(|_| format!("ERR '{}' is not a number", text.escape_debug()))
    };
    let kind = |at: usize| match rest.get(at).map(|word| word.to_ascii_uppercase()).as_deref() {
        None => Ok(Kind::Voter),
        Some(b"NONVOTING") => Ok(Kind::NonVoting),
        Some(b"WITNESS") => Ok(Kind::Witness),
        Some(_) => Err(USAGE.to_owned()),
    };
    let slot = |first: u16| {
        let slot = u16::try_from(number(0)?).ok().filter(|slot| (first..SLOTS).contains(slot));
        slot.ok_or_else(|| format!("ERR the slot must be from {first} to {}", SLOTS - 1))
    };
    let is = |at: usize, word: &str| rest[at].eq_ignore_ascii_case(word.as_bytes());
    let cursor = |at: usize, action| -> Result<Admin, String> {
        Ok(Admin::Cursor { group: number(at)?, name: String::from_utf8_lossy(&rest[at + 1]).into_owned(), action })
    };
    match (name.to_ascii_uppercase().as_slice(), rest.len()) {
        (b"SLOTS", 0) => Ok(Admin::Slots),
        (b"SPLIT", 1) => Ok(Admin::Split(slot(1)?)),
        (b"MERGE", 1) => Ok(Admin::Merge(slot(1)?)),
        (b"RECREATE", 1) => Ok(Admin::Recreate(slot(0)?)),
        (b"MOVE", 3) => Ok(Admin::Move { group: number(0)?, replica: number(1)?, host: number(2)? }),
        (b"CURSOR", 2) if is(0, "LIST") => Ok(Admin::Cursors { group: number(1)? }),
        (b"CURSOR", 3) if is(0, "CREATE") => cursor(1, CursorAction::Create),
        (b"CURSOR", 3) if is(0, "DROP") => cursor(1, CursorAction::Drop),
        (b"CURSOR", 4) if is(0, "ACK") => cursor(1, CursorAction::Ack(number(3)?)),
        (b"CHANGES", 2 | 4 | 6) => {
            let (mut after, mut count) = (None, CHANGES_DEFAULT);
            for at in (2..rest.len()).step_by(2) {
                if is(at, "AFTER") {
                    after = Some(number(at + 1)?);
                } else if is(at, "COUNT") {
                    let asked = usize::try_from(number(at + 1)?).ok().filter(|n| (1..=CHANGES_MAX).contains(n));
                    count = asked.ok_or_else(|| format!("ERR COUNT must be from 1 to {CHANGES_MAX}"))?;
                } else {
                    return Err(USAGE.to_owned());
                }
            }
            cursor(0, CursorAction::Read { after, count })
        }
        (b"MEMBERS", 1) => Ok(Admin::Members { group: number(0)? }),
        (b"TRANSFER", 2) => Ok(Admin::Transfer { group: number(0)?, to: number(1)? }),
        (b"ADD", 3 | 4) => Ok(Admin::Add { group: number(0)?, replica: number(1)?, host: number(2)?, kind: kind(3)? }),
        (b"JOIN", 2 | 3) => Ok(Admin::Join { group: number(0)?, replica: number(1)?, kind: kind(2)? }),
        (b"REMOVE", 2) => Ok(Admin::Remove { group: number(0)?, replica: number(1)? }),
        (b"FORGET", 1) => Ok(Admin::Forget { group: number(0)? }),
        (b"REPLACE", 4) => Ok(Admin::Replace { group: number(0)?, old: number(1)?, new: number(2)?, host: number(3)? }),
        (b"SNAPSHOT", 1) => Ok(Admin::Snapshot { group: number(0)?, export_to: None }),
        (b"EXPORT", 2) => {
            let dir = std::str::from_utf8(&rest[1]).map_err(|_| "ERR directory path is not valid UTF-8".to_owned())?;
            Ok(Admin::Snapshot { group: number(0)?, export_to: Some(PathBuf::from(dir)) })
        }
        (b"STORE", 1) => Ok(Admin::Store { host: number(0)? }),
        (b"FINALIZE", 0) => Ok(Admin::Finalize),
        (b"TLS", 0) => Ok(Admin::Tls),
        (b"TLS", 1) if rest[0].eq_ignore_ascii_case(b"RELOAD") => Ok(Admin::ReloadTls),
        (b"INFO", 0) => Ok(Admin::Info { group: None }),
        (b"INFO", 1) => Ok(Admin::Info { group: Some(number(0)?) }),
        _ => Err(USAGE.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ask(line: &'static str) -> Result<Admin, String> {
        let words: Vec<Bytes> = line.split_whitespace().map(|w| Bytes::from_static(w.as_bytes())).collect();
        interpret(&words)
    }

    #[test]
    fn requests_are_case_insensitive() {
        assert_eq!(ask("members 3"), Ok(Admin::Members { group: 3 }));
        assert_eq!(ask("TRANSFER 3 2"), Ok(Admin::Transfer { group: 3, to: 2 }));
        let add = |kind| Ok(Admin::Add { group: 1, replica: 4, host: 5, kind });
        assert_eq!(ask("ADD 1 4 5"), add(Kind::Voter));
        assert_eq!(ask("ADD 1 4 5 nonvoting"), add(Kind::NonVoting));
        assert_eq!(ask("ADD 1 4 5 WITNESS"), add(Kind::Witness));
        assert_eq!(ask("join 1 4"), Ok(Admin::Join { group: 1, replica: 4, kind: Kind::Voter }));
        assert_eq!(ask("REMOVE 1 4"), Ok(Admin::Remove { group: 1, replica: 4 }));
        assert_eq!(ask("FORGET 1"), Ok(Admin::Forget { group: 1 }));
        assert_eq!(ask("REPLACE 1 3 4 5"), Ok(Admin::Replace { group: 1, old: 3, new: 4, host: 5 }));
        assert_eq!(ask("snapshot 2"), Ok(Admin::Snapshot { group: 2, export_to: None }));
        assert_eq!(ask("EXPORT 2 /a"), Ok(Admin::Snapshot { group: 2, export_to: Some("/a".into()) }));
        assert_eq!(ask("store 2"), Ok(Admin::Store { host: 2 }));
        assert_eq!((ask("INFO"), ask("INFO 2")), (Ok(Admin::Info { group: None }), Ok(Admin::Info { group: Some(2) })));
    }

    #[test]
    fn slots_and_counts_have_limits() {
        assert_eq!((ask("split 16383"), ask("MERGE 1")), (Ok(Admin::Split(16_383)), Ok(Admin::Merge(1))));
        let action = CursorAction::Read { after: Some(9), count: 5 };
        assert_eq!(ask("CHANGES 2 a count 5 after 9"), Ok(Admin::Cursor { group: 2, name: "a".into(), action }));
        for line in ["SPLIT 0", "SPLIT 16384", "MERGE 65537", "CHANGES 1 a COUNT 0", "CHANGES 1 a COUNT 10001"] {
            assert!(ask(line).is_err_and(|error| error.contains("must be from 1 to")), "{line}");
        }
    }

    #[test]
    fn unknown_request_lists_the_valid_ones() {
        for line in ["", "GO", "MEMBERS", "ADD 1 2", "ADD 1 2 3 LEADER", "REPLACE 1 2 3"] {
            assert_eq!(ask(line), Err(USAGE.to_owned()), "{line}");
        }
        assert_eq!(ask("MEMBERS x"), Err("ERR 'x' is not a number".to_owned()));
    }
}
