//! A driver that sends the steps of a merge one by one and holds no lock, for this crate's tests of races.

use super::Terms;
use super::attempt::propose_step;
use crate::client::Ranges;
use crate::client::call::{Access, Call};
use crate::host::driver::Driver;
use crate::model::codec::Blob;
use crate::model::descriptor::Merge;
use crate::model::error::{Error, ErrorKind, Result};
use crate::model::machine::RangeMachine;
use crate::model::message::Query;
use crate::model::step::{MERGE_BYTES_MAX, Step};
use longboat::{GroupId, RangeState};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

/// A single attempt to merge two ranges.
#[derive(Debug)]
pub struct ManualMerge {
    /// The left range.
    pub target: GroupId,
    /// The right range.
    pub source: GroupId,
    merge: Merge,
    /// The source's rows, as read after Freeze.
    rows: Arc<Mutex<Vec<(Blob, Blob)>>>,
}

/// A command of a merge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the model documents them")]
pub enum MergeStep {
    Reserve,
    Freeze,
    Commit,
    Abort,
    Retire,
    Thaw,
    FinishCommit,
    FinishAbort,
}

impl ManualMerge {
    /// Plans a merge of the two ranges that meet at `key`. The leader of the left range ends the merge itself once a
    /// step has been overdue for `patience`.
    pub fn plan<M: RangeMachine>(ranges: &Ranges<M>, key: &str, patience: Duration) -> Call<Self> {
        let (this, key) = (ranges.clone(), key.as_bytes().to_vec());
        ranges.call(Access::Read, async move {
            let terms =
                Terms { source: None, bytes_max: MERGE_BYTES_MAX, needs_calm: false, step_timeout: this.timeout };
            let planned =
                driver(&this)?.plan(&key, terms, &mut this.deadline()).await.map_err(|obstacle| obstacle.at(&key))?;
            let merge =
                Merge { timeout: patience, ..planned.ok_or(Error::new(ErrorKind::Invalid, "no range starts there"))? };
            Ok(Self { target: merge.target, source: merge.source, merge, rows: Arc::default() })
        })
    }

    /// Ends the merge, as the leader of the left range would.
    pub fn conclude<M: RangeMachine>(&self, ranges: &Ranges<M>) -> Call<()> {
        let (this, target) = (ranges.clone(), self.target);
        ranges.call(Access::Write, async move {
            let range = this.query(target, Query::Status, this.timeout).await?;
            let range = range.ok_or(Error::new(ErrorKind::Invalid, "the target is gone"))?;
            driver(&this)?.conclude(&range, this.timeout).await
        })
    }

    /// Sends `step` to the range that must apply it. Resolves to that range's state afterwards, or to `None` if the
    /// range is deleted.
    pub fn send<M: RangeMachine>(&self, ranges: &Ranges<M>, step: MergeStep) -> Call<Option<RangeState>> {
        let (this, merge, rows) = (ranges.clone(), self.merge.clone(), Arc::clone(&self.rows));
        let (group, command) = match step {
            MergeStep::Reserve => (self.target, Step::Reserve(merge.clone())),
            MergeStep::Freeze => (self.source, Step::Freeze(merge.clone())),
            MergeStep::Commit => (self.target, Step::Commit(merge.clone(), rows.lock().clone())),
            MergeStep::Abort => (self.target, Step::Abort(merge.clone())),
            MergeStep::Retire => (self.source, Step::Retire(merge.clone())),
            MergeStep::Thaw => (self.source, Step::Thaw(merge.clone())),
            MergeStep::FinishCommit => (self.target, Step::FinishCommit(merge.clone())),
            MergeStep::FinishAbort => (self.target, Step::FinishAbort(merge.clone())),
        };
        ranges.call(Access::Write, async move {
            let after = propose_step(&this, group, command, this.timeout).await?;
            if step == MergeStep::Freeze
                && let Some(Some(read)) = this.query(group, Query::FrozenRows(merge.into()), this.timeout).await?
            {
                *rows.lock() = read;
            }
            Ok(after.map(|range| range.state().published()))
        })
    }
}

fn driver<M: RangeMachine>(ranges: &Ranges<M>) -> Result<Driver<M>> {
    Driver::of(ranges).ok_or_else(|| Error::new(ErrorKind::Invalid, "only a host drives a merge"))
}
