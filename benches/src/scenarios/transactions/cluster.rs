//! Three hosts, with the same accounts and the same ranges in a key space with transactions and in a `Kv`.

use super::bank;
use crate::BoxError;
use crate::scenarios::external::processes;
use longboat::{ConnectOptions, Connection, HostId, NodeHostConfig};
use longboat_ranges::{Kv, RangeStore, Ranges};
use longboat_txn::{Db, Transactional};
use std::any::Any;
use std::path::Path;
use std::time::Duration;
use testkit::Hosts;

const HOSTS: [u64; 3] = [1, 2, 3];
const KV_SPACE: &str = "kv";
/// This timeout only turns a hang into a failure.
const TIMEOUT: Duration = Duration::from_secs(120);

pub(super) struct Cluster {
    pub(super) accounts: u32,
    /// A handle with the default timeout for each host, or for the external client.
    pub(super) dbs: Vec<Db>,
    /// A handle for each host in this process.
    pub(super) kvs: Vec<Ranges<Kv>>,
    /// Stops the hosts when it is dropped.
    _hosts: Box<dyn Any>,
}

impl Cluster {
    pub(super) fn in_this_process(dir: &Path, accounts: u32) -> Result<Self, BoxError> {
        let root = dir.to_owned();
        let mut hosts = Hosts::with_default_timing(0, move |setup| {
            let data_dir = root.join(setup.id.to_string());
            setup.config = NodeHostConfig { data_dir, host_id: HostId(setup.id), ..Default::default() };
            // A `Kv` would otherwise split under the load, and have more ranges than the other key space.
            let store = RangeStore::new().split_requests_per_second(0);
            let store = store.space::<Kv>(KV_SPACE).transactional(processes::TXN_SPACE);
            setup.builder(|builder| builder.extension(store));
        });
        HOSTS.into_iter().try_for_each(|id| hosts.try_open_with(id, |_| {}))?;
        let dbs = hosts.iter().map(|host| Db::new(host, processes::TXN_SPACE)).collect::<Result<_, _>>()?;
        let kvs = hosts.iter().map(|host| Ok(Ranges::new(host, KV_SPACE)?.with_timeout(TIMEOUT)));
        let kvs = kvs.collect::<Result<_, BoxError>>()?;
        Ok(Self { accounts, dbs, kvs, _hosts: Box::new(hosts) })
    }

    pub(super) fn of_processes(dir: &Path, accounts: u32) -> Result<Self, BoxError> {
        let hosts = processes::Hosts::start(dir, true)?;
        let connection = Connection::open(ConnectOptions::new([hosts.endpoint()]).timeout(TIMEOUT))?;
        let dbs = vec![Db::connect(&connection, processes::TXN_SPACE)?];
        Ok(Self { accounts, dbs, kvs: Vec::new(), _hosts: Box::new((connection, hosts)) })
    }

    /// A handle for each host, whose calls do not time out on a busy machine.
    pub(super) fn patient_dbs(&self) -> Vec<Db> {
        self.dbs.iter().map(|db| db.with_timeout(TIMEOUT)).collect()
    }

    pub(super) fn open_accounts(&self, ranges: u32) -> Result<(), BoxError> {
        let boundaries = || (1..ranges).map(|range| bank::key(range * self.accounts / ranges));
        let db = &self.patient_dbs()[0];
        db.create(HOSTS.map(HostId)).wait()?;
        boundaries().try_for_each(|key| db.split_at(key).wait())?;
        bank::open(db, self.accounts)?;
        if let Some(kv) = self.kvs.first() {
            kv.create(HOSTS.map(HostId)).wait()?;
            boundaries().try_for_each(|key| kv.split_at(key).wait())?;
            kv.put_many((0..self.accounts).map(|account| (bank::key(account), bank::OPENING_BALANCE))).wait()?.all()?;
        }
        Ok(())
    }

    /// Checks the total of the balances, and that no range has split or merged.
    pub(super) fn check(&self, ranges: u32) -> Result<(), BoxError> {
        let db = &self.patient_dbs()[0];
        bank::audit(db, &(0..self.accounts))?;
        for list in self.kvs.first().map(|kv| kv.list(..)).into_iter().chain([db.list(..)]) {
            let found = list.wait()?.len();
            if found != ranges as usize {
                return Err(format!("a key space has {found} ranges instead of {ranges}").into());
            }
        }
        Ok(())
    }
}
