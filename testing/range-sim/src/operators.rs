//! The operators, who split, merge and move ranges. Splits and merges go on during restores and recoveries.

use crate::{Caller, Handle, Harness, MILLI, TIMEOUT};
use longboat_ranges::Span;
use longboat_sim::workload::mixed::Feature;
use longboat_sim::workload::splits::{all, both};

/// The mean time between two requests of an operator.
const PAUSE_NANOS: u64 = 300 * MILLI;

impl<H: Handle> Harness<H> {
    /// Returns once the run has stopped.
    pub async fn run_operators(&self) {
        let boundaries = self.repeat(async || self.change_boundary().await);
        let moves = self.repeat(async || _ = self.sim.request(self.move_replica()).await);
        // A disk fault may have kept replicas from starting.
        let resumes =
            self.repeat(async || self.sim.any_host().iter().for_each(|it| drop(it.node.placement().resume())));
        let boundaries = all(self.sim.has(Feature::Splits).then_some(boundaries));
        both(both(boundaries, all(self.sim.has(Feature::Moves).then_some(moves))), resumes).await;
    }

    async fn repeat(&self, request: impl AsyncFn()) {
        while !self.sim.is_stopped() {
            request().await;
            self.rest(PAUSE_NANOS).await;
        }
    }

    /// Tries to split or merge.
    pub async fn change_boundary(&self) {
        let ranges = self.sim.live_groups().len() as u32;
        // The more ranges exist, the likelier a merge is, which keeps the number of ranges near five.
        if self.chance(125 * (ranges.clamp(1, 8) - 1)) {
            self.merge().await
        } else {
            self.split().await
        };
    }

    pub(crate) async fn split(&self) -> Option<()> {
        let key = self.keys[self.any_key()].as_bytes();
        let split = async |caller: &Caller<H>| {
            caller.handle.split_at(key).await?;
            caller.handle.release_boundary(key).await
        };
        self.attempt_anywhere("a split", split).await
    }

    async fn merge(&self) -> Option<()> {
        let key = self.keys[self.any_key()].as_bytes();
        let merge = async |caller: &Caller<H>| {
            let span = caller.handle.list(Span::key(key)).await?.remove(0).span;
            let Some(boundary) = Some(span.start()).filter(|start| !start.is_empty()).or(span.end()) else {
                return Ok(());
            };
            caller.handle.release_boundary(boundary).await?;
            caller.handle.merge_at(boundary).await
        };
        self.attempt_anywhere("a merge", merge).await
    }

    async fn move_replica(&self) -> Option<()> {
        let (host, group) = (self.any_host()?, self.sim.any_group());
        let cluster = host.running.cluster();
        let members = self.on(&host, cluster.locate_group(group, TIMEOUT)).await?.ok()?.membership;
        let (to, old) = (self.sim.free_host(&members)?, self.sim.pick(&Vec::from_iter(members.voters.clone()))?);
        self.on(&host, cluster.move_replica(group, old, to, Some(members.change_id), TIMEOUT)).await?.ok()?;
        self.count("moves", 1);
        Some(())
    }
}
