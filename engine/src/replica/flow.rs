//! Tracks which of its step worker's queues a replica is in, and which of the host's counters include it.

use crate::replica::Replica;
use crate::replica::snapshot::spill::Spill;
use longboat_raft::Time;

/// Tracks which of its worker's queues a replica is in, so that it is in each at most once.
#[derive(Default)]
pub(crate) struct FlowState {
    /// The log bytes in memory that are charged to the host's budget.
    charged_bytes: usize,
    /// The replica's proposals are paused until the disk catches up.
    paused: bool,
    /// The replica is in the eviction queue.
    evictable: bool,
    /// Admission control is monitoring the replica's unfinished requests.
    watched: bool,
    /// The replica's core refuses appends.
    overloaded: bool,
    campaign: Campaign,
    /// The replica's campaigns since it last knew a leader.
    campaigns: u8,
    /// The queue that holds the replica's timer: the queue of idle replicas (true), or of probing replicas (false).
    timer: Option<bool>,
    /// The replica is counted as quiesced.
    quiesced: bool,
    /// The replica is counted as a leader.
    leads: bool,
    /// The replica has published the index through which it must apply to be caught up.
    knows_catch_up: bool,
    /// The replica's proposals wait until the group may append again, because writes are throttled while a voter
    /// catches up.
    pub(super) awaits_turn: bool,
    /// The throttled replica may append again, and has not yet taken proposals from the client queue.
    pub(super) has_turn: bool,
    pub(super) spill: Option<Box<Spill>>,
}

/// A replica's place in the queues for election permits.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Campaign {
    #[default]
    None,
    /// The replica's campaign will probably fail.
    Deferred,
    Queued,
    /// A client request is waiting for the group to elect a leader.
    Urgent,
}

impl FlowState {
    /// Returns whether the replica must be added to the queue for `wanted`.
    pub(crate) fn queue_campaign(&mut self, wanted: Campaign) -> bool {
        let is_new = wanted > self.campaign;
        self.campaign = self.campaign.max(wanted);
        is_new
    }

    /// Returns whether the replica was queued. Returns false if the replica's turn has already come in another queue.
    pub(crate) fn leave_campaign_queue(&mut self) -> bool {
        std::mem::take(&mut self.campaign) != Campaign::None
    }

    pub(crate) fn campaigns(&self) -> u8 {
        self.campaigns
    }

    pub(crate) fn count_campaign(&mut self) {
        self.campaigns = self.campaigns.saturating_add(1);
    }

    pub(crate) fn forget_campaigns(&mut self) {
        self.campaigns = 0;
    }

    /// Returns whether this is a change.
    pub(crate) fn set_timer_queued(&mut self, is_idle: Option<bool>) -> bool {
        std::mem::replace(&mut self.timer, is_idle) != is_idle
    }

    /// Returns the change in the host's count of quiesced replicas.
    pub(crate) fn set_quiesced(&mut self, quiesced: bool) -> i64 {
        i64::from(quiesced) - i64::from(std::mem::replace(&mut self.quiesced, quiesced))
    }

    /// Returns whether this is a change.
    pub(crate) fn set_leads(&mut self, leads: bool) -> bool {
        std::mem::replace(&mut self.leads, leads) != leads
    }

    pub(crate) fn charged_bytes(&self) -> usize {
        self.charged_bytes
    }

    /// Updates the charge, and returns the difference.
    pub(crate) fn charge(&mut self, bytes: usize) -> i64 {
        bytes as i64 - std::mem::replace(&mut self.charged_bytes, bytes) as i64
    }

    /// Returns whether the replica must be added to the eviction queue.
    pub(crate) fn enter_eviction_queue(&mut self) -> bool {
        self.charged_bytes > 0 && !std::mem::replace(&mut self.evictable, true)
    }

    pub(crate) fn leave_eviction_queue(&mut self) {
        self.evictable = false;
    }

    /// Returns whether this is a change.
    pub(crate) fn set_paused(&mut self, paused: bool) -> bool {
        std::mem::replace(&mut self.paused, paused) != paused
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.paused
    }

    /// Returns whether this is a change.
    pub(crate) fn set_watched(&mut self, watched: bool) -> bool {
        std::mem::replace(&mut self.watched, watched) != watched
    }

    pub(crate) fn is_overloaded(&self) -> bool {
        self.overloaded
    }
}

impl Replica {
    /// Publishes the first commit index that the replica learns from its group.
    pub(super) fn publish_catch_up(&mut self) {
        if !self.flow.knows_catch_up
            && let Some(commit) = self.core.group_commit().filter(|commit| !commit.is_zero())
        {
            self.flow.knows_catch_up = true;
            // A read index may have set the catch-up target already.
            self.shared.published.learn_commit(commit);
        }
    }

    /// Whether requests wait for the disk, or several chunks are in flight.
    pub(crate) fn has_backlog(&self) -> bool {
        self.flow.paused || self.tracker.under_way() + self.waiting.count() > 1
    }

    /// Counts the proposals and reads that are queued or in flight, as of [`Replica::take_applied`].
    pub(crate) fn unfinished_requests(&self) -> usize {
        let queued = self.shared.inbox.lock().as_ref().map_or(0, |inbox| inbox.requests());
        queued + self.tracker.requests() + self.waiting.requests()
    }

    /// Makes the core refuse or accept appends. Returns whether this is a change.
    pub(crate) fn set_overloaded(&mut self, now: Time, overloaded: bool) -> bool {
        let changed = std::mem::replace(&mut self.flow.overloaded, overloaded) != overloaded;
        if changed {
            self.core.set_overloaded(now, overloaded);
        }
        changed
    }

    /// Whether the replica can free memory by applying. Only then may the replica refuse appends for lack of memory:
    /// uncommitted entries are resolved by further appends, so hosts full of them would deadlock.
    pub(crate) fn has_unapplied(&self) -> bool {
        self.core.applied_index() < self.core.commit()
    }
}
