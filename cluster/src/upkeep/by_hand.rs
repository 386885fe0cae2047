//! Obtains the catalog's permission (a seat) before a host starts an initial member of a group by hand.
//!
//! Invariant: a replica begins only after the catalog has committed the group's record, and has given the member's seat
//! to this host's store. A replica that joins needs no catalog, so its store takes the seat afterwards.

use crate::catalog::seats::SeatRefusal;
use crate::catalog::state::Query;
use crate::catalog::{Catalog, Command, GroupRecord, GroupState, REQUEST_TIMEOUT};
use crate::{ClusterError, Node};
use longboat_engine::config::SEATS_LEVEL;
use longboat_engine::{StartError, StartSpec};
use longboat_raft::{GroupId, History, Membership};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// The most groups in one log entry of the catalog. Every host allows entries of at least 256 KiB.
const BATCH_GROUPS: usize = 2048;
/// How long the catalog may take for one entry. Its hosts may have just started.
const BATCH_TIMEOUT: Duration = Duration::from_secs(30);

/// The groups in which a store asks for its seat, with the records that their hosts will report.
#[derive(Clone, Debug)]
pub struct SeatRequest(Arc<Vec<(GroupId, GroupRecord)>>);

impl Node {
    /// The request for this store's seat in each group that one of the `starts` begins. The host must not have stored
    /// replicas of those groups.
    ///
    /// # Errors
    /// If a group has invalid members.
    pub fn seat_request<'a>(&self, starts: impl IntoIterator<Item = &'a StartSpec>) -> Result<SeatRequest, StartError> {
        let mut groups = Vec::new();
        for spec in starts {
            let beginning = spec.beginning(self.rpc().id())?;
            groups.extend(beginning.map(|(history, members)| (spec.config.group, first_record(history, members))));
        }
        Ok(SeatRequest(Arc::new(groups)))
    }

    /// Makes the [request](Self::seat_request) for these `starts`.
    ///
    /// # Errors
    /// If a group has invalid members, the catalog refuses a group, or it does not answer.
    pub async fn take_seats<'a>(
        self: &Arc<Self>,
        starts: impl IntoIterator<Item = &'a StartSpec>,
    ) -> Result<(), StartError> {
        let request = self.seat_request(starts)?;
        self.await_seats(&request, || false).await
    }

    /// Makes a request, and repeats it while the cluster or its catalog is lacking and `is_wanted` holds.
    ///
    /// # Errors
    /// If the catalog refuses a group, or the last attempt has got no answer.
    pub async fn await_seats(
        self: &Arc<Self>,
        request: &SeatRequest,
        is_wanted: impl Fn() -> bool,
    ) -> Result<(), StartError> {
        while !request.0.is_empty() {
            match self.run(Arc::clone(self).ask_for_seats(request.clone())).await.map_err(start_error) {
                Ok(None) => break,
                Ok(Some((group, refusal))) => return Err(refusal.of_start(group)),
                Err(error @ (StartError::NotFounded | StartError::Catalog(_))) if is_wanted() => {
                    tracing::warn!(%error, "new replicas are waiting for their cluster");
                    self.sleep(self.timing().tick).await.map_err(start_error)?;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    async fn ask_for_seats(
        self: Arc<Self>,
        SeatRequest(groups): SeatRequest,
    ) -> Result<Option<(GroupId, SeatRefusal)>, ClusterError> {
        let members = BTreeSet::from_iter(groups.iter().flat_map(|(_, record)| &record.hosts).copied());
        self.found_for(&members, BATCH_TIMEOUT).await?;
        let catalog = self.find_catalog(BATCH_TIMEOUT).await.map_err(|error| match error {
            // This host belongs to an older cluster, and knows of no catalog.
            ClusterError::NoCatalog | ClusterError::Unreachable(_) => ClusterError::NotFinalized,
            error => error,
        })?;
        // Read from the catalog first, because the reply tells a new host the cluster's finalized feature level.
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

impl Catalog {
    /// Takes this host's unclaimed seats in the groups of which it has a replica. Otherwise the host could later start
    /// the same member afresh on a new data directory.
    pub(super) async fn take_free_seats(&self, groups: &[GroupId]) -> Result<(), ClusterError> {
        let (host, id) = (self.node.host(), self.node.rpc().id());
        if host.finalized_level() < SEATS_LEVEL {
            return Ok(());
        }
        for batch in groups.chunks(BATCH_GROUPS) {
            let query = Query::FreeSeats(id, batch.to_vec());
            loop {
                let free: Vec<(GroupId, GroupRecord)> = self.read(&query, 2 * REQUEST_TIMEOUT).await?;
                if free.is_empty() {
                    break;
                }
                // Ignore a refusal. It means that one seat is no longer free and that no seat was taken, so the next
                // iteration asks for those that are still free.
                let command = Command::TakeSeats((id, host.incarnations.store()), free);
                self.propose::<Option<(GroupId, SeatRefusal)>>(&command, 2 * REQUEST_TIMEOUT).await?;
            }
        }
        Ok(())
    }
}

fn start_error(error: ClusterError) -> StartError {
    match error {
        ClusterError::NotFounded => StartError::NotFounded,
        ClusterError::NotFinalized => StartError::NotFinalized,
        ClusterError::Closed => StartError::Closed(error.to_string()),
        error => StartError::Catalog(error.to_string()),
    }
}

fn first_record(history: History, members: &Membership) -> GroupRecord {
    let mut record = GroupRecord::new(GroupState::Live, None, history);
    record.hosts = members.hosts.values().map(|member| member.host).collect();
    record.voters = u8::try_from(members.voters.len()).unwrap_or(u8::MAX);
    record
}
