//! The search of the state space. It alternates between cheapest-first exploration and random walks, each of which gets
//! half of the state budget. A walk begins at an initial state or at the frontier of the exploration.
//!
//! Normal actions are cheap and faults are expensive, so the search covers long fault-free histories as well as shorter
//! faulty ones. Counting actions alone would stop at short histories full of faults.
//!
//! Invariant: the search is determined by the configuration and its limits.

use super::act::{Action, Model, Next};
use super::configs::Config;
use super::hash::ByHash;
use super::state::{Budget, State};
use super::trace;
use longboat_raft::Rng;
use std::collections::VecDeque;
use std::time::Instant;

/// The maximum length of a random walk.
const WALK_MAX: u32 = 120;
/// The seed of the random walks.
const SEED: u64 = 1;

/// The limits of a search.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The number of distinct states to visit.
    pub states: usize,
}

/// An invariant violation.
#[derive(Clone, Debug)]
pub struct Found {
    /// A description of the violation.
    pub what: String,
    /// The number of states visited before it was found.
    pub states: usize,
    /// The minimized sequence of actions that leads to it, formatted as lines.
    pub trace: Vec<String>,
}

/// The result of a search.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// Distinct states visited.
    pub states: usize,
    /// Transitions taken, including those to known states.
    pub transitions: u64,
    /// The longest path from an initial state.
    pub depth: u32,
    /// All histories of at most this cost were explored.
    pub cost_complete: u32,
    /// States with at least three terms, three proposals and two crashes.
    pub states_far: usize,
    /// Distinct states of single replicas.
    pub replica_states: usize,
    /// Distinct packets.
    pub packets: usize,
    /// The number of times that the core was run.
    pub runs: usize,
    /// The violation, if one was found.
    pub found: Option<Found>,
    /// Time taken, in seconds.
    pub seconds: f64,
}

impl Outcome {
    /// One line of JSON.
    pub fn json(&self, config: &str) -> String {
        serde_json::json!({
            "config": config,
            "states": self.states,
            "transitions": self.transitions,
            "depth": self.depth,
            "cost_complete": self.cost_complete,
            "states_with_3_terms_3_proposals_2_crashes": self.states_far,
            "replica_states": self.replica_states,
            "packets": self.packets,
            "core_runs": self.runs,
            "violations": u32::from(self.found.is_some()),
            "violation": self.found.as_ref().map(|f| f.what.clone()),
            "seconds": (self.seconds * 1000.0).round() / 1000.0,
            "states_per_second": (self.states as f64 / self.seconds.max(1e-9)).round(),
        })
        .to_string()
    }
}

/// An upper bound on the cost of any history that fits in memory.
const COST_MAX: usize = 200;

/// The states reached but not yet expanded, bucketed by cost.
type Frontier = Vec<VecDeque<(u32, State)>>;

/// The number of states that the cheapest-first search and the random walks each visit per turn.
const TURN: usize = 5_000;

/// The predecessor of an initial state.
const START: u32 = u32::MAX;

struct Search {
    model: Model,
    starts: Vec<State>,
    seen: ByHash<[u64; 2], u32>,
    /// The predecessor of each state, and the action from it.
    predecessors: Vec<(u32, Option<Action>)>,
    depths: Vec<u8>,
    costs: Vec<u8>,
    outcome: Outcome,
}

/// Explores a configuration's states.
pub fn explore(config: &Config, limits: Limits) -> Outcome {
    let begun = Instant::now();
    let mut search = Search {
        model: Model::new(config.clone()),
        starts: Vec::new(),
        seen: ByHash::default(),
        predecessors: Vec::new(),
        depths: Vec::new(),
        costs: Vec::new(),
        outcome: Outcome::default(),
    };
    search.run(limits);
    let mut outcome = search.outcome;
    outcome.states = search.predecessors.len();
    (outcome.replica_states, outcome.packets, outcome.runs) = search.model.known();
    outcome.seconds = begun.elapsed().as_secs_f64();
    outcome
}

