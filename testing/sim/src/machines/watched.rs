//! The wrapper that reports every applied run and every recovery of a state machine to the [`Oracle`].

use crate::check::oracle::Oracle;
use longboat_raft::{GroupId, HostId, Index, Run};
use longboat_rsm::{
    AnyCompletion, AnyReads, DynMachine, Lookups, MachineError, MachineKind, SaveView, StopSignal, StorageState,
    TimeSlice,
};
use std::io;
use std::sync::Arc;

/// Guards a state machine call, and reports a panic or a logic error as a violation even on a host with disk faults.
/// Only I/O errors and `MachineError::Behind` are tolerated.
struct Call<'a> {
    oracle: &'a Oracle,
    group: GroupId,
    host: HostId,
}

impl Call<'_> {
    fn ended<T>(self, outcome: Result<T, MachineError>) -> Result<T, MachineError> {
        if let Err(error) = &outcome
            && !matches!(error, MachineError::Io(_) | MachineError::Behind { .. })
        {
            self.oracle
                .violate(format!("group {}: the state machine on host {} fails: {error}", self.group, self.host));
        }
        outcome
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.oracle.violate(format!("group {}: the state machine on host {} panics", self.group, self.host));
        }
    }
}

/// A state machine that reports to the oracle.
pub struct Watched {
    inner: Box<dyn DynMachine>,
    oracle: Arc<Oracle>,
    group: GroupId,
    host: HostId,
}

impl Watched {
    /// Wraps the state machine of `group` on `host`.
    pub fn new(oracle: Arc<Oracle>, group: GroupId, host: HostId, inner: Box<dyn DynMachine>) -> Self {
        Self { inner, oracle, group, host }
    }
}

impl DynMachine for Watched {
    fn kind(&self) -> MachineKind {
        self.inner.kind()
    }

    fn apply_slice(&mut self, run: &Run, after: Index, slice: TimeSlice<'_>) -> Result<Index, MachineError> {
        self.oracle.planned.call(self.host, self.group)?;
        // After a restart, an on-disk machine is given entries that it has already applied. Its state is then ahead of
        // these entries, so its hash cannot be compared at their index.
        let stored = self.inner.storage();
        let call = Call { oracle: &self.oracle, group: self.group, host: self.host };
        let last = call.ended(self.inner.apply_slice(run, after, slice))?;
        let run = &run.slice(after.next()..=last);
        self.oracle.applying(self.host, self.group, run);
        if stored.is_some_and(|s| s.last_command > last) {
            self.oracle.passed(self.host, self.group, run.last());
        } else {
            self.oracle.applied(self.host, self.group, run.last(), self.inner.state_hash());
        }
        Ok(last)
    }

    fn deliver(&mut self, results: Option<(&dyn AnyCompletion, u32)>) {
        self.inner.deliver(results);
    }

    fn lookup_slice(&self, reads: Box<dyn AnyReads>, slice: TimeSlice<'_>) -> Option<Box<dyn AnyReads>> {
        self.inner.lookup_slice(reads, slice)
    }

    fn lookup(&self, reads: Box<dyn AnyReads>) {
        self.inner.lookup(reads);
    }

    fn lookups(&self) -> Option<Arc<dyn Lookups>> {
        self.inner.lookups()
    }

    fn prepare(&mut self) -> Result<Option<Box<dyn SaveView>>, MachineError> {
        self.inner.prepare()
    }

    fn save(&self, out: &mut dyn io::Write) -> Result<(), MachineError> {
        self.inner.save(out)
    }

    fn recover(&mut self, input: &mut dyn io::Read) -> Result<(), MachineError> {
        self.oracle.planned.call(self.host, self.group)?;
        let call = Call { oracle: &self.oracle, group: self.group, host: self.host };
        call.ended(self.inner.recover(input))?;
        self.oracle.recovered(self.host, self.group, self.inner.state_hash());
        Ok(())
    }

    fn state_hash(&self) -> Option<u64> {
        self.inner.state_hash()
    }

    fn open(&mut self, stop: &StopSignal) -> Result<Index, MachineError> {
        let call = Call { oracle: &self.oracle, group: self.group, host: self.host };
        call.ended(self.inner.open(stop))
    }

    fn forget_refusals(&mut self, through: Index) -> Result<(), MachineError> {
        self.inner.forget_refusals(through)
    }

    fn sync(&mut self) -> Result<(), MachineError> {
        self.inner.sync()
    }

    fn request_sync(&mut self, is_awaited: bool) -> Result<Option<longboat_rsm::Pending<()>>, MachineError> {
        self.inner.request_sync(is_awaited)
    }

    fn storage(&self) -> Option<StorageState> {
        self.inner.storage()
    }

    fn durable_command(&self) -> Option<Index> {
        self.inner.durable_command()
    }

    fn cursors(&self) -> Option<longboat_rsm::cursor::Cursors> {
        self.inner.cursors()
    }

    fn range_descriptor(&self) -> Option<&longboat_rsm::RangeDescriptor> {
        self.inner.range_descriptor()
    }

    fn lineage(&self) -> longboat_rsm::lineage::Lineage {
        self.inner.lineage()
    }

    fn sessions(&self) -> Vec<u8> {
        self.inner.sessions()
    }

    fn restore_sessions(&mut self, bytes: &[u8]) -> Result<(), MachineError> {
        self.inner.restore_sessions(bytes)
    }

    fn resume_at(&mut self, index: Index, last_command: Index) -> Result<(), MachineError> {
        self.inner.resume_at(index, last_command)?;
        self.oracle.recovered(self.host, self.group, self.inner.state_hash());
        Ok(())
    }

    fn recovered_at(&mut self, index: Index, last_command: Index) {
        self.inner.recovered_at(index, last_command);
    }
}
