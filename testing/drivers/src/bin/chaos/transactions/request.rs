//! A random transaction on one key set, and how a client runs it. `porcupine/model.go` specifies the steps.

use longboat::driven::Rng;
use longboat_txn::{Db, Error, Tx};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The size of a key set.
pub(super) const KEYS: u8 = 8;
const STEPS_MAX: u64 = 5;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Request {
    /// Unique and not 0. It is also the value that the transaction writes.
    pub(super) id: u64,
    pub(super) set: usize,
    pub(super) steps: Vec<Step>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Step {
    Get(Vec<u8>),
    Scan { from: u8, to: u8, limit: usize, is_reverse: bool },
    Put(u8),
    Delete(u8),
}

/// The rows of each step that an attempt has taken.
pub(super) type Results = Vec<Vec<Row>>;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Row {
    key: u8,
    value: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Reply {
    pub(super) committed: Option<Results>,
    /// The results of the aborted attempt that completed the most steps.
    pub(super) aborted: Results,
    pub(super) is_unknown: bool,
}

pub(super) fn key(set: usize, key: u8) -> Vec<u8> {
    format!("{set:06}/{key}").into_bytes()
}

impl Step {
    pub(super) const SCAN_ALL: Self = Self::Scan { from: 0, to: KEYS, limit: KEYS as usize, is_reverse: false };

    pub(super) fn writes(&self) -> bool {
        matches!(self, Self::Put(_) | Self::Delete(_))
    }

    fn random(rng: &mut Rng, may_write: bool) -> Self {
        let key = rng.below(KEYS.into()) as u8;
        match rng.below(if may_write { 10 } else { 4 }) {
            0 => Self::Get(vec![key]),
            1 => Self::Get((0..KEYS).filter(|other| *other == key || rng.chance(250)).collect()),
            2 | 3 => Self::Scan {
                from: rng.between(0, key.into()) as u8,
                to: rng.between(u64::from(key) + 1, KEYS.into()) as u8,
                limit: rng.between(1, KEYS.into()) as usize,
                is_reverse: rng.chance(500),
            },
            4 | 5 => Self::Delete(key),
            _ => Self::Put(key),
        }
    }
}

impl Request {
    pub(super) fn random(id: u64, set: usize, rng: &mut Rng) -> Self {
        let may_write = rng.chance(650);
        Self { id, set, steps: (0..rng.between(1, STEPS_MAX)).map(|_| Step::random(rng, may_write)).collect() }
    }

    pub(super) fn run(&self, db: &Db) -> Reply {
        let attempts = Mutex::new(Vec::new());
        let transaction = db.transact(async |tx| {
            let mut results = Results::new();
            let taken = self.attempt(&tx, &mut results).await;
            attempts.lock().push(results);
            taken
        });
        let result = transaction.wait();
        let mut attempts = attempts.into_inner();
        Reply {
            committed: attempts.pop_if(|_| result.is_ok()),
            aborted: attempts.into_iter().max_by_key(Vec::len).unwrap_or_default(),
            is_unknown: result.is_err_and(|error| error.may_have_applied),
        }
    }

    async fn attempt(&self, tx: &Tx, results: &mut Results) -> Result<(), Error> {
        let key = |number| key(self.set, number);
        for step in &self.steps {
            let entries = match *step {
                Step::Get(ref keys) => tx.entries(keys.iter().copied().map(key)).await?.into_iter().flatten().collect(),
                Step::Scan { from, to, limit, is_reverse: false } => tx.scan(key(from)..key(to), limit).await?,
                Step::Scan { from, to, limit, .. } => tx.scan_back(key(from)..key(to), limit).await?,
                Step::Put(number) => {
                    tx.put(key(number), self.id.to_be_bytes());
                    Vec::new()
                }
                Step::Delete(number) => {
                    tx.delete(key(number));
                    Vec::new()
                }
            };
            let rows = entries.into_iter().map(|entry| Row {
                key: (0..KEYS).find(|number| key(*number) == entry.key).expect("a step reads only its own key set"),
                value: u64::from_be_bytes(entry.value.try_into().expect("every value is an ID")),
            });
            results.push(rows.collect());
        }
        Ok(())
    }
}
