//! Creates a key space.
//!
//! The ID of the first group follows from the key space's name, so the catalog lets only one of several creations win.

use super::Driver;
use crate::client::route::Deadline;
use crate::host::machine::Replica;
use crate::model::descriptor::Descriptor;
use crate::model::error::{Error, ErrorKind, Result};
use crate::model::machine::RangeMachine;
use crate::model::message::{Entry, Operation, Query, Target};
use crate::model::names::first_group;
use longboat::{Cluster, ClusterError, HostId, InitOptions, NewGroup, OnDisk, PlacementError};
use longboat_cluster::catalog::GroupRecord;

impl<M: RangeMachine> Driver<M> {
    pub(super) async fn create(&self, hosts: &[HostId], deadline: &mut Deadline<'_>) -> Result<()> {
        while let Err(error) = self.try_create(hosts, deadline).await {
            // A call with invalid hosts may create a catalog, but never a key space.
            let has_effects = error.kind != ErrorKind::Invalid && self.node.catalog_record().is_some();
            deadline.retry(error.after_effects(has_effects)).await?;
        }
        Ok(())
    }

    async fn try_create(&self, hosts: &[HostId], deadline: &mut Deadline<'_>) -> Result<()> {
        let (router, cluster) = (&self.ranges.router, self.cluster());
        // Any range proves that the key space exists. A new first range would overlap the other ranges, even if the
        // original first range is lost.
        if let Some(route) = router.ask_hosts(&Target::Before(None), |_| true, deadline.attempt_timeout()).await {
            // The proof needs no quorum, so the status query matters only if the range refuses this machine.
            let status = self.ranges.query::<Descriptor>(route.group, Query::Status, deadline.attempt_timeout()).await;
            return status.err().filter(|error| error.kind == ErrorKind::Invalid).map_or(Ok(()), Err);
        }
        let members = hosts.iter().copied().collect();
        self.node.found_for(&members, deadline.remaining()).await.map_err(|error| match error {
            ClusterError::Placement(PlacementError::UnknownHost(_)) => Error::new(ErrorKind::Timeout, error),
            error => Error::of_cluster(error),
        })?;
        cluster.init(InitOptions::default().timeout(deadline.remaining())).await.map_err(Error::of_cluster)?;
        // A range that is stopped or still loading is not reported by its host, so check the catalog too.
        let (machine, first) = (Some(router.factory.clone()), first_group(&router.space));
        let catalog = self.catalog(deadline.remaining()).await?;
        if catalog.groups.iter().any(|(group, it)| *group != first && it.factory == machine && !it.is_deleted()) {
            return Ok(());
        }
        if catalog.groups.get(&first).is_some_and(GroupRecord::is_deleted) {
            let (space, remedy) =
                (&router.space, "restore them from a backup, or run `longboat cluster fill-gaps` for an empty one");
            let detail = format!("all ranges of the key space {space:?} were deleted; {remedy}");
            return Err(Error::new(ErrorKind::Failed, detail));
        }
        // Only a rebuild or a recovery records a group without hosts.
        if catalog.groups.get(&first).is_some_and(|record| record.hosts.is_empty()) {
            let detail = format!(
                "the key space {:?} may have been lost with the catalog; restore it from a backup, or run \
                 `longboat cluster delete-group {first}` and `longboat cluster fill-gaps` for an empty one",
                router.space
            );
            return Err(Error::new(ErrorKind::Failed, detail));
        }
        if !catalog.groups.contains_key(&first) {
            self.prepare_cluster(&cluster, deadline).await.map_err(Error::of_cluster)?;
        }
        let first = NewGroup::new(first, &router.factory, hosts.iter().copied());
        let first = first.first_command::<OnDisk<Replica<M>>>(&Entry::new(&Operation::Create)?);
        match self.node.placement().create_group(first, deadline.remaining()).await {
            Ok(_) | Err(PlacementError::GroupExists { .. }) => {
                self.ranges.describe_until(&[], deadline).await.map(drop)
            }
            Err(PlacementError::NoFactory { host, .. }) => {
                let (space, remedy) = (&router.space, "check its name and machine in `RangeStore::space`");
                Err(Error::new(ErrorKind::Failed, format_args!("host {host} lacks the key space {space:?}; {remedy}")))
            }
            // Hosts may join after the cluster is founded.
            Err(error @ PlacementError::UnknownHost(_)) => Err(Error::new(ErrorKind::Timeout, error)),
            Err(error) => Err(Error::of_placement(error)),
        }
    }

    /// Finalizes the machine's version. Call this only for a key space that has never had a replica, so that no host
    /// can need an older build for it.
    async fn prepare_cluster(&self, cluster: &Cluster, deadline: &Deadline<'_>) -> Result<(), ClusterError> {
        if M::VERSION <= 1 {
            return Ok(());
        }
        match cluster.finalize_factory(&self.ranges.router.factory, deadline.remaining()).await {
            // If the hosts have different versions, an operator must finalize later.
            Ok(_) | Err(ClusterError::OlderBuild(_) | ClusterError::Invalid(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }
}
