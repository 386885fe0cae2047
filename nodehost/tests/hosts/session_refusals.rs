//! Retries of commands that an on-disk state machine has refused, after a restart has lost their outputs.

use longboat::*;
use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::sync::{Arc, Mutex};
use testkit::*;

const GROUP: GroupId = GroupId(1);
const REFUSED: u64 = 0;

/// Adds up even numbers, and refuses odd ones. Its clones share the storage.
#[derive(Clone, Default)]
struct Evens(Arc<Mutex<Storage>>);

#[derive(Default)]
struct Storage {
    applied: Index,
    sum: u64,
    refusals: BTreeSet<Index>,
}

impl DiskMachine for Evens {
    type Command = u64;
    type Output = u64;
    type Query = ();
    type Answer = u64;
    type Reader = Self;
    type View = ();

    fn open(&mut self, _: &StopSignal) -> Result<Index, MachineError> {
        Ok(self.0.lock().unwrap().applied)
    }

    fn reader(&self) -> Self {
        self.clone()
    }

    fn lookup(reader: &Self, (): ()) -> Result<u64, MachineError> {
        Ok(reader.0.lock().unwrap().sum)
    }

    fn apply_batch(&mut self, commands: &mut Commands<'_, u64>, outputs: &mut Vec<u64>) -> Result<(), MachineError> {
        let mut storage = self.0.lock().unwrap();
        for (index, number) in commands {
            storage.applied = index;
            if number % 2 == 0 {
                storage.sum += number;
                outputs.push(storage.sum);
            } else {
                storage.refusals.insert(index);
                outputs.push(REFUSED);
            }
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<(), MachineError> {
        Ok(())
    }

    fn prepare(&mut self) -> Result<(), MachineError> {
        Err(MachineError::user("no full snapshot is expected"))
    }

    fn save_part((): &mut (), _: &mut dyn Write) -> Result<SavePart, MachineError> {
        Err(MachineError::user("no full snapshot is expected"))
    }

    fn recover(&mut self, _: &mut dyn Read) -> Result<(), MachineError> {
        Err(MachineError::user("no full snapshot is expected"))
    }

    fn session_results() -> Option<OutputCodec<u64>> {
        Some(OutputCodec::new())
    }

    fn is_refused(output: &u64) -> bool {
        *output == REFUSED
    }

    fn was_refused(&self, index: Index) -> Result<bool, MachineError> {
        Ok(self.0.lock().unwrap().refusals.contains(&index))
    }

    fn forget_refusals(&mut self, through: Index) -> Result<(), MachineError> {
        self.0.lock().unwrap().refusals.retain(|index| *index > through);
        Ok(())
    }
}

fn open(count: u64) -> Hosts {
    let storages = [(); 3].map(|()| Evens::default());
    Hosts::start(count, move |setup| {
        let storage = storages[setup.id as usize].clone();
        let factory = Factory::new("evens", move |_, _| Ok(OnDisk(storage.clone()))).on_delete(|_, _| Ok(()));
        setup.factories.push(factory.config(|group| group_config(group.0, 0)));
    })
}

#[test]
fn a_retry_learns_of_the_refusal_after_restarts_and_compactions() {
    let mut hosts = open(1);
    hosts.create(GROUP, "evens", &[1]).unwrap();
    let group = |hosts: &Hosts| hosts.group::<OnDisk<Evens>>(1, GROUP);
    let mut session = group(&hosts).register_session(TIMEOUT).unwrap().wait().unwrap();
    let commands = [2, 3].map(|number| (session.begin().unwrap(), number));
    let attempt = |hosts: &Hosts| {
        commands.map(|(series, number)| group(hosts).propose_in(&session, series, number, TIMEOUT).unwrap().wait())
    };
    assert_eq!(attempt(&hosts), [Ok(2), Ok(REFUSED)]);
    for _ in 0..3 {
        hosts.restart(1);
        let [applied, refused] = attempt(&hosts).map(Result::unwrap_err);
        assert!(!refused.may_have_applied(), "{refused}");
        assert_eq!([applied, refused], [RequestError::OutputUnavailable, RequestError::CommandRefused]);
        let compact = SnapshotOptions::default().with_compaction_overhead(0);
        group(&hosts).request_snapshot(compact, TIMEOUT).unwrap().wait().unwrap();
    }
    assert_eq!(hosts.read::<OnDisk<Evens>>(1, GROUP), 2);
}
