//! Breadth-first search of a finite model, so that a counterexample is a shortest one.

use std::collections::HashSet;
use std::fmt::{self, Debug};
use std::hash::{BuildHasherDefault, Hash, Hasher};

/// A transition system with invariants.
pub(super) trait Model {
    type State: Copy + Eq + Hash;
    type Action: Copy + Debug;

    fn initial(&self) -> Self::State;

    /// Every action, enabled or not.
    fn actions(&self) -> &[Self::Action];

    /// Changes the state by an action. A disabled action leaves it as it is. Returns any violation.
    fn step(&self, state: &mut Self::State, action: Self::Action) -> Result<(), &'static str>;

    /// Checks the invariants of a state.
    fn check(&self, state: &Self::State) -> Result<(), &'static str>;
}

/// The result of a search. Without a counterexample, it has visited every reachable state.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// Distinct states visited.
    pub states: usize,
    /// Actions on the shortest path to the last of them.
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

pub(super) fn exhaust<M: Model>(model: &M) -> Outcome {
    // Each state with its predecessor's position and the action between them.
    let mut visited = vec![(model.initial(), None)];
    let mut seen: HashSet<M::State, BuildHasherDefault<WordHasher>> = HashSet::from_iter([model.initial()]);
    let mut at = 0;
    while let Some(&(state, _)) = visited.get(at) {
        for &action in model.actions() {
            let mut next = state;
            let stepped = model.step(&mut next, action);
            if stepped.is_ok() && (next == state || !seen.insert(next)) {
                continue;
            }
            visited.push((next, Some((at, action))));
            if let Err(what) = stepped.and_then(|()| model.check(&next)) {
                let trace = path_to_last(&visited);
                let depth = trace.len();
                return Outcome { states: visited.len(), depth, counterexample: Some(Counterexample { what, trace }) };
            }
        }
        at += 1;
    }
    Outcome { states: visited.len(), depth: path_to_last(&visited).len(), counterexample: None }
}

fn path_to_last<S, A: Copy + Debug>(visited: &[(S, Option<(usize, A)>)]) -> Vec<String> {
    let edges = std::iter::successors(visited[visited.len() - 1].1, |(from, _)| visited[*from].1);
    let mut path: Vec<String> = edges.map(|(_, action)| format!("{action:?}")).collect();
    path.reverse();
    path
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
