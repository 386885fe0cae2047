//! Starts the replicas that the application requests, and gets the catalog's permission (a *seat*) before it creates an
//! initial member of a group.
//!
//! Invariant: a new replica stores nothing, not even a copy of its export, until the catalog has committed its seat.

use super::network::NetworkParts;
use super::{NodeHost, closed};
use crate::{HostOptions, NodeHostConfig, ReplicaStart};
use longboat_cluster::blocking::block_on;
use longboat_cluster::upkeep::FoundingScope;
use longboat_engine::config::FIRST_EPOCH;
use longboat_engine::{GroupShared, ReplicaConfig, Start, StartError, StartSpec, is_worker_thread};
use longboat_io::{RealDisk, SharedDisk};
use longboat_logdb::SnapshotRecord;
use longboat_raft::{Fingerprint, GroupId, Membership, ReplicaId, SnapshotMeta};
use longboat_rsm::snapshot::{Content, Keep, SnapshotError, SnapshotHeader, SnapshotStore, export_digest, open_export};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

/// The exports from which the replicas of one start call get their initial state.
pub(super) type Exports = BTreeMap<GroupId, Export>;

/// An export that has been verified, but not yet copied into the host's snapshot store.
pub(super) struct Export {
    dir: PathBuf,
    group: GroupId,
    replica: ReplicaId,
    /// The export's log position, with the new group's members.
    meta: SnapshotMeta,
}

/// Returns the hosts with which a host that has these settings may found a cluster automatically.
pub(super) fn founding_scope(
    config: &NodeHostConfig,
    options: &HostOptions,
    network: &NetworkParts,
) -> Option<FoundingScope> {
    if !options.cluster.strict {
        return Some(FoundingScope::WithPeers);
    }
    let has_peers = config.peers.keys().chain(options.discovery.peers.keys()).any(|peer| *peer != config.host_id);
    // The first host of a cluster with gossip may have no seeds, since the others dial it.
    let may_meet_peers = options.discovery.gossip
        || options.discovery.advertised_address.is_some()
        || !options.discovery.seeds.is_empty()
        || network.registry.is_some()
        || network.transport.is_some();
    let is_loopback = config.listen_address.ip().to_canonical().is_loopback();
    (is_loopback && !has_peers && !may_meet_peers).then_some(FoundingScope::Alone)
}

impl NodeHost {
    /// Validates a `ReplicaStart` and converts it for the engine. If the replica starts from an export, adds that
    /// export to `exports`.
    pub(super) fn engine_start(
        &self,
        start: ReplicaStart,
        config: &ReplicaConfig,
        exports: &mut Exports,
    ) -> Result<Start, StartError> {
        let (group, replica) = (config.group, config.replica);
        if self.is_catalog(group) {
            return Err(StartError::Config(format!("group {group} is the cluster's catalog; use another ID")));
        }
        Ok(match start {
            // Interned, because thousands of groups often have the same members.
            ReplicaStart::Bootstrap(first) => {
                Start::Bootstrap(self.inner.shared.interner.membership(Arc::new(*first.membership)))
            }
            ReplicaStart::Join => Start::Join,
            ReplicaStart::Restart => Start::Restart,
            ReplicaStart::FromSnapshot { .. } if self.has_replica(group) => Start::Restart,
            ReplicaStart::FromSnapshot { dir, members } => {
                if self.starter().ok_or_else(closed)?.is_gone(group, replica) {
                    return Err(StartError::Removed { group, replica });
                }
                let (export, fingerprint) = Export::read(dir, group, replica, *members.membership)?;
                let record = SnapshotRecord { meta: export.meta.clone(), bytes: 0, resets_log: true };
                exports.insert(group, export);
                Start::Snapshot(Box::new(record), fingerprint)
            }
        })
    }

    pub(super) fn start(
        &self,
        mut specs: Vec<StartSpec>,
        exports: Exports,
    ) -> Result<Vec<Arc<GroupShared>>, StartError> {
        let (node, shared) = (&self.inner.node, &self.inner.shared);
        let new = self.beginnings(&specs)?;
        if shared.is_catalog_waived() {
            new.iter().try_for_each(|spec| spec.beginning(shared.config.host).map(drop))?;
        } else if !new.is_empty() {
            for spec in new.iter().filter(|spec| matches!(spec.start, Start::Bootstrap(_))) {
                self.starter().ok_or_else(closed)?.check_not_restored(spec.config.group, spec.config.replica)?;
            }
            let is_unknown = |spec: &&StartSpec| shared.registry.stored(spec.config.group).is_none();
            if (is_worker_thread() || node.founds_with_peers()) && new.iter().all(is_unknown) {
                return self.start_unseated(specs, exports);
            } else if is_worker_thread() {
                let problem = "a state machine cannot begin a group that this host has had before; use another thread";
                return Err(StartError::Config(problem.to_owned()));
            }
            block_on(node.take_seats(new))?;
        }
        let starter = self.starter().ok_or_else(closed)?;
        for spec in &mut specs {
            if let (Start::Snapshot(record, _), Some(export)) = (&mut spec.start, exports.get(&spec.config.group)) {
                **record = export.copy_into(&self.inner.snapshots)?;
            }
        }
        let _starting = self.starting();
        starter.start(specs)
    }

