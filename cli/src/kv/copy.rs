//! `longboat kv copy`: copies a plain key space into a key space with transactions.
//!
//! The command keeps no state, so it can be repeated after any interruption. Each of its three passes walks both key
//! spaces in step: the first checks that the copy is possible, the second writes the differences, and the third finds
//! that no difference is left.
//!
//! Invariant: a key of the target is written only while it is in the state that the pass has seen.

use super::cluster::{Cluster, Space};
use super::encoding::Encoding;
use crate::Outcome;
use crate::progress::Progress;
use crate::text::Out;
use clap::Args;
use longboat_ranges::{Kv, Ranges};
use longboat_txn::limits::{KEYS_BYTES_MAX, VALUE_BYTES_MAX};
use longboat_txn::{Db, Entry, Tx};
use serde_json::json;
use std::collections::VecDeque;
use std::error::Error;
use std::thread::{self, ScopedJoinHandle};

/// The keys that one transaction writes.
const BATCH_KEYS_MAX: usize = 1_000;
/// The [size](Pair::bytes) of a batch of several keys. A batch of this size is within every limit of a transaction.
const BATCH_BYTES_MAX: usize = KEYS_BYTES_MAX;
/// The transactions in flight, which bound the command's memory.
const BATCHES_MAX: usize = 8;

/// The result of a batch, which crosses threads.
type Written = Result<(), Box<dyn Error + Send + Sync>>;

#[derive(Debug, Args)]
pub(crate) struct CopyKeys {
    /// The key space without transactions. It is only read.
    #[arg(long, value_name = "PLAIN")]
    from: String,
    /// The key space with transactions. It must be empty, or have only keys from an earlier copy.
    #[arg(long, value_name = "TRANSACTIONAL")]
    to: String,
    /// Replace and delete the target's keys that differ from the source, instead of refusing the copy.
    #[arg(long)]
    overwrite: bool,
    /// Print the result as JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: Cluster,
}

struct Spaces {
    source: Ranges<Kv>,
    target: Db,
}

/// A key of either key space, with its state in both.
struct Pair {
    key: Vec<u8>,
    source: Option<Vec<u8>>,
    target: Option<Entry>,
}

impl CopyKeys {
    pub(super) fn run(self) -> Outcome<()> {
        let (keys, changed) = self.cluster.connected(|connection| {
            let Space::Plain(source) = self.cluster.space(connection, &self.from, b"")? else {
                return Err(format!("--from needs a key space of plain keys and values, unlike {:?}", self.from).into());
            };
            let Space::Transactional(target) = self.cluster.space(connection, &self.to, b"")? else {
                return Err(format!("--to needs a key space with transactions, unlike {:?}", self.to).into());
            };
            self.copy(&Spaces { source, target })
        })?;
        let Self { from, to, .. } = &self;
        Out::with(|out| match self.json {
            true => out.json(&json!({ "keys": keys, "changed": changed })),
            false => out.line(format_args!("{to} now equals {from} (keys: {keys}, changed by this run: {changed})")),
        })
    }

    /// Returns the number of keys, and the number of the target's keys that were changed.
    fn copy(&self, spaces: &Spaces) -> Outcome<(u64, u64)> {
        let checked = spaces.walk("checking", 0, |pair| self.check(&pair));
        let total = checked.map_err(|error| format!("{error}; nothing was changed"))?;
        let incomplete = |error| format!("{error}; the copy is incomplete, and you can repeat the command");
        let changed = self.write(spaces, total).map_err(incomplete)?;
        let verified = spaces.walk("verifying", total, |pair| match pair.is_equal() {
            true => Ok(()),
            false => Err(changed_meanwhile(&pair.key).into()),
        });
        Ok((verified.map_err(incomplete)?, changed))
    }

    /// Fails if the key must not or cannot be copied.
    fn check(&self, pair: &Pair) -> Outcome<()> {
        let Self { from, to, .. } = self;
        if let Some(bytes) = pair.source.as_ref().map(Vec::len).filter(|bytes| *bytes > VALUE_BYTES_MAX) {
            let key = shown(&pair.key);
            let remedy = format!("a key space with transactions takes {VALUE_BYTES_MAX}, so shorten or delete it");
            return Err(format!("the value of the key {key} in {from:?} has {bytes} bytes; {remedy}").into());
        }
        if pair.target.is_some() && !pair.is_equal() && !self.overwrite {
            let key = shown(&pair.key);
            let remedy = format!("copy into an empty key space, or pass --overwrite to give up such keys of {to:?}");
            return Err(
                format!("{to:?} has the key {key}, which differs from {from:?} or is missing there; {remedy}").into()
            );
        }
        Ok(())
    }

