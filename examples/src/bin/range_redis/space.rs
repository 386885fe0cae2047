//! The two kinds of key space that the server can serve, and how a front end finds out which kind it has.
//!
//! Invariant: only the answer of a range decides the kind. A timeout decides nothing.

use crate::keys::Keys;
use crate::{Error, Result};
use longboat::Connection;
use longboat_ranges::{ErrorKind, Kv, RangeInfo, Ranges, Span};
use longboat_txn::Db;
use std::io;
use std::sync::OnceLock;
use std::time::Duration;
use tokio::time::Instant;

/// Evaluates the same expression for the handle of either kind, with a timeout.
macro_rules! with_handle {
    ($space:expr, $timeout:expr, |$handle:ident| $call:expr) => {
        match $space {
            $crate::space::Space::Transactional(db) => {
                let $handle = db.with_timeout($timeout);
                $call
            }
            $crate::space::Space::Plain(plain) => {
                let $handle = plain.kv.with_timeout($timeout);
                $call
            }
        }
    };
}
pub(crate) use with_handle;

#[derive(Clone)]
pub(crate) enum Space {
    Transactional(Db),
    /// The kind that release 0.1.4 created.
    Plain(Plain),
}

#[derive(Clone)]
pub(crate) struct Plain {
    pub(crate) kv: Ranges<Kv>,
    pub(crate) name: String,
}

pub(crate) enum Finder {
    /// A host serves the kind that it stores.
    Known(Space),
    /// A front end may start before the key space exists, so its first commands ask.
    Asking { plain: Plain, db: Db, found: OnceLock<Space> },
}

impl Finder {
    pub(crate) fn connect(connection: &Connection, name: &str) -> Result<Self> {
        let plain = Plain { kv: Ranges::connect(connection, name)?, name: name.to_owned() };
        Ok(Self::Asking { plain, db: Db::connect(connection, name)?, found: OnceLock::new() })
    }

    /// Asks the range of `key`, which the caller needs anyway, unless the kind is known.
    pub(crate) async fn find(&self, key: &[u8], deadline: Instant) -> Result<&Space> {
        let (plain, db, found) = match self {
            Self::Known(space) => return Ok(space),
            Self::Asking { plain, db, found } => (plain, db, found),
        };
        if let Some(space) = found.get() {
            return Ok(space);
        }
        let space = match plain.until(deadline)?.list(Span::key(key)).await {
            Ok(_) => Space::Plain(plain.clone()),
            // The range has refused the machine.
            Err(error) if error.kind == ErrorKind::Invalid => {
                db.with_timeout(remaining(deadline)?).list(Span::key(key)).await?;
                Space::Transactional(db.clone())
            }
            Err(error) => return Err(error.into()),
        };
        Ok(found.get_or_init(|| space))
    }

    /// The key space as it is created if it does not exist.
    pub(crate) fn to_create(&self) -> Space {
        match self {
            Self::Known(space) => space.clone(),
            Self::Asking { db, .. } => Space::Transactional(db.clone()),
        }
    }

    /// Whether a range of a plain key space has answered this front end, which then has nothing to create.
    pub(crate) async fn has_found_plain(&self, deadline: Instant) -> bool {
        matches!(self, Self::Asking { .. }) && matches!(self.find(&[], deadline).await, Ok(Space::Plain(_)))
    }
}

impl Space {
    /// Runs `work` as a transaction, which may rerun it. On a plain key space, each call of `work` acts at once.
    pub(crate) async fn run<'a, T, F: Future<Output = Result<T>>>(
        &'a self,
        deadline: Instant,
        work: impl Fn(Keys<'a>) -> F,
    ) -> Result<T> {
        match self {
            Self::Transactional(db) => db.with_timeout(remaining(deadline)?).transact(|tx| work(Keys::of(tx))).await,
            Self::Plain(plain) => work(Keys::Plain { plain, deadline }).await,
        }
    }

    pub(crate) async fn list(&self, span: Span, deadline: Instant) -> Result<Vec<RangeInfo>> {
        Ok(with_handle!(self, remaining(deadline)?, |handle| handle.list(span)).await?)
    }

    /// Returns the first keys of `rest`, outside a transaction, and removes them from `rest`.
    pub(crate) async fn page(&self, rest: &mut Span, rows: u32, deadline: Instant) -> Result<Vec<Vec<u8>>> {
        match self {
            Self::Transactional(db) => {
                let mut scan = db.with_timeout(remaining(deadline)?).scan(rest.clone()).page_rows(rows);
                let page = scan.next_page().await?;
                *rest = scan.remaining();
                Ok(page.into_iter().flatten().map(|entry| entry.key).collect())
            }
            Self::Plain(plain) => {
                let mut scan = plain.until(deadline)?.scan(rest.clone()).page_rows(rows);
                let page = scan.next_page().await?;
                *rest = scan.remaining();
                Ok(page.into_iter().flatten().map(|(key, _)| key).collect())
            }
        }
    }
}

impl Plain {
    /// A handle whose calls end at `deadline`.
    pub(crate) fn until(&self, deadline: Instant) -> Result<Ranges<Kv>> {
        Ok(self.kv.with_timeout(remaining(deadline)?))
    }

    /// Refuses a command whose keys, which lie in `span`, are in several ranges.
    pub(crate) async fn check_one_range(&self, span: &Span, deadline: Instant) -> Result {
        let first = self.until(deadline)?.list(Span::key(span.start())).await?;
        if first.iter().all(|range| range.span.covers(span)) {
            return Ok(());
        }
        Err(self.refusal("a command that spans ranges"))
    }

    pub(crate) fn refusal(&self, what: &str) -> Error {
        let name = &self.name;
        let remedy = format!("copy it with `longboat kv copy --from {name} --to NEW`, and restart with --space NEW");
        format!("{what} needs transactions, which the key space {name:?} lacks; {remedy}").into()
    }
}

/// Fails if the deadline has passed.
pub(crate) fn remaining(deadline: Instant) -> Result<Duration> {
    Ok(deadline.checked_duration_since(Instant::now()).ok_or_else(timed_out)?)
}

/// The error of a command whose deadline has passed before it had an effect.
pub(crate) fn timed_out() -> io::Error {
    io::ErrorKind::TimedOut.into()
}