impl Search {
    fn run(&mut self, limits: Limits) {
        let mut frontier: Frontier = vec![VecDeque::new(); COST_MAX];
        match trace::starts(&mut self.model) {
            Ok(starts) => self.starts = starts,
            Err((what, trace)) => {
                self.outcome.found = Some(Found { what, states: 0, trace });
                return;
            }
        }
        for start in self.starts.clone() {
            let at = self.visit(&start, START, None).expect("starts differ");
            frontier[0].push_back((at, start));
        }
        let mut rng = Rng::new(SEED);
        while self.predecessors.len() < limits.states && self.outcome.found.is_none() {
            let known = self.predecessors.len();
            self.expand(&mut frontier, limits.states.min(known + TURN));
            if self.outcome.found.is_none() {
                self.walk(&mut rng, &frontier, limits.states.min(known + 2 * TURN));
            }
            if self.predecessors.len() == known {
                // The state space is exhausted.
                return;
            }
        }
    }

    /// Records a state and returns its number: `Ok` if it is new, `Err` if it is known.
    fn visit(&mut self, state: &State, from: u32, by: Option<Action>) -> Result<u32, u32> {
        let number = self.predecessors.len() as u32;
        match self.seen.entry(state.hash()) {
            std::collections::hash_map::Entry::Occupied(known) => return Err(*known.get()),
            std::collections::hash_map::Entry::Vacant(slot) => slot.insert(number),
        };
        self.predecessors.push((from, by));
        let depth = if from == START { 0 } else { self.depths[from as usize].saturating_add(1) };
        self.depths.push(depth);
        self.costs.push(u8::MAX);
        self.outcome.depth = self.outcome.depth.max(u32::from(depth));
        let third = state.leaders.len() > 2 && state.nodes.iter().any(|n| self.model.nodes.at(*n).core.term().0 >= 3);
        let far = third && state.spent(Budget::Proposals) >= 3 && state.spent(Budget::Crashes) >= 2;
        self.outcome.states_far += usize::from(far);
        Ok(number)
    }

    /// Expands the cheapest states first, until `states` states are known.
    fn expand(&mut self, frontier: &mut Frontier, states: usize) {
        let mut actions = Vec::new();
        for cost in self.outcome.cost_complete as usize..COST_MAX {
            while let Some((at, state)) = frontier[cost].pop_front() {
                // The state was already expanded through a cheaper path.
                if usize::from(self.costs[at as usize]) < cost {
                    continue;
                }
                if self.predecessors.len() >= states {
                    frontier[cost].push_front((at, state));
                    return;
                }
                self.costs[at as usize] = cost as u8;
                self.model.actions(&state, &mut actions);
                for &action in &actions {
                    match self.model.next(&state, action) {
                        Next::State(next) => self.reach(frontier, at, cost + cost_of(&action), *next, action),
                        Next::Nothing => {}
                        Next::Wrong(what) => return self.found(what, at, action),
                    }
                }
            }
            self.outcome.cost_complete = cost as u32;
        }
    }

    /// Records a transition to `state` with a total path cost of `cost`.
    fn reach(&mut self, frontier: &mut Frontier, from: u32, cost: usize, state: State, action: Action) {
        self.outcome.transitions += 1;
        let number = match self.visit(&state, from, Some(action)) {
            Ok(number) => number,
            Err(known) if usize::from(self.costs[known as usize]) > cost => {
                self.predecessors[known as usize] = (from, Some(action));
                known
            }
            Err(_) => return,
        };
        self.costs[number as usize] = cost as u8;
        if cost < COST_MAX {
            frontier[cost].push_back((number, state));
        }
    }

    /// Takes random walks until `states` states are known.
    fn walk(&mut self, rng: &mut Rng, frontier: &Frontier, states: usize) {
        let mut actions = Vec::new();
        let mut fruitless_walks = 0;
        while self.predecessors.len() < states && fruitless_walks < 1000 {
            let known = self.predecessors.len();
            let (mut at, mut state) = if rng.chance(500) {
                pick(rng, frontier).unwrap_or_else(|| (0, self.starts[0].clone()))
            } else {
                let start = rng.below(self.starts.len() as u64) as usize;
                (start as u32, self.starts[start].clone())
            };
            for _ in 0..WALK_MAX {
                self.model.actions(&state, &mut actions);
                let Some((next, action)) = self.step(rng, at, &state, &mut actions) else { break };
                at = self.visit(&next, at, Some(action)).unwrap_or_else(|number| number);
                state = next;
            }
            if self.outcome.found.is_some() {
                return;
            }
            fruitless_walks = if self.predecessors.len() > known { 0 } else { fruitless_walks + 1 };
        }
    }

