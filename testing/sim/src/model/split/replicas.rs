//! The model of one split on three hosts, and a fourth that may join the parent later.
//!
//! The parent has committed the entry that begins the split, at index i. Its Raft protocol is reduced to one fact: the
//! entry that ends the split needs a quorum of replicas that do not lag. Each parent replica takes the steps of the
//! split at its own pace, or skips them by installing a snapshot. The child runs a small Raft: a vote or an append is
//! one action, and each leader appends one entry. The child's creation and its first snapshot become durable separately
//! from the parent's writes, because the journal is not atomic across groups.
//!
//! Hosts crash and parents restart any number of times, and one host may be lost for good.
//!
//! Safety: the moved state always has a durable copy; the child has one leader per term and keeps its committed
//! entries; the parent's state and the reported outcome match the state machine's decision; replicas that the child has
//! left never form a second group.
//!
//! Liveness: from every state, the protocol alone brings all surviving replicas of both groups past i and lifts the
//! restrictions (the *hold*) that the split puts on each parent replica.

use super::{Rule, Rules};
use crate::model::search::Model;

/// Hosts that the split entry names.
const MEMBERS: usize = 3;
/// The host that may join the parent after the split.
const LATER: usize = 3;
/// The member that lags, is a witness or is wiped.
const ODD: usize = 2;
/// Elections that the liveness check may add to those of the search.
const RECOVERY_ELECTIONS: usize = 3;

/// The kind of the parent's state machine. A concurrent machine recovers like an in-memory machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Storage {
    InMemory,
    OnDisk,
}

