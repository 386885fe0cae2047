//! Initial states, and the replay, minimisation and display of action histories.

use super::act::{Action, Model, Next};
use super::check::show;
use super::state::{BUDGETS, Packet, State};

/// The maximum number of actions for the initial election.
const ELECTION_ACTIONS_MAX: usize = 200;

/// The initial states of the search. An error is a violation on the way to an initial state, with its trace.
pub(crate) fn starts(model: &mut Model) -> Result<Vec<State>, (String, Vec<String>)> {
    let first = model.first();
    let mut starts = vec![first.clone()];
    if model.config.led {
        let mut path = vec![];
        let led =
            elect_first(model, first.clone(), &mut path).map_err(|what| (what, format_path(model, &first, &path)))?;
        starts.push(led);
    }
    Ok(starts)
}

/// Elects replica 1 and delivers all resulting messages, without spending any budget.
fn elect_first(model: &mut Model, mut state: State, path: &mut Vec<Action>) -> Result<State, String> {
    let mut action = Action::Timeout { node: 0, stall: false };
    let budgets = std::mem::replace(&mut model.config.budgets, [0; BUDGETS]);
    for _ in 0..ELECTION_ACTIONS_MAX {
        path.push(action);
        match model.next(&state, action) {
            Next::State(next) => state = *next,
            Next::Nothing => {}
            Next::Wrong(what) => {
                model.config.budgets = budgets;
                return Err(what);
            }
        }
        let mut actions = Vec::new();
        model.actions(&state, &mut actions);
        let Some(deliver) = actions.into_iter().find(|a| matches!(a, Action::Deliver { .. })) else { break };
        action = deliver;
    }
    model.config.budgets = budgets;
    state.spent = [0; BUDGETS];
    Ok(state)
}

/// Replays a path from `start`. Returns a violation only if every action is enabled and the last one causes it.
fn replay(model: &mut Model, start: &State, path: &[Action]) -> Option<String> {
    let mut state = start.clone();
    let mut actions = Vec::new();
    for (at, action) in path.iter().enumerate() {
        model.actions(&state, &mut actions);
        if !actions.contains(action) {
            return None;
        }
        match model.next(&state, *action) {
            Next::State(next) => state = *next,
            Next::Nothing => return None,
            Next::Wrong(what) => return (at + 1 == path.len()).then_some(what),
        }
    }
    None
}

/// Removes the actions that are not needed to reach a violation. Returns the violation and the formatted path.
///
/// Removing runs of adjacent actions cannot shorten a path from a breadth-first search, but it makes a random walk
/// short enough to read.
pub(crate) fn shorten(
    model: &mut Model,
    start: &State,
    mut path: Vec<Action>,
    mut what: String,
) -> (String, Vec<String>) {
    loop {
        let before = path.len();
        for width in [8, 4, 2, 1] {
            let mut at = path.len();
            while at > 0 {
                at -= 1;
                if at + width >= path.len() {
                    continue;
                }
                let mut shorter = path.clone();
                shorter.drain(at..at + width);
                if let Some(other) = replay(model, start, &shorter) {
                    (path, what) = (shorter, other);
                }
            }
        }
        if path.len() == before {
            break;
        }
    }
    let lines = format_path(model, start, &path);
    (what, lines)
}

/// Formats a path as readable lines.
fn format_path(model: &mut Model, start: &State, path: &[Action]) -> Vec<String> {
    let mut state = start.clone();
    let mut lines = vec![format!("start: {}", group(model, &state))];
    for (at, action) in path.iter().enumerate() {
        lines.push(format!("{:>3}. {}", at + 1, name(model, *action)));
        match model.next(&state, *action) {
            Next::State(next) => {
                lines.extend(changes(model, &state, &next));
                state = *next;
            }
            Next::Nothing => {}
            Next::Wrong(what) => lines.push(format!("     BROKEN: {what}")),
        }
    }
    lines
}

