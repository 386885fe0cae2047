//! Breadth-first search of a finite model, so that a counterexample is a shortest one.

use std::collections::HashMap;
use std::fmt::{self, Debug};
use std::hash::{BuildHasherDefault, Hash, Hasher};
use std::rc::Rc;

/// A transition system with invariants.
pub(super) trait Model {
    type State: Copy + Eq + Hash;
    type Action: Copy + Debug;

    fn initial(&self) -> Self::State;

    /// Every action, enabled or not.
    fn actions(&self) -> &[Self::Action];

    /// Rules out actions that are disabled, only to save time.
    fn may_step(&self, _state: &Self::State, _action: Self::Action) -> bool {
        true
    }

    /// Changes the state by an action. A disabled action leaves it as it is. Returns any violation.
    fn step(&self, state: &mut Self::State, action: Self::Action) -> Result<(), &'static str>;

    /// Checks the invariants of a state.
    fn check(&self, state: &Self::State) -> Result<(), &'static str>;

    /// Whether the protocol has no work left.
    fn is_settled(&self, _state: &Self::State) -> bool {
        true
    }

    /// Whether the protocol takes this action by itself. Faults, new requests and delayed messages are not progress.
    fn is_progress(&self, _state: &Self::State, _action: Self::Action) -> bool {
        false
    }
}

/// The result of a search. Without a counterexample, it has visited every reachable state.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// Distinct states visited.
    pub states: usize,
    /// The number of actions on the shortest path to the last state visited.
    pub depth: usize,
    /// The first violation.
    pub counterexample: Option<Counterexample>,
}

/// A violation and how to reach it.
#[derive(Clone, Debug)]
pub struct Counterexample {
    /// The violated property.
    pub what: &'static str,
    /// The actions from the initial state.
    pub trace: Vec<String>,
}

impl fmt::Display for Counterexample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.what, self.trace.join(" "))
    }
}

/// The rules of a protocol that are in force.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rules<R> {
    pub(super) without: Option<R>,
}

impl<R: PartialEq> Rules<R> {
    pub(super) fn has(self, rule: R) -> bool {
        self.without != Some(rule)
    }
}

/// Checks every reachable state. Then checks that progress actions lead from each state to a settled state.
pub(super) fn exhaust<M: Model>(model: &M) -> Outcome {
    let initial = Rc::new(model.initial());
    // Each state with its predecessor's position and the action between them.
    let mut visited = vec![(Rc::clone(&initial), None)];
    let mut positions: HashMap<_, u32, BuildHasherDefault<WordHasher>> = HashMap::from_iter([(initial, 0)]);
    let (mut settled, mut progress) = (Vec::new(), Vec::new());
    while let Some(state) = visited.get(settled.len()).map(|(state, _)| **state) {
        let (at, is_settled) = (settled.len(), model.is_settled(&state));
        settled.push(is_settled);
        for &action in model.actions().iter().filter(|action| model.may_step(&state, **action)) {
            let mut next = state;
            let stepped = model.step(&mut next, action);
            if stepped.is_ok() && next == state {
                continue;
            }
            let end = u32::try_from(visited.len()).expect("memory ends before 2^32 states");
            let to = positions.get(&next).copied().unwrap_or(end);
            if !is_settled && model.is_progress(&state, action) {
                progress.push((to, at as u32));
            }
            if stepped.is_ok() && to != end {
                continue;
            }
            let shared = Rc::new(next);
            positions.insert(Rc::clone(&shared), end);
            visited.push((shared, Some((at, action))));
            if let Err(what) = stepped.and_then(|()| model.check(&next)) {
                return outcome(&visited, Some((visited.len() - 1, what)));
            }
        }
    }
    outcome(&visited, first_stuck(settled, progress).map(|at| (at, "the protocol cannot settle")))
}

/// The first state from which no path of `(to, from)` edges leads to a settled one.
fn first_stuck(mut can_settle: Vec<bool>, mut edges: Vec<(u32, u32)>) -> Option<usize> {
    edges.sort_unstable();
    let mut pending = Vec::from_iter((0..).zip(&can_settle).filter_map(|(at, is_settled)| is_settled.then_some(at)));
    while let Some(at) = pending.pop() {
        let first = edges.partition_point(|(to, _)| *to < at);
        for &(_, from) in edges[first..].iter().take_while(|(to, _)| *to == at) {
            if !std::mem::replace(&mut can_settle[from as usize], true) {
                pending.push(from);
            }
        }
    }
    can_settle.iter().position(|can| !can)
}

fn outcome<S, A: Copy + Debug>(
    visited: &[(S, Option<(usize, A)>)],
    violation: Option<(usize, &'static str)>,
) -> Outcome {
    let path_to = |at: usize| {
        let edges = std::iter::successors(visited[at].1, |(from, _)| visited[*from].1);
        let mut path: Vec<String> = edges.map(|(_, action)| format!("{action:?}")).collect();
        path.reverse();
        path
    };
    let counterexample = violation.map(|(at, what)| Counterexample { what, trace: path_to(at) });
    Outcome { states: visited.len(), depth: path_to(visited.len() - 1).len(), counterexample }
}

/// A multiplicative hash. States consist of many one-byte fields, on which the default hasher dominates the search.
#[derive(Default)]
struct WordHasher(u64);

impl Hasher for WordHasher {
    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u64(u64::from(*byte)));
    }

    fn write_u64(&mut self, word: u64) {
        self.0 = (self.0.rotate_left(5) ^ word).wrapping_mul(0x517C_C1B7_2722_0A95);
    }

    fn write_usize(&mut self, word: usize) {
        self.write_u64(word as u64);
    }

    fn finish(&self) -> u64 {
        self.0.rotate_left(26)
    }
}
