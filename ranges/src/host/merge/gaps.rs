//! Gives an owner to the keys that have no owner, at an operator's request.
//!
//! Invariant: the new owner begins as `Checking`, so it serves only once the check of key ownership has found no rival.
//! The new owner takes no key from a range that exists.

use super::STEP_TIMEOUT;
use crate::client::route::Deadline;
use crate::host::driver::Driver;
use crate::host::machine::Replica;
use crate::model::descriptor::{Descriptor, State};
use crate::model::error::{Error, ErrorKind, Result};
use crate::model::machine::RangeMachine;
use crate::model::message::{Entry, Operation};
use crate::model::names::first_group;
use crate::model::span::Span;
use crate::model::step::{Step, Verdict};
use longboat::{GroupId, HostId, NewGroup, OnDisk};
use longboat_cluster::catalog::GroupState;
use std::collections::BTreeMap;

/// The number of voters that a range needs to survive the loss of a host.
const VOTERS_NEEDED_MAX: usize = 3;

impl<M: RangeMachine> Driver<M> {
    pub(crate) async fn fill_gaps(&self, hosts: &[HostId], deadline: &mut Deadline<'_>) -> Result<()> {
        let mut has_effects = false;
        while let Err(error) = self.try_fill(hosts, deadline, &mut has_effects).await {
            deadline.retry(error).await.map_err(|error| error.after_effects(has_effects))?;
        }
        Ok(())
    }

    /// Succeeds if there is no gap. Otherwise the call begins to close a gap.
    async fn try_fill(&self, hosts: &[HostId], deadline: &Deadline<'_>, has_effects: &mut bool) -> Result<()> {
        let (view, cluster) = (self.view().await?, self.cluster());
        if let Some((group, _)) = view.iter().find(|(_, range)| *range.state() == State::Checking) {
            return Err(Error::new(ErrorKind::Timeout, format_args!("group {group} is checking its keys")));
        }
        let Some(gap) = first_gap(&view) else { return Ok(()) };
        self.check_catalog(&view, deadline).await?;
        let retired = Vec::from_iter(view.iter().filter(|(_, range)| gap.contains(range.span.start())));
        if retired.is_empty() {
            self.check_voters(hosts, deadline).await?;
        }
        *has_effects = true;
        for (group, range) in &retired {
            self.step(**group, Step::Obey(range.version(), Verdict::Revive), STEP_TIMEOUT).await?;
        }
        if retired.is_empty() {
            let ids = cluster.allocate_group_ids(1, deadline.remaining()).await.map_err(Error::of_cluster)?;
            let first = Entry::new(&Operation::FixStart(gap.start().to_vec()))?;
            let new = NewGroup::new(ids[0], &self.ranges.router.factory, hosts.iter().copied());
            // The ID is new, so no unreachable host can have this group.
            let new = new.first_command::<OnDisk<Replica<M>>>(&first).unreachable_hosts_max(usize::MAX);
            cluster.create_group(new, deadline.remaining()).await.map_err(Error::of_placement)?;
        }
        Err(Error::new(ErrorKind::Timeout, format_args!("the keys {gap} have no owner yet")))
    }

    /// Fails if the new range would survive fewer failures than its neighbours, although more voters are possible.
    async fn check_voters(&self, hosts: &[HostId], deadline: &Deadline<'_>) -> Result<()> {
        let node = &self.node;
        let groups = self.catalog(deadline.remaining()).await?.groups;
        let others =
            groups.values().filter(|it| it.factory.as_ref() == Some(&self.ranges.router.factory) && !it.is_deleted());
        // The catalog learns the number of voters only some time after a range begins.
        let voters = others.map(|record| if record.voters == 0 { record.hosts.len() } else { record.voters.into() });
        let usual = voters.max().unwrap_or(0);
        let is_reachable = |host: &HostId| *host == node.rpc().id() || node.host().peer_level(*host).is_some();
        let needed = usual.min(VOTERS_NEEDED_MAX).min(node.hosts().into_iter().filter(is_reachable).count());
        if hosts.len() < needed {
            let problem = format!("the new range would have only {} voters; name {needed} running hosts", hosts.len());
            return Err(Error::new(ErrorKind::Invalid, problem));
        }
        Ok(())
    }

    /// Fails if the catalog expects a range that the view lacks. That range could come back online, and overlap the
    /// new, empty range.
    async fn check_catalog(&self, view: &BTreeMap<GroupId, Descriptor>, deadline: &Deadline<'_>) -> Result<()> {
        let (space, groups) = (&self.ranges.router.space, self.catalog(deadline.remaining()).await?.groups);
        if view.is_empty() && !groups.contains_key(&first_group(space)) {
            return Err(Error::new(ErrorKind::Invalid, format_args!("the key space {space:?} was never created")));
        }
        let machine = Some(self.ranges.router.factory.clone());
        for (group, record) in groups.iter().filter(|(_, record)| record.factory == machine) {
            if !record.is_deleted() && record.state != GroupState::Reserved && !view.contains_key(group) {
                let remedy = format!("if it is gone, restore it, or run `longboat cluster delete-group {group}`");
                return Err(Error::new(ErrorKind::Timeout, format_args!("group {group} may have the keys; {remedy}")));
            }
        }
        Ok(())
    }
}

fn first_gap(view: &BTreeMap<GroupId, Descriptor>) -> Option<Span> {
    let mut spans = Vec::from_iter(view.values().filter(|range| range.state().claims()).map(|range| &range.span));
    spans.sort_by_key(|span| span.start());
    let mut rest = Span::ALL;
    for span in spans {
        if rest.start() < span.start() {
            return Some(rest.before(span.start()));
        }
        rest = rest.starting_at(span.end()?);
    }
    Some(rest)
}
