//! Asks the catalog before a strict host begins a group by hand.
//!
//! Invariant: a replica begins only after the catalog has committed its group's record, and its store's seat.

use crate::catalog::seats::{SEATS_LEVEL, SeatRefusal};
use crate::catalog::{Command, GroupRecord, GroupState};
use crate::{ClusterError, Node};
use longboat_engine::{StartError, StartSpec};
use longboat_raft::{GroupId, History, Membership};
use std::sync::Arc;
use std::time::Duration;

/// The groups per entry of the catalog.
const BATCH_GROUPS: usize = 4096;
/// How long the catalog may take for one entry. Its hosts may have just started.
const BATCH_TIMEOUT: Duration = Duration::from_secs(30);

impl Node {
    /// Takes this store's seat in each group that one of the `starts` begins. Their replicas must not be stored.
    ///
    /// # Errors
    /// If a group has invalid members, the catalog refuses a group, or it does not answer.
    pub async fn take_seats<'a>(
        self: &Arc<Self>,
        starts: impl IntoIterator<Item = &'a StartSpec>,
    ) -> Result<(), StartError> {
        let mut groups = Vec::new();
        for spec in starts {
            let beginning = spec.beginning(self.rpc().id())?;
            groups.extend(beginning.map(|(history, members)| (spec.config.group, first_record(history, members))));
        }
        if groups.is_empty() {
            return Ok(());
        }
        match self.run(Arc::clone(self).ask_for_seats(groups)).await {
            Ok(refusal) => refusal.map_or(Ok(()), |(group, refusal)| Err(refusal.of_start(group))),
            Err(ClusterError::NotFounded) => Err(StartError::NotFounded),
            Err(ClusterError::NotFinalized) => Err(StartError::NotFinalized),
            Err(error @ ClusterError::Closed) => Err(StartError::Closed(error.to_string())),
            Err(error) => Err(StartError::Catalog(error.to_string())),
        }
    }

    async fn ask_for_seats(
        self: Arc<Self>,
        groups: Vec<(GroupId, GroupRecord)>,
    ) -> Result<Option<(GroupId, SeatRefusal)>, ClusterError> {
        let catalog = self.find_catalog(BATCH_TIMEOUT).await?;
        // The answer tells a new store the cluster's level.
        catalog.group(GroupId::ZERO, BATCH_TIMEOUT).await?;
        if self.host().finalized_level() < SEATS_LEVEL {
            return Err(ClusterError::NotFinalized);
        }
        let holder = (self.rpc().id(), self.host().incarnations.store());
        for batch in groups.chunks(BATCH_GROUPS) {
            let command = Command::TakeSeats(holder, batch.to_vec());
            if let refusal @ Some(_) = catalog.propose(&command, BATCH_TIMEOUT).await? {
                return Ok(refusal);
            }
        }
        Ok(None)
    }
}

/// The record that the group's hosts will report.
fn first_record(history: History, members: &Membership) -> GroupRecord {
    let mut record = GroupRecord::new(GroupState::Live, None, history);
    record.hosts = members.hosts.values().map(|member| member.host).collect();
    record.voters = u8::try_from(members.voters.len()).unwrap_or(u8::MAX);
    record
}
