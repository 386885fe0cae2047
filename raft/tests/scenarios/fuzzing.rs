//! The bodies of the fuzz targets. They live here rather than in `testing/fuzz/`, so that this crate's tests compile
//! them and replay the committed corpus.
//!
//! A violation is the correct response to contradictory messages. A panic is a bug.

use crate::anything::{Input, any_change, any_message, any_run};
use crate::cluster::*;
use crate::random::{self, Dice, Invariants};
use longboat_raft::*;

impl Dice for Input<'_> {
    fn roll(&mut self, sides: u64) -> u64 {
        Input::roll(self, sides)
    }
}

/// A group of `members` voters. Replica `witness`, if it exists, is a witness.
fn group(members: u64, witness: u64, flags: u8) -> Cluster {
    let ids: Vec<u64> = (1..=members).collect();
    let mut membership = voters(&ids);
    membership.witnesses = ids.iter().filter(|n| **n == witness).map(|n| id(*n)).collect();
    let mut c = Cluster::new(&[]);
    for n in ids {
        let mut config = config(n);
        tune(&mut config, flags);
        // Set the flag as the engine does, because a removed witness appears in no membership.
        config.witness = n == witness;
        c.add(config, Disk { membership: membership.clone(), ..Disk::default() });
    }
    c
}

/// Makes one arbitrary call on node `n`'s core.
fn act(b: &mut Input<'_>, c: &mut Cluster, n: u64) -> Result<(), Violation> {
    let now = c.now;
    match b.roll(28) {
        0..8 => {
            let message = any_message(b, &c.nodes[&n].core);
            return c.core(n).step(now, message);
        }
        8 | 9 => {
            c.now = now.plus_nanos(u64::from(b.byte()) * MS);
            let now = c.now;
            c.core(n).advance(now);
        }
        10 => drop(c.propose(n, &["p", "q"])),
        11 => drop(c.change(n, any_change(b))),
        12 => {
            let context = b.near(1);
            c.core(n).read_index(now, context);
        }
        13 => c.core(n).campaign(now),
        14 => c.core(n).forget_leader(),
        15 => _ = c.core(n).transfer_leader(now, id(b.roll(5))),
        16 => c.core(n).report_unreachable(id(b.roll(5))),
        17 => {
            // The engine never sends a snapshot beyond the applied index.
            let at = b.near(c.core(n).last().index.0).min(c.core(n).applied_index().0);
            c.core(n).snapshot_sending(id(b.roll(5)), pos(1, at));
        }
        18 => c.core(n).snapshot_finished(id(b.roll(5)), b.flag()),
        19 if b.flag() => c.serve_fetches(n),
        19 => {
            let (ticket, term, first) = (b.near(1), b.near(1), 1 + b.roll(8));
            let runs = if b.flag() { Err(FetchError::Gone) } else { Ok(vec![any_run(b, term, first)]) };
            c.core(n).fetched(ticket, runs);
        }
        20 => drop(c.complete(n)),
        21 => c.compact(n),
        22 => c.core(n).trim(),
        23 => c.core(n).set_overloaded(now, b.flag()),
        24 => c.core(n).suspect_leader(now),
        25 => {
            let other = id(b.roll(5));
            c.core(n).set_suspected(now, other, b.flag());
        }
        26 => c.core(n).replica_gone(now, id(b.roll(5))),
        _ => c.end_round(n),
    }
    Ok(())
}

fn tune(config: &mut CoreConfig, flags: u8) {
    config.pre_vote = flags & 1 != 0;
    config.check_quorum = flags & 2 != 0;
    config.step_down_on_removal = flags & 4 != 0;
    config.commit_by_append = flags & 8 != 0;
    config.log_cache_bytes_max = if flags & 16 != 0 { 0 } else { 1 << 20 };
    config.handout_bytes_max = if flags & 32 != 0 { 1 } else { usize::MAX };
    config.inflight_appends_max = if flags & 64 != 0 { 2 } else { 256 };
    config.append_bytes_max = 300;
    config.see_off_removed = flags & 4 != 0;
    config.quiesce_after_nanos = if flags & 2 != 0 { 3 * HEARTBEAT } else { 0 };
}

/// Feeds arbitrary messages and requests to one Raft core.
pub fn one_core(data: &[u8]) {
    let mut b = Input(data);
    let (flags, members, witness) = (b.byte(), b.pick(&[1, 2, 3, 3, 5]), b.pick(&[0, 0, 1, 2]));
    let mut c = group(members, witness, flags);
    c.node(1).slow_disk = flags & 128 != 0;
    while !b.0.is_empty() {
        let before = c.core(1).hard_state();
        if act(&mut b, &mut c, 1).is_err() {
            return;
        }
        if b.flag() {
            c.end_round(1);
        }
        let core = c.core(1);
        let after = core.hard_state();
        assert!(after.term >= before.term && after.commit >= before.commit, "{before:?} became {after:?}");
        assert!(after.term > before.term || before.vote.is_zero() || after.vote == before.vote, "voted twice");
        assert!(core.handed() <= core.commit() && core.commit() <= core.last().index);
        assert!(core.deadline() > Time::ZERO);
    }
}

/// A group of three with joins, network faults, slow disks and restarts. No message is forged, so Raft's safety
/// properties must hold.
pub fn whole_group(data: &[u8]) {
    let mut b = Input(data);
    let flags = b.byte();
    let mut c = group(3, 0, flags | 4);
    c.auto_snapshots = flags & 128 == 0;
    let (mut next_id, mut invariants) = (100, Invariants::default());
    for _ in 0..2000 {
        if b.0.is_empty() {
            break;
        }
        random::step(&mut c, &mut b, &mut next_id, true);
        invariants.check(&mut c);
    }
}

/// A group of three whose members also receive forged messages.
pub fn group_with_a_liar(data: &[u8]) {
    let mut b = Input(data);
    let flags = b.byte();
    let mut c = group(3, b.pick(&[0, 0, 2, 3]), flags);
    c.auto_snapshots = true;
    let mut next_id = 100;
    for _ in 0..1000 {
        if b.0.is_empty() {
            return;
        }
        if b.roll(6) != 0 {
            random::step(&mut c, &mut b, &mut next_id, true);
            continue;
        }
        let n = 1 + b.roll(3);
        if c.node(n).violation.is_none()
            && let Err(violation) = act(&mut b, &mut c, n)
        {
            c.node(n).violation = Some(violation);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Replays the fuzz corpus and some random inputs.
    #[test]
    #[expect(clippy::disallowed_methods, reason = "a test may read files; the core does not")]
    fn fuzz_corpus_and_random_inputs_do_not_panic() {
        type Target = fn(&[u8]);
        let targets: [(&str, Target); 4] = [
            ("one_core", one_core),
            ("whole_group", whole_group),
            ("group_with_a_liar", group_with_a_liar),
            ("runs", crate::decoding::runs),
        ];
        let corpus = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../testing/fuzz/corpus");
        for (name, target) in targets {
            let mut files: Vec<_> =
                std::fs::read_dir(corpus.join(name)).into_iter().flatten().map(|f| f.unwrap().path()).collect();
            files.sort();
            for file in files {
                eprintln!("{}", file.display());
                target(&std::fs::read(file).unwrap());
            }
            let mut dice = Rng::new(0x1234_5678_9abc_def1);
            for round in 0..400 {
                eprintln!("{name}, random input {round}");
                let bytes: Vec<u8> = (0..50 + dice.roll(600)).map(|_| dice.roll(256) as u8).collect();
                target(&bytes);
            }
        }
    }
}