    /// Takes a weighted random action that changes the state.
    fn step(&mut self, rng: &mut Rng, at: u32, state: &State, actions: &mut Vec<Action>) -> Option<(State, Action)> {
        loop {
            let total: u64 = actions.iter().map(weight).sum();
            if total == 0 {
                return None;
            }
            let mut left = rng.below(total);
            let pick = actions.iter().position(|a| {
                let weight = weight(a);
                let here = left < weight;
                left = left.saturating_sub(weight);
                here
            });
            let action = actions.swap_remove(pick.expect("the weights add up to the total"));
            match self.model.next(state, action) {
                Next::State(next) => {
                    self.outcome.transitions += 1;
                    return Some((*next, action));
                }
                Next::Nothing => {}
                Next::Wrong(what) => {
                    self.found(what, at, action);
                    return None;
                }
            }
        }
    }

    fn found(&mut self, what: String, at: u32, action: Action) {
        let mut path = vec![action];
        let mut at = at;
        while let (from, Some(action)) = self.predecessors[at as usize] {
            path.push(action);
            at = from;
        }
        path.reverse();
        let start = self.starts[at as usize].clone();
        let states = self.predecessors.len();
        let (what, trace) = trace::shorten(&mut self.model, &start, path, what);
        self.outcome.found = Some(Found { what, states, trace });
    }
}

/// Picks a random frontier state.
fn pick(rng: &mut Rng, frontier: &Frontier) -> Option<(u32, State)> {
    let total: usize = frontier.iter().map(VecDeque::len).sum();
    let mut left = rng.below(total.max(1) as u64) as usize;
    let bucket = frontier.iter().find(|bucket| {
        let here = left < bucket.len();
        left -= if here { 0 } else { bucket.len() };
        here
    })?;
    bucket.get(left).cloned()
}

/// What an action adds to the cost of a history.
fn cost_of(action: &Action) -> usize {
    let stalls = |stall: &bool| if *stall { 3 } else { 0 };
    match action {
        Action::Deliver { stall, .. } | Action::Propose { stall, .. } | Action::Change { stall, .. } => {
            1 + stalls(stall)
        }
        Action::Timeout { stall, .. } => 2 + stalls(stall),
        Action::Finish { .. } | Action::Tell { .. } | Action::Write { .. } | Action::Fetch { .. } => 1,
        Action::Read { .. } | Action::Transfer { .. } | Action::Close { .. } => 1,
        Action::Heartbeat { .. } | Action::Compact { .. } | Action::Lapse { .. } => 2,
        Action::Suspect { .. } | Action::Doubt { .. } | Action::Elapse | Action::Tick { .. } => 2,
        Action::Crash { .. } | Action::Lose { .. } | Action::Delay { .. } | Action::Copy { .. } => 3,
    }
}

/// The weight of an action in a random walk. Faults are rare, so that their budgets are not spent before the group has
/// state to lose.
fn weight(action: &Action) -> u64 {
    match action {
        Action::Deliver { stall: false, .. } => 60,
        Action::Finish { .. } | Action::Tell { .. } | Action::Write { .. } | Action::Fetch { .. } => 30,
        Action::Propose { stall: false, .. } | Action::Change { stall: false, .. } => 20,
        Action::Read { .. } | Action::Close { .. } => 20,
        Action::Timeout { stall: false, .. } | Action::Heartbeat { .. } => 10,
        Action::Compact { .. } | Action::Transfer { .. } | Action::Lapse { .. } => 10,
        Action::Suspect { .. } | Action::Doubt { .. } | Action::Elapse | Action::Tick { .. } => 4,
        Action::Deliver { .. } | Action::Timeout { .. } | Action::Propose { .. } | Action::Change { .. } => 4,
        Action::Crash { .. } | Action::Lose { .. } | Action::Copy { .. } | Action::Delay { .. } => 4,
    }
}
