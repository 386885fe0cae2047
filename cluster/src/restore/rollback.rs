//! Finishes a rollback that the catalog records. Both the rollback's caller and the catalog's leader run this code.
//!
//! Invariant: the new epochs are recorded only once every old replica has stopped for good, or its host has left the
//! cluster. So two epochs of a group never serve together.

use super::REQUEST_TIMEOUT;
use super::report::KeptState;
use super::retire::{EXPORT_TIMEOUT, Retire};
use super::service::ask;
use super::staging::Install;
use crate::ClusterError;
use crate::catalog::rollback::Rollback;
use crate::catalog::{Catalog, Command};
use crate::identity::Departures;
use crate::rpc::FanOut;
use longboat_raft::{GroupId, HostId, Index, Time};
use std::collections::{BTreeMap, BTreeSet};

type Result<T> = std::result::Result<T, ClusterError>;

/// Does what the caller of the recorded rollback may have left undone.
pub(crate) async fn take_over(catalog: &Catalog) -> Result<()> {
    let Some(rollback) = catalog.rollback(REQUEST_TIMEOUT).await? else { return Ok(()) };
    finish(catalog, &rollback, false).await.map(drop)
}

/// Makes the [`switch`], has the hosts install their exports, and releases the lock.
pub(super) async fn finish(
    catalog: &Catalog,
    rollback: &Rollback,
    overwrites_storage: bool,
) -> Result<BTreeMap<GroupId, KeptState>> {
    let (node, deadline) = (&catalog.node, catalog.node.rpc().after(EXPORT_TIMEOUT));
    let kept = switch(catalog, rollback, overwrites_storage, deadline).await?;
    // A host that misses this request installs its exports once the lock is free.
    FanOut::new(node.hosts(), |host| ask(node, host, Install::default(), deadline)).all().await;
    catalog.finish(Command::Unlock(rollback.token, Index(u64::MAX))).await;
    Ok(kept)
}

/// Stops the old replicas, and records the new epochs unless a recovery has overtaken the rollback. Returns the latest
/// copy of each group's old state.
pub(super) async fn switch(
    catalog: &Catalog,
    rollback: &Rollback,
    overwrites_storage: bool,
    deadline: Time,
) -> Result<BTreeMap<GroupId, KeptState>> {
    let exported = rollback.on_disk.iter().filter(|_| !overwrites_storage).map(|group| (*group, None)).collect();
    let (node, mut request) = (&catalog.node, Retire { groups: rollback.ended.clone(), exported, overwrites_storage });
    let (mut members, mut kept) = (rollback.hosts.clone(), BTreeMap::<GroupId, KeptState>::new());
    let (mut is_overtaken, mut was_running) = (false, true);
    // A group can gain a member until its last replica stops, so the last round must find no running replica.
    while std::mem::take(&mut was_running) && !is_overtaken {
        let hosts = staying(catalog, &members | &node.hosts()).await?;
        let (mut absent, mut spared) = (BTreeSet::new(), BTreeSet::new());
        for (host, answer) in FanOut::new(hosts, |host| ask(node, host, request.clone(), deadline)).all().await {
            let groups = match answer {
                Err(ClusterError::Unreachable(_)) => {
                    absent.insert(host);
                    continue;
                }
                answer => answer?,
            };
            for (group, retired) in groups {
                is_overtaken |= retired.is_overtaken;
                spared.extend(retired.spared_at.map(|index| (group, index, host)));
                was_running |=
                    retired.was_running || retired.spared_at.is_some() || !retired.members.is_subset(&members);
                members.extend(retired.members);
                let rank = |copy: &KeptState| (copy.index, copy.log.is_some());
                let is_later = |copy: &KeptState| kept.get(&group).is_none_or(|known| rank(known) < rank(copy));
                let later = retired.kept.filter(is_later);
                kept.extend(later.map(|copy| (group, copy)));
            }
        }
        if !absent.is_disjoint(&members) && !is_overtaken {
            let hosts = Vec::from_iter(&absent & &members);
            return Err(ClusterError::Timeout(format!(
                "hosts {hosts:?} do not answer, and may run old replicas; start them, or name them in \
                 `longboat cluster recover --lost`"
            )));
        }
        for (group, exported) in &mut request.exported {
            *exported = kept.get(group).filter(|copy| copy.export.is_some()).map(|copy| copy.index);
        }
        let unkept = spared.into_iter().rfind(|(group, index, _)| request.exported.get(group) < Some(&Some(*index)));
        if let Some((group, _, host)) = unkept.filter(|_| !is_overtaken) {
            let reason = format!(
                "its replica of group {group} does not run, and has writes that no export has; start that replica, or copy \
                 its storage yourself and repeat the rollback with --overwrite-storage"
            );
            return Err(ClusterError::Failed { host, reason });
        }
    }
    let end = Command::EndRollback { token: rollback.token, stopped: !is_overtaken };
    catalog.propose::<()>(&end, REQUEST_TIMEOUT).await.map(|()| kept)
}

/// The hosts among `hosts` that are neither retired nor declared lost.
async fn staying(catalog: &Catalog, mut hosts: BTreeSet<HostId>) -> Result<BTreeSet<HostId>> {
    let mut departures = Departures::known_to(catalog.node.rpc());
    departures.add_recorded(&catalog.summary(REQUEST_TIMEOUT).await?.hosts);
    hosts.retain(|host| *host == catalog.node.rpc().id() || !departures.has_left(*host));
    Ok(hosts)
}