/// What happens besides the split and the faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Setting {
    Plain,
    /// One replica is behind the start of the others' logs.
    Lagging,
    Witness,
    ChildMoves,
    LaterMember,
    /// The later member is a lost host with a new store.
    WipedHost,
    /// Every host has a replica of another group with the child's ID.
    UsedId,
    /// One host has a tombstone of another group with the child's ID.
    OldTombstone,
    /// The state machine refuses the split.
    Refused,
    /// The entry names another store for one member, which therefore creates no child.
    OtherStore,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Stage {
    /// The split entry is not applied.
    #[default]
    Before,
    /// The child's snapshot is written.
    Captured,
    /// The child was started and offered the snapshot.
    Offered,
    After,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Parent {
    stage: Stage,
    /// The state machine no longer has the moved state.
    dropped: bool,
    /// Whether the split was accepted, as far as this replica knows.
    accepted: Option<bool>,
    /// The split no longer restricts this replica's snapshots and membership changes.
    released: bool,
    /// Durable: a snapshot covers i, so a restart does not replay the split.
    snapshot: bool,
    /// Durable: the stored state is at i or later.
    stored_index: bool,
    /// Durable: the stored state lacks the moved state.
    stored_drop: bool,
    /// Durable: the replica needs a snapshot before it can receive the split entry.
    lags: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Presence {
    #[default]
    Absent,
    /// Started without state.
    Empty,
    /// At index i or later.
    Installed,
    Tombstone,
    /// A replica of an unrelated group, which has committed past i.
    Foreign,
    ForeignTombstone,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Role {
    #[default]
    Follower,
    Candidate,
    Leader,
}

/// A replica of the child. The term, vote and log are durable as soon as they change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Child {
    presence: Presence,
    durable: Presence,
    /// Counted from the term of the split entry.
    term: u8,
    /// Whether the replica has voted in this term.
    voted: bool,
    /// Bit t is the entry of term t, so the greater number is the more up-to-date log.
    log: u8,
    role: Role,
    /// The replica knows of a commit past index i.
    committed: bool,
    /// The replica knows that it is no longer a member.
    removed: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Host {
    /// The host has a member of the parent, and is not lost.
    live: bool,
    parent: Parent,
    child: Child,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct State {
    hosts: [Host; MEMBERS + 1],
    /// The outcome in the committed end entry.
    end: Option<bool>,
    /// Bit t is set if term t has had a leader.
    elected: u8,
    /// The child's committed log.
    committed: u8,
    /// The child continues on other hosts.
    moved: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Action {
    /// Step 1: write the child's snapshot.
    Capture(usize),
    /// Step 2: start the child and offer it the snapshot.
    Offer(usize),
    /// Step 3: drop the moved state.
    Drop(usize),
    /// The child's next record becomes durable.
    FlushChild(usize),
    /// This replica's end entry commits.
    CommitEnd(usize),
    ReleaseHold(usize),
    /// The parent saves a snapshot that covers i.
    Save(usize),
    /// A lagging parent replica gets a snapshot from the first host.
    CatchUp(usize, usize),
    Invite(usize),
    /// The first host's candidate gets the second host's vote.
    Vote(usize, usize),
    /// The first host's leader replicates to the second host.
    Replicate(usize, usize),
    NotifyRemoved(usize),
    Campaign(usize),
    /// An on-disk state machine syncs.
    Sync(usize),
    /// A parent replica that could have replayed the log gets a snapshot from the first host.
    SendSnapshot(usize, usize),
    /// An invitation arrives whose sender may no longer exist.
    LateInvite(usize),
    /// This host proposes the later member.
    AddMember(usize),
    /// The first host's leader commits the child's move to other hosts, with the second host.
    MoveChild(usize, usize),
    DeleteChild(usize),
    /// Step 1 or 2 fails, for example on a full disk.
    IoError(usize),
    RestartParent(usize),
    Crash(usize),
    Lose(usize),
}

pub(super) struct Replicas {
    storage: Storage,
    setting: Setting,
    elections: u8,
    rules: Rules,
    /// The actions that the protocol takes by itself, except campaigns. None undoes another.
    progress: Vec<Action>,
    actions: Vec<Action>,
}

impl Replicas {
    pub(super) fn new(storage: Storage, setting: Setting, elections: u8, rules: Rules) -> Self {
        use Action::*;
        assert!(usize::from(elections) + RECOVERY_ELECTIONS < 8, "{elections} elections do not fit in the log's bits");
        let count = MEMBERS + usize::from(matches!(setting, Setting::LaterMember | Setting::WipedHost));
        let (mut progress, mut others) = (Vec::new(), Vec::new());
        for a in 0..count {
            progress.extend([Capture(a), Offer(a), Drop(a), FlushChild(a), CommitEnd(a), ReleaseHold(a)]);
            progress.extend([Save(a), Invite(a), NotifyRemoved(a)]);
            others.extend([Campaign(a), Sync(a), LateInvite(a), AddMember(a), DeleteChild(a)]);
            others.extend([IoError(a), RestartParent(a), Crash(a), Lose(a)]);
            for b in (0..count).filter(|b| *b != a) {
                progress.extend([CatchUp(a, b), Vote(a, b), Replicate(a, b)]);
                others.extend([SendSnapshot(a, b), MoveChild(a, b)]);
            }
        }
        let actions = [&progress[..], &others].concat();
        Self { storage, setting, elections, rules, progress, actions }
    }

    fn is_witness(&self, at: usize) -> bool {
        self.setting == Setting::Witness && at == ODD
    }

    /// Whether this host considers itself a member of the child. `rule` distinguishes a wiped host from its former
    /// store.
    fn is_named(&self, at: usize, rule: Rule) -> bool {
        match self.setting {
            Setting::WipedHost if at == LATER => !self.rules.has(rule),
            Setting::OtherStore => at != ODD,
            _ => at < MEMBERS,
        }
    }

    fn is_accepted(&self) -> bool {
        self.setting != Setting::Refused
    }

    fn capture(&self, host: &mut Host, at: usize) {
        let Host { parent, child, .. } = host;
        if parent.stage != Stage::Before || parent.lags {
            return;
        }
        let is_deleted = matches!(child.presence, Presence::Tombstone | Presence::ForeignTombstone);
        let seeds =
            self.is_named(at, Rule::ReplayChecksStore) && !(is_deleted && self.rules.has(Rule::ReplayChecksTombstone));
        parent.stage = Stage::After;
        if self.is_witness(at) {
            (parent.dropped, parent.released) = (true, self.rules.has(Rule::WitnessesDoNotHold));
        } else if parent.stored_index {
            // The stored state already includes the split entry, so the state machine cannot be asked again. Infer the
            // outcome from whether the child exists.
            parent.accepted = match child.presence {
                Presence::Empty | Presence::Installed | Presence::Tombstone => Some(true),
                _ if seeds || !self.rules.has(Rule::InferOnlyIfSeeding) => Some(false),
                _ => None,
            };
        } else if !self.is_accepted() {
            parent.accepted = Some(false);
        } else if seeds {
            parent.stage = Stage::Captured;
        } else {
            parent.drop_moved_state();
        }
    }

    fn offer(&self, host: &mut Host) {
        let Host { parent, child, .. } = host;
        if parent.stage != Stage::Captured {
            return;
        }
        match child.presence {
            Presence::Foreign if self.rules.has(Rule::CheckOrigin) => return,
            Presence::Tombstone if self.rules.has(Rule::ReplayChecksTombstone) => {}
            Presence::Absent | Presence::Tombstone | Presence::ForeignTombstone => child.presence = Presence::Installed,
            Presence::Empty if self.rules.has(Rule::OfferToEmptyChild) => {
                child.presence = Presence::Installed;
                if !self.rules.has(Rule::KeepVote) {
                    (child.term, child.voted) = (0, false);
                }
            }
            Presence::Installed if !self.rules.has(Rule::KeepLog) => child.log = 0,
            Presence::Empty | Presence::Installed | Presence::Foreign => {}
        }
        parent.stage = Stage::Offered;
    }

    fn drop_moved_state(&self, host: &mut Host) {
        let is_ready = matches!(host.child.durable, Presence::Installed | Presence::Tombstone | Presence::Foreign);
        if host.parent.stage == Stage::Offered && (is_ready || !self.rules.has(Rule::WaitForDurableChild)) {
            host.parent.drop_moved_state();
        }
    }

    /// Whether the split was accepted. `None` if this replica does not know, or must still wait for the child to
    /// commit.
    fn outcome(&self, host: &Host) -> Option<bool> {
        let is_established = match host.child.presence {
            Presence::Foreign => true,
            Presence::ForeignTombstone => !self.rules.has(Rule::CheckTombstoneOrigin),
            Presence::Tombstone => self.rules.has(Rule::ReleaseOnRemoval),
            _ => host.child.committed || (host.child.removed && self.rules.has(Rule::ReleaseOnRemoval)),
        };
        host.parent.accepted.filter(|accepted| !accepted || is_established || !self.rules.has(Rule::WaitForChildCommit))
    }

    fn restart_parent(&self, host: &mut Host) {
        let stored = host.parent;
        let is_past = stored.snapshot || (stored.stored_index && !self.rules.has(Rule::RebuildHold));
        host.parent = Parent {
            stage: if is_past { Stage::After } else { Stage::Before },
            dropped: stored.stored_drop,
            accepted: None,
            released: is_past,
            ..stored
        };
    }

    fn send_snapshot(&self, state: &mut State, from: usize, to: usize) {
        let (sender, receiver) = (state.hosts[from], &mut state.hosts[to]);
        if !sender.live || !receiver.live || self.is_witness(from) || receiver.parent.stage == Stage::After {
            return;
        }
        let covers_split = match self.storage {
            Storage::InMemory => sender.parent.snapshot,
            Storage::OnDisk => sender.parent.stage == Stage::After || sender.parent.stored_index,
        };
        if !covers_split {
            receiver.parent.lags &= sender.parent.lags;
        } else if self.storage == Storage::InMemory || sender.parent.released || !self.rules.has(Rule::HoldStreams) {
            let dropped = sender.parent.dropped;
            receiver.parent = Parent { stage: Stage::After, dropped, released: true, ..Parent::default() };
            receiver.parent.save();
        }
    }

    fn invite(&self, host: &mut Host, at: usize) {
        let is_free = match host.child.presence {
            Presence::Absent => true,
            Presence::Tombstone => !self.rules.has(Rule::InviteChecksTombstone),
            _ => false,
        };
        if is_free && self.is_accepted() && self.is_named(at, Rule::InviteChecksStore) {
            host.child.presence = Presence::Empty;
        }
    }

    fn campaign(&self, host: &mut Host, at: usize) {
        let child = &mut host.child;
        if child.presence == Presence::Installed && !child.removed && !self.is_witness(at) {
            (child.term, child.voted, child.role) = (child.term + 1, true, Role::Candidate);
            child.durable = child.presence;
        }
    }

    /// The actions that concern one live host.
    fn local_step(&self, host: &mut Host, at: usize, action: Action) {
        let is_after = host.parent.stage == Stage::After;
        match action {
            Action::Capture(_) => self.capture(host, at),
            Action::Offer(_) => self.offer(host),
            Action::Drop(_) => self.drop_moved_state(host),
            Action::FlushChild(_) => {
                let is_first = host.child.durable == Presence::Absent && host.child.presence == Presence::Installed;
                host.child.durable = if is_first { Presence::Empty } else { host.child.presence };
            }
            Action::Save(_) if is_after && (host.parent.released || !self.rules.has(Rule::HoldSaves)) => {
                host.parent.save();
            }
            Action::Sync(_) if is_after && self.storage == Storage::OnDisk => {
                let parent = &mut host.parent;
                parent.stored_drop = parent.dropped && (parent.stored_index || self.rules.has(Rule::AtomicDrop));
                parent.stored_index = true;
            }
            Action::LateInvite(_) => self.invite(host, at),
            Action::Campaign(_) if host.child.term < self.elections => self.campaign(host, at),
            Action::DeleteChild(_) if host.child.removed => {
                host.child = Child { presence: Presence::Tombstone, durable: Presence::Tombstone, ..Child::default() };
            }
            Action::IoError(_) if host.parent.stage == Stage::Captured => match self.rules.has(Rule::StopOnError) {
                true => self.restart_parent(host),
                false => host.parent.drop_moved_state(),
            },
            Action::RestartParent(_) => self.restart_parent(host),
            Action::Crash(_) => {
                host.child =
                    Child { presence: host.child.durable, role: Role::Follower, committed: false, ..host.child };
                self.restart_parent(host);
            }
            _ => {}
        }
    }

    /// Takes every progress action once. Returns whether any was enabled.
    fn advance(&self, state: &mut State) -> Result<bool, &'static str> {
        let before = *state;
        self.progress.iter().try_for_each(|action| self.step(state, *action))?;
        Ok(*state != before)
    }

    /// Whether this member of the child can never run. It counts as the one lost host.
    fn lacks_child(&self, at: usize) -> bool {
        at == ODD && matches!(self.setting, Setting::OldTombstone | Setting::OtherStore)
    }

    fn is_complete(&self, state: &State) -> bool {
        let mut survivors = state.hosts.iter().enumerate().filter(|(at, host)| host.live && !self.lacks_child(*at));
        survivors.all(|(at, Host { parent, child, .. })| {
            let needs_child = self.is_accepted() && !state.moved && at != LATER;
            parent.released && (child.committed || !needs_child)
        })
    }

    /// Checks that the split can complete. Every sequence of progress actions is finite and ends in a state that the
    /// search also visits, so only states without an enabled progress action need a check. From those states, further
    /// elections must complete the split.
    fn check_liveness(&self, state: &State) -> Result<(), &'static str> {
        let is_enabled = |action: &Action| {
            let mut next = *state;
            self.step(&mut next, *action).is_err() || next != *state
        };
        if self.progress.iter().any(is_enabled) {
            return Ok(());
        }
        let mut state = *state;
        for _ in 0..RECOVERY_ELECTIONS {
            let eligible = |at: &usize| state.hosts[*at].has_child_state() && !self.is_witness(*at);
            let rank = |at: &usize| (state.hosts[*at].child.log, state.hosts[*at].child.term);
            let Some(best) = (0..MEMBERS).filter(eligible).max_by_key(rank) else { break };
            // As in any Raft group, no leader can be elected if only the witness has the newest entry.
            let witness = &state.hosts[ODD];
            if self.is_witness(ODD) && state.has_lost_a_host() && witness.child.log > state.hosts[best].child.log {
                return Ok(());
            }
            if self.is_complete(&state) {
                break;
            }
            self.campaign(&mut state.hosts[best], best);
            while self.advance(&mut state)? {}
        }
        if self.is_complete(&state) { Ok(()) } else { Err("the split cannot complete") }
    }
}

impl Parent {
    fn drop_moved_state(&mut self) {
        (self.stage, self.dropped, self.accepted) = (Stage::After, true, Some(true));
    }

    fn save(&mut self) {
        (self.snapshot, self.stored_index, self.stored_drop) = (true, true, self.dropped);
    }
}

impl Host {
    fn runs_child(&self) -> bool {
        self.live && matches!(self.child.presence, Presence::Empty | Presence::Installed) && !self.child.removed
    }

    fn has_child_state(&self) -> bool {
        self.runs_child() && self.child.presence == Presence::Installed
    }
}

impl State {
    fn has_lost_a_host(&self) -> bool {
        self.hosts[..MEMBERS].iter().any(|host| !host.live)
    }

    /// Delivers a request from a child replica in `role`. Returns the sender if the receiver is then in its term.
    fn deliver(&mut self, from: usize, to: usize, role: Role) -> Option<Child> {
        let sender = self.hosts[from].child;
        if sender.role != role || !self.hosts[from].runs_child() || !self.hosts[to].runs_child() {
            return None;
        }
        let receiver = &mut self.hosts[to].child;
        if receiver.term > sender.term {
            return None;
        }
        if receiver.term < sender.term {
            (receiver.term, receiver.voted, receiver.role) = (sender.term, false, Role::Follower);
        }
        receiver.durable = receiver.presence;
        Some(sender)
    }

    fn vote(&mut self, from: usize, to: usize) -> Result<(), &'static str> {
        let Some(candidate) = self.deliver(from, to, Role::Candidate) else { return Ok(()) };
        let voter = &mut self.hosts[to].child;
        if voter.voted || voter.log > candidate.log {
            return Ok(());
        }
        voter.voted = true;
        let entry = 1 << candidate.term;
        if self.elected & entry != 0 {
            return Err("the child has two leaders in one term");
        }
        let earlier = self.committed & (entry - 1);
        if candidate.log & earlier != earlier {
            return Err("a leader of the child lacks a committed entry");
        }
        self.elected |= entry;
        self.hosts[from].child = Child { role: Role::Leader, log: candidate.log | entry, ..candidate };
        Ok(())
    }

    fn replicate(&mut self, from: usize, to: usize) -> Result<(), &'static str> {
        let Some(leader) = self.deliver(from, to, Role::Leader) else { return Ok(()) };
        if self.moved {
            return Err("former replicas of the child commit: the moved keys have two owners");
        }
        let follower = &mut self.hosts[to].child;
        (follower.presence, follower.durable) = (Presence::Installed, Presence::Installed);
        (follower.log, follower.role) = (leader.log, Role::Follower);
        follower.committed |= leader.committed;
        self.hosts[from].child.committed = true;
        self.committed |= leader.log;
        Ok(())
    }

    fn move_child(&mut self, from: usize, to: usize) {
        let (leader, follower) = (self.hosts[from].child, self.hosts[to].child);
        let is_current = leader.committed && (leader.term, leader.log) == (follower.term, follower.log);
        if is_current && self.deliver(from, to, Role::Leader).is_some() {
            self.moved = true;
            self.remove_child(from);
            self.remove_child(to);
        }
    }

    fn remove_child(&mut self, at: usize) {
        let child = &mut self.hosts[at].child;
        *child = Child { presence: child.presence, durable: child.presence, removed: true, ..Child::default() };
    }
}

impl Model for Replicas {
    type State = State;
    type Action = Action;

    fn initial(&self) -> State {
        let mut state = State::default();
        for host in &mut state.hosts[..MEMBERS] {
            host.live = true;
            if self.setting == Setting::UsedId {
                (host.child.presence, host.child.durable) = (Presence::Foreign, Presence::Foreign);
            }
        }
        if self.setting == Setting::OldTombstone {
            let child = &mut state.hosts[ODD].child;
            (child.presence, child.durable) = (Presence::ForeignTombstone, Presence::ForeignTombstone);
        }
        state.hosts[ODD].parent.lags = self.setting == Setting::Lagging;
        state
    }

    fn actions(&self) -> &[Action] {
        &self.actions
    }

    fn step(&self, state: &mut State, action: Action) -> Result<(), &'static str> {
        use Action::*;
        match action {
            CatchUp(from, to) if state.hosts[to].parent.lags => self.send_snapshot(state, from, to),
            SendSnapshot(from, to) => self.send_snapshot(state, from, to),
            Vote(from, to) => return state.vote(from, to),
            Replicate(from, to) => return state.replicate(from, to),
            MoveChild(from, to) if self.setting == Setting::ChildMoves => state.move_child(from, to),
            NotifyRemoved(at) if state.moved && state.hosts[at].runs_child() => state.remove_child(at),
            Invite(at) if state.hosts[at].live => {
                let may_invite = |role| role == Role::Leader || self.rules.has(Rule::InviteWithoutLeader);
                if state.hosts.iter().any(|host| host.has_child_state() && may_invite(host.child.role)) {
                    self.invite(&mut state.hosts[at], at);
                }
            }
            CommitEnd(at) if state.end.is_none() => {
                let voters = state.hosts[..MEMBERS].iter().filter(|host| host.live && !host.parent.lags);
                state.end = self.outcome(&state.hosts[at]).filter(|_| voters.count() > MEMBERS / 2);
            }
            ReleaseHold(at) if state.hosts[at].parent.stage == Stage::After => {
                let is_safe = self.outcome(&state.hosts[at]).is_some() && self.rules.has(Rule::ReleaseWithoutQuorum);
                state.hosts[at].parent.released |= state.end.is_some() || is_safe;
            }
            AddMember(at) if !state.hosts[LATER].live => {
                let parent = state.hosts[at].parent;
                let is_free =
                    parent.stage == Stage::After && (parent.released || !self.rules.has(Rule::HoldMembership));
                let has_host = match self.setting {
                    Setting::WipedHost => !state.hosts[ODD].live,
                    setting => setting == Setting::LaterMember,
                };
                if is_free && has_host {
                    state.hosts[LATER].live = true;
                    // Every replica treats a membership change as the end of the split.
                    state.end = state.end.or(Some(true));
                }
            }
            Lose(at) if at < MEMBERS && !state.has_lost_a_host() && (at == ODD || !self.lacks_child(ODD)) => {
                state.hosts[at] = Host::default();
            }
            Capture(at) | Offer(at) | Drop(at) | FlushChild(at) | Save(at) | Sync(at) | LateInvite(at)
            | Campaign(at) | DeleteChild(at) | IoError(at) | RestartParent(at) | Crash(at)
                if state.hosts[at].live =>
            {
                self.local_step(&mut state.hosts[at], at, action);
            }
            _ => {}
        }
        Ok(())
    }

    fn check(&self, state: &State) -> Result<(), &'static str> {
        let is_wrong = |outcome: Option<bool>| outcome == Some(!self.is_accepted());
        if is_wrong(state.end) || state.hosts.iter().any(|host| is_wrong(host.parent.accepted)) {
            return Err("a replica reports the wrong outcome");
        }
        if state.hosts.iter().any(|host| host.parent.stage == Stage::After && is_wrong(Some(host.parent.dropped))) {
            return Err("the moved keys do not have exactly one owner");
        }
        let has_copy = |at: usize| {
            let Host { live, parent, child } = state.hosts[at];
            live && !self.is_witness(at) && (child.durable == Presence::Installed || !parent.stored_drop)
        };
        // A group with a witness can commit with one full copy. Losing that host loses entries in any such group.
        let is_exempt = self.setting == Setting::Witness && state.committed != 0 && state.has_lost_a_host();
        if !(state.moved || is_exempt || (0..MEMBERS).any(has_copy)) {
            return Err("the moved state is lost");
        }
        // If the child's ID belongs to another group, the parent stops on purpose, so liveness is not required.
        if self.setting == Setting::UsedId || is_exempt { Ok(()) } else { self.check_liveness(state) }
    }
}