    /// Writes the differences, and returns their number.
    fn write(&self, spaces: &Spaces, total: u64) -> Outcome<u64> {
        thread::scope(|scope| {
            let mut running = VecDeque::new();
            let mut start = |batch: Vec<Pair>| {
                if running.len() == BATCHES_MAX {
                    running.pop_front().map_or(Ok(()), join)?;
                }
                let write = move || spaces.target.transact(|tx| write_batch(tx, &batch)).wait();
                running.push_back(thread::Builder::new().spawn_scoped(scope, write)?);
                Outcome::Ok(())
            };
            let mut batch = Vec::new();
            let mut batch_bytes = 0;
            let mut changed = 0;
            spaces.walk("copying", total, |pair| {
                if pair.is_equal() {
                    return Ok(());
                }
                self.check(&pair)?;
                if batch.len() == BATCH_KEYS_MAX || (!batch.is_empty() && batch_bytes + pair.bytes() > BATCH_BYTES_MAX)
                {
                    start(std::mem::take(&mut batch))?;
                    batch_bytes = 0;
                }
                batch_bytes += pair.bytes();
                changed += 1;
                batch.push(pair);
                Ok(())
            })?;
            start(batch)?;
            running.into_iter().try_for_each(join).map(|()| changed)
        })
    }
}

impl Spaces {
    /// Visits the keys of both key spaces in order, and returns the number of the source's keys. `total` is that number
    /// from an earlier pass, or else 0.
    ///
    /// The scan of the target has always passed a visited key, so it does not see the writes that `visit` makes.
    fn walk(&self, pass: &str, total: u64, mut visit: impl FnMut(Pair) -> Outcome<()>) -> Outcome<u64> {
        let mut progress = Progress::default();
        let mut entries = self.target.scan(..);
        let mut next_entry = entries.next().transpose()?;
        let mut rows = self.source.scan(..);
        let mut done = 0;
        loop {
            let row = rows.next().transpose()?;
            while let Some(entry) = next_entry.take_if(|entry| row.as_ref().is_none_or(|(key, _)| entry.key < *key)) {
                next_entry = entries.next().transpose()?;
                visit(Pair { key: entry.key.clone(), source: None, target: Some(entry) })?;
            }
            let Some((key, value)) = row else { return Ok(done) };
            let target = next_entry.take_if(|entry| entry.key == key);
            if target.is_some() {
                next_entry = entries.next().transpose()?;
            }
            visit(Pair { key, source: Some(value), target })?;
            done += 1;
            if done.is_multiple_of(BATCH_KEYS_MAX as u64) {
                progress.show(done, total.max(done), &format!("{pass}: {done} keys"));
            }
        }
    }
}

impl Pair {
    fn is_equal(&self) -> bool {
        self.is_copied_as(self.target.as_ref())
    }

    /// Whether `entry` is what the copy leaves in the target.
    fn is_copied_as(&self, entry: Option<&Entry>) -> bool {
        self.source.as_ref() == entry.map(|entry| &entry.value) && entry.is_none_or(|entry| entry.expires_at.is_none())
    }

    /// The bytes that a transaction counts for the key, which the transaction both reads and writes.
    fn bytes(&self) -> usize {
        let replaced = self.target.as_ref().map_or(0, |entry| entry.value.len());
        2 * self.key.len() + self.source.as_ref().map_or(0, Vec::len) + replaced
    }
}

async fn write_batch(tx: Tx, batch: &[Pair]) -> Written {
    let entries = tx.entries(batch.iter().map(|pair| &pair.key[..])).await?;
    for (pair, entry) in batch.iter().zip(entries) {
        // A transaction of an interrupted run may have committed late.
        if pair.is_copied_as(entry.as_ref()) {
            continue;
        }
        if entry != pair.target {
            return Err(changed_meanwhile(&pair.key).into());
        }
        match &pair.source {
            Some(value) => tx.put(&pair.key[..], &value[..]),
            None => tx.delete(&pair.key[..]),
        }
    }
    Ok(())
}

fn join(batch: ScopedJoinHandle<'_, Written>) -> Outcome<()> {
    let written = batch.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    written.map_err(|error| error as Box<dyn Error>)
}

fn changed_meanwhile(key: &[u8]) -> String {
    format!("the key {} was written during the copy, so stop the writers of both key spaces", shown(key))
}

fn shown(key: &[u8]) -> String {
    format!("\"{}\"", Encoding { hex: false, json: false }.text(key))
}
