//! Runs a [`RangeMachine`] in the tools of [`longboat::testing`]. Requires the `testing` feature.
//!
//! The simulation and the cluster both keep the rows on a simulated disk, which loses or tears unsynced writes when its
//! host crashes.

use crate::host::machine::{Limits, Replica, Space};
use crate::host::range_store::{RangeStore, factory};
use crate::host::store::Storage;
use crate::host::store::logged::LoggedStore;
use crate::host::store::pairing::Pairing;
use crate::model::codec::{Blob, try_encode};
use crate::model::machine::RangeMachine;
use crate::model::message::{Entry, Operation, Query};
use crate::model::names::factory_name;
use crate::model::store::Store;
use crate::{Abort, Rows, Span};
use longboat::testing::{self, Cluster, ClusterError, Random, Simulation};
use longboat::{Machine, OnDisk, Postcard, StoreId};
use std::fmt::Debug;
use std::io;
use std::marker::PhantomData;
use std::rc::Rc;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

#[doc(hidden)]
pub use crate::host::merge::manual::{ManualMerge, MergeStep};

const SPACE: &str = "simulated";

/// Returns a simulation that runs `M` through crashes, power losses, partitions, snapshots and splits. The simulation
/// fails if the machine is not deterministic, panics, uses a key outside its span, or never changes a row.
///
/// Ranges split at the keys of generated commands, so draw the keys from a small set.
///
/// # Panics
/// Running the simulation fails if a generated value cannot be encoded.
///
/// # Examples
/// ```
/// use longboat_ranges::{Kv, KvCommand, testing};
///
/// let put = |key: u64, value: u64| KvCommand::Put { key: vec![key as u8], value: vec![value as u8] };
/// testing::simulation::<Kv>(move |random| put(random.below(20), random.below(9)), |random| vec![random.below(20) as u8])
///     .seeds(0..2)
///     .run();
/// ```
pub fn simulation<M: RangeMachine<Command: Debug>>(
    command: impl Fn(&mut Random) -> M::Command + 'static,
    query: impl Fn(&mut Random) -> M::Query + Send + Sync + 'static,
) -> Simulation<impl Machine<Command: Debug, Output: Debug + PartialEq, Query: Debug, Answer: Debug + PartialEq>> {
    let build = |disk: &testing::Storage| {
        let store: Arc<dyn Store> = Arc::new(open(disk)()?);
        let pairing = Pairing::check(&*store, StoreId::default(), None)?;
        let storage = Arc::new(Storage::open(store, pairing, Arc::default(), |_| true, |_| false)?);
        // The simulation decides when to split and to compact.
        let limits =
            Limits { split_bytes: u32::MAX.into(), log_bytes: u64::MAX, merge_bytes: 0, merge_delay: Duration::ZERO };
        let name = factory_name::<M>(SPACE);
        let space = Arc::new(Space::new(SPACE, &name, limits, storage, Arc::default(), Arc::default(), Weak::new()));
        Ok(factory::<Strict<M>>(&name, Arc::new(OnceLock::from(space))))
    };
    let (command, entry) = (Rc::new(command), |operation| Entry::new(&operation).expect("a generated command"));
    let boundary = {
        let command = Rc::clone(&command);
        move |random: &mut Random| M::partition(M::command_span(&command(random)).start()).to_vec()
    };
    Simulation::<OnDisk<Replica<Strict<M>>>>::with_factory(
        build,
        move |random| entry(Operation::Write(command(random))),
        move |random| Postcard(Query::Lookup(Blob(try_encode(&query(random)).expect("a generated query")))),
    )
    .first_command(&entry(Operation::Create))
    .splits(boundary)
}

/// Starts 1 to 16 real hosts in this process, each with `store`. Create a key space through [`Cluster::host`].
///
/// # Errors
/// Fails if a host cannot open.
pub fn cluster(hosts: u64, store: RangeStore) -> Result<Cluster<impl Machine>, ClusterError> {
    Cluster::<OnDisk<Replica<crate::Kv>>>::builder(hosts)
        .start_hosts(move |disk, builder| builder.extension(store.clone().on(open(disk))))
}

fn open(disk: &testing::Storage) -> impl Fn() -> io::Result<LoggedStore> + Send + Sync + use<> {
    let (files, dir) = (disk.file_system(), disk.simulated_dir());
    move || LoggedStore::open(&*files, dir)
}

/// Behaves like `M`, but a request that leaves its span fails the whole simulation run.
struct Strict<M>(PhantomData<M>);

impl<M: RangeMachine> RangeMachine for Strict<M> {
    type Command = M::Command;
    type Output = M::Output;
    type Query = M::Query;
    type Answer = M::Answer;
    const NAME: &str = M::NAME;

    fn command_span(command: &M::Command) -> Span {
        M::command_span(command)
    }

    fn query_span(query: &M::Query) -> Span {
        M::query_span(query)
    }

    fn apply(rows: &mut Rows<'_>, command: M::Command) -> Result<M::Output, Abort> {
        let output = M::apply(rows, command);
        rows.assert_within_span();
        output
    }

    fn lookup(rows: &Rows<'_>, query: M::Query) -> Result<M::Answer, Abort> {
        let answer = M::lookup(rows, query);
        rows.assert_within_span();
        answer
    }

    fn partition(key: &[u8]) -> &[u8] {
        M::partition(key)
    }
}