    /// Returns the starts that would create an initial member which this host does not store yet. The engine itself
    /// refuses a removed replica.
    fn beginnings<'a>(&self, specs: &'a [StartSpec]) -> Result<Vec<&'a StartSpec>, StartError> {
        let starter = self.starter().ok_or_else(closed)?;
        let is_new = |spec: &&StartSpec| {
            let (group, replica) = (spec.config.group, spec.config.replica);
            !matches!(spec.start, Start::Join | Start::Restart)
                && !starter.has_replica(group)
                && !starter.is_gone(group, replica)
        };
        Ok(specs.iter().filter(is_new).collect())
    }

    /// Starts the replicas without waiting for the catalog. The new replicas stay inactive while a background task asks
    /// the catalog for permission to create them (their seats).
    fn start_unseated(&self, specs: Vec<StartSpec>, mut exports: Exports) -> Result<Vec<Arc<GroupShared>>, StartError> {
        let (node, new) = (Arc::clone(&self.inner.node), self.beginnings(&specs)?);
        let groups = BTreeSet::from_iter(new.iter().map(|spec| spec.config.group));
        let request = node.seat_request(new)?;
        let _starting = self.starting();
        let started = self.starter().ok_or_else(closed)?.start_unseated(specs, &groups)?;
        let unseated = Vec::from_iter(started.iter().filter(|replica| groups.contains(&replica.group)).cloned());
        let snapshots = self.inner.snapshots.clone();
        self.inner.node.spawn(async move {
            let outcome = node.await_seats(&request, || unseated.iter().any(|replica| !replica.is_stopping())).await;
            for replica in unseated.into_iter().filter(|replica| !replica.is_stopping()) {
                match (&outcome, exports.remove(&replica.group)) {
                    (Err(error), _) => replica.refuse_seat(error.to_string()),
                    (Ok(()), None) => replica.seat(None),
                    (Ok(()), Some(export)) => {
                        let snapshots = snapshots.clone();
                        match node.on_pool(move || export.copy_into(&snapshots)).await {
                            Ok(Ok(record)) => replica.seat(Some(record)),
                            Ok(Err(error)) => replica.refuse_seat(error.to_string()),
                            Err(error) => replica.refuse_seat(error.to_string()),
                        }
                    }
                }
            }
        });
        Ok(started)
    }
}

impl Export {
    /// Checks the whole export. Also returns the fingerprint of the group that begins from it with these members.
    fn read(
        dir: PathBuf,
        group: GroupId,
        replica: ReplicaId,
        membership: Membership,
    ) -> Result<(Self, Fingerprint), StartError> {
        let disk: SharedDisk = Arc::new(RealDisk);
        let failed = |source| StartError::Snapshot { group, dir: dir.clone(), source };
        let header = open_export(&disk, &dir).map_err(failed)?.header().clone();
        if header.content != Content::Full {
            return Err(failed(SnapshotError::Stateless));
        }
        let fingerprint = Fingerprint::of(&membership, Some(export_digest(&disk, &dir).map_err(failed)?));
        Ok((Self { dir, group, replica, meta: SnapshotMeta { pos: header.meta.pos, membership } }, fingerprint))
    }

    /// Copies the export into the snapshot store, as the initial state of its replica.
    fn copy_into(&self, snapshots: &SnapshotStore) -> Result<SnapshotRecord, StartError> {
        let mut is_unchanged = false;
        let change = |header: &mut SnapshotHeader| {
            is_unchanged = header.meta.pos == self.meta.pos;
            (header.group, header.epoch, header.meta) = (self.group, FIRST_EPOCH, self.meta.clone());
        };
        let failed = |source| StartError::Snapshot { group: self.group, dir: self.dir.clone(), source };
        let staged = snapshots.import_keeping(Keep::Sessions, &self.dir, self.replica, change).map_err(failed)?;
        if !is_unchanged {
            return Err(failed(std::io::Error::other("another export has taken its place during the start").into()));
        }
        let saved = staged.publish().map_err(failed)?;
        Ok(SnapshotRecord { meta: saved.meta, bytes: saved.bytes, resets_log: true })
    }
}