fn name(model: &Model, action: Action) -> String {
    use Action as A;
    let packet = |id: u32| match &model.packets.at(id).packet {
        Packet::Raft(m) | Packet::Snapshot(m, _) => {
            format!("{} -> {} in term {}: {:?}", m.from, m.to, m.term, m.body)
        }
        Packet::ReadCheck { from, to, number } => format!("{from}>{to} read check {number}"),
        Packet::ReadReply { from, to, number, follows } => {
            format!("{from}>{to} read reply {number}: follows in {follows:?}")
        }
        Packet::Report { to, of, ok } => format!("{to} is told: snapshot to {of} arrived: {ok}"),
    };
    let stalls = |stall: bool| if stall { " (and its disk stalls)" } else { "" };
    let id = |node: u8| node + 1;
    match action {
        A::Deliver { packet: p, stall } => format!("arrives {}{}", packet(p), stalls(stall)),
        A::Lose { packet: p } => format!("LOST {}", packet(p)),
        A::Copy { packet: p } => format!("COPIED {}", packet(p)),
        A::Delay { packet: p } => format!("DELAYED {}", packet(p)),
        A::Timeout { node, stall } => format!("election timeout at {}{}", id(node), stalls(stall)),
        A::Heartbeat { node } => format!("heartbeats of {}", id(node)),
        A::Lapse { node } => format!("{} received nothing for a long time", id(node)),
        A::Suspect { node } => format!("{} is woken, or told that its leader's host is suspected", id(node)),
        A::Doubt { node, of, still } => {
            format!("{} is told that the host of {} is suspected: {still}", id(node), id(of))
        }
        A::Propose { node, stall } => format!("a command is proposed at {}{}", id(node), stalls(stall)),
        A::Change { node, which, stall } => {
            format!("proposed at {}{}: {:?}", id(node), stalls(stall), model.config.changes[usize::from(which)])
        }
        A::Read { node } => format!("a read index is asked for at {}", id(node)),
        A::Elapse | A::Tick { .. } => "the duration of a lease passes".to_owned(),
        A::Close { node } => format!("{} asks its leader to close what it has forwarded", id(node)),
        A::Transfer { node, to } => format!("{} is to hand leadership to {}", id(node), id(to)),
        A::Compact { node } => format!("{} takes a snapshot and compacts its log", id(node)),
        A::Fetch { node } => format!("{} finishes reading entries from disk", id(node)),
        A::Finish { node } => format!("the disk of {} finishes a batch", id(node)),
        A::Write { node } => format!("the disk of {} finishes a batch, and its core does not know yet", id(node)),
        A::Tell { node } => format!("the core of {} learns of a finished batch", id(node)),
        A::Crash { node, kept } => format!("CRASH of {}, which finds {kept} unfinished batches on its disk", id(node)),
    }
}

/// Formats the replicas whose state changed.
fn changes(model: &Model, before: &State, now: &State) -> Vec<String> {
    let changed = (0..now.nodes.len() as u8).filter(|at| before.nodes[usize::from(*at)] != now.nodes[usize::from(*at)]);
    changed.map(|at| format!("     {}", replica(model, now, at))).collect()
}

fn group(model: &Model, state: &State) -> String {
    let replicas: Vec<String> = (0..state.nodes.len() as u8).map(|at| replica(model, state, at)).collect();
    replicas.join("; ")
}

fn replica(model: &Model, state: &State, at: u8) -> String {
    let node = model.node(state, at);
    let core = &node.core;
    let voters: Vec<u64> = core.membership().voters.iter().map(|v| v.0).collect();
    let outgoing: Vec<u64> = core.membership().outgoing.iter().map(|v| v.0).collect();
    let joint = if outgoing.is_empty() { String::new() } else { format!(" and {outgoing:?}") };
    let waits = if node.flying.is_empty() { String::new() } else { format!(", {} batches wait", node.flying.len()) };
    format!(
        "{}: {:?} of term {}, vote {}, log {} from {}, commit {}, durable {}, voters {voters:?}{joint}{waits}",
        at + 1,
        core.role(),
        core.term(),
        core.vote(),
        show(&node.history),
        core.start().index,
        core.commit(),
        core.durable()
    )
}
