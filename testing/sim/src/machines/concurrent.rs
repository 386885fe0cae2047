//! The list as a concurrent state machine: lookups and saves use a point-in-time view while commands are applied.
//!
//! Invariant: a view never changes. Serial numbers are only appended past its end, and recovery starts a new list.

use crate::machines::in_memory::{Add, List, Seen};
use longboat_raft::Index;
use longboat_rsm::{ConcurrentMachine, MachineError, OutputCodec};
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;

/// An append-only list that serves reads from views.
#[derive(Debug)]
pub struct ConcurrentList {
    serials: Arc<Mutex<Vec<u64>>>,
    /// The list's hash and snapshot padding.
    list: List,
}

/// A point-in-time view of the list.
#[derive(Debug)]
pub struct ConcurrentView {
    serials: Arc<Mutex<Vec<u64>>>,
    count: usize,
    list: List,
}

impl ConcurrentList {
    /// An empty list whose snapshots have `ballast` bytes of padding.
    pub fn new(ballast: usize) -> Self {
        Self { serials: Arc::default(), list: List::new(ballast) }
    }
}

impl ConcurrentMachine for ConcurrentList {
    type Command = Add;
    type Output = u64;
    type Query = ();
    type Answer = Seen;
    type View = ConcurrentView;

    fn apply(&mut self, _index: Index, command: Add) -> Result<u64, MachineError> {
        let mut serials = self.serials.lock();
        serials.push(command.serial);
        self.list.add(command.serial);
        Ok(serials.len() as u64)
    }

    fn view(&self) -> ConcurrentView {
        ConcurrentView { serials: Arc::clone(&self.serials), count: self.serials.lock().len(), list: self.list }
    }

    fn lookup(view: &ConcurrentView, (): ()) -> Result<Seen, MachineError> {
        Ok(Seen { count: view.count as u64 })
    }

    fn save(view: &ConcurrentView, out: &mut dyn io::Write) -> Result<(), MachineError> {
        let serials = view.serials.lock()[..view.count].to_vec();
        view.list.save(&serials, out)
    }

    fn recover(&mut self, input: &mut dyn io::Read) -> Result<(), MachineError> {
        let serials = self.list.recover(input)?;
        self.serials = Arc::new(Mutex::new(serials));
        Ok(())
    }

    fn session_results() -> Option<OutputCodec<u64>> {
        Some(OutputCodec::new())
    }

    fn state_hash(&self) -> Option<u64> {
        Some(self.list.hash(self.serials.lock().len()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn view_excludes_later_commands() {
        let mut machine = ConcurrentList::new(10);
        (1..=3).for_each(|serial| drop(machine.apply(Index(serial), Add { serial, padding: 0 })));
        let view = machine.view();
        let then = machine.state_hash();
        machine.apply(Index(4), Add { serial: 4, padding: 0 }).expect("applied");
        let mut saved = Vec::new();
        ConcurrentList::save(&view, &mut saved).expect("saved");
        assert_eq!(ConcurrentList::lookup(&view, ()).expect("looked up").count, 3);
        machine.recover(&mut saved.as_slice()).expect("recovered");
        assert_eq!(machine.state_hash(), then);
        assert_eq!(ConcurrentList::lookup(&view, ()).expect("looked up").count, 3);
        assert!(ConcurrentList::new(9).recover(&mut saved.as_slice()).is_err(), "the ballast has another length");
    }
}
