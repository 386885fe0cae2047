//! etcd's data-driven raft scripts, run against the core.
//!
//! The scripts are not part of this repository. Copy them from <https://github.com/etcd-io/raft> (Apache-2.0):
//!
//! | from | to |
//! | --- | --- |
//! | `testdata/*.txt` | `DIR/interaction/` |
//! | `quorum/testdata/*.txt` | `DIR/quorum/` |
//! | `confchange/testdata/*.txt` | `DIR/confchange/` |
//!
//! `DIR` is `LONGBOAT_CONFORMANCE_DIR`, or by default `shared/conformance/etcd-raft` next to the repository. If neither
//! exists, the tests that need the scripts are reported as ignored. A script fails if it uses an operation or option
//! that the harness does not know. The harness itself is always checked, with a script of our own.
#![allow(clippy::unwrap_used, unreachable_pub)]

mod compare;
mod datadriven;
mod env;
mod expect;
mod node;
mod pure;

use libtest_mimic::{Arguments, Completion, Trial};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// The accepted differences from etcd's behaviour. None affects hard state, log entries or what is committed.
pub const ACCEPTED_DIFFERENCES: &[&str] = &[
    "RequestVote waits for a durable term and vote, while etcd sends it at once: the harness follows etcd",
    "a commit-only update is not acknowledged, while etcd repeats its last acknowledgement",
    "the numbers of heartbeats, appends and duplicate rejections, and append boundaries, are not compared",
    "the harness sends commit-only updates as empty appends, as etcd does; production may use Commit messages",
    "check-quorum steps down one interval earlier than in etcd, so that interval's heartbeats are missing",
];

/// Scripts that are expected to fail, with the reason. The test fails if one of them passes.
const NOT_REQUIRED_YET: &[(&str, &str)] =
    &[("interaction/forget_leader_read_only_lease_based.txt", "lease reads are not specified yet")];

type Outcome = Result<(), String>;

const SCRIPTS_MISSING: &str = "etcd's scripts were not found: copy testdata/, quorum/testdata/ and \
    confchange/testdata/ from https://github.com/etcd-io/raft to DIR/interaction, DIR/quorum and DIR/confchange, \
    and set LONGBOAT_CONFORMANCE_DIR=DIR";

fn main() -> ExitCode {
    let default = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../shared/conformance/etcd-raft");
    let (scripts, selection) = match std::env::var_os("LONGBOAT_CONFORMANCE_DIR") {
        Some(dir) => (Ok(dir.into()), Err("runs only on the default directory, without LONGBOAT_CONFORMANCE_DIR")),
        None if default.is_dir() => (Ok(default.clone()), Ok(default)),
        None => (Err(SCRIPTS_MISSING), Err("etcd's scripts were not found")),
    };
    let trials = vec![
        script_trial("etcd_scripts_pass", scripts, etcd_scripts_pass),
        script_trial("etcd_scripts_pass_with_commit_messages", selection, etcd_scripts_pass_with_commit_messages),
        trial("harness_accepts_a_correct_script", harness_accepts_a_correct_script),
        trial("harness_rejects_incorrect_scripts", harness_rejects_incorrect_scripts),
        trial("the_list_of_accepted_differences_is_short", the_list_of_accepted_differences_is_short),
    ];
    libtest_mimic::run(&Arguments::from_args(), trials).exit_code()
}

fn trial(name: &str, test: impl FnOnce() + Send + 'static) -> Trial {
    Trial::test(name, || {
        test();
        Ok(())
    })
}

/// A test that runs on the scripts in `dir`, or is ignored for the given reason.
fn script_trial(name: &str, dir: Result<PathBuf, &'static str>, test: fn(&Path)) -> Trial {
    match dir {
        Ok(dir) => trial(name, move || test(&dir)),
        Err(reason) => Trial::ignorable_test(name, move || Ok(Completion::ignored_with(reason))),
    }
}

fn run_script(family: &str, text: &str) -> Outcome {
    run_script_with(family, text, true)
}

fn run_script_with(family: &str, text: &str, commit_by_append: bool) -> Outcome {
    let cases = datadriven::parse(text)?;
    match family {
        "interaction" => env::run(&cases, commit_by_append),
        "quorum" => pure::quorum(&cases),
        "confchange" => pure::confchange(&cases),
        other => Err(format!("no such family of scripts: {other}")),
    }
}

fn scripts_of(dir: &Path, family: &str) -> Vec<(String, String)> {
    let mut paths: Vec<PathBuf> = match std::fs::read_dir(dir.join(family)) {
        Ok(entries) => entries.map(|e| e.unwrap().path()).filter(|p| p.is_file()).collect(),
        Err(_) => Vec::new(),
    };
    paths.sort();
    let name = |p: &Path| format!("{family}/{}", p.file_name().unwrap().to_string_lossy());
    paths.iter().map(|p| (name(p), std::fs::read_to_string(p).unwrap())).collect()
}

fn etcd_scripts_pass(dir: &Path) {
    assert!(dir.is_dir(), "LONGBOAT_CONFORMANCE_DIR={} is not a directory", dir.display());
    let (mut passed, mut waiting, mut wrong) = (0, 0, Vec::new());
    for family in ["interaction", "quorum", "confchange"] {
        for (name, text) in scripts_of(dir, family) {
            // A panic fails only its own script.
            let outcome = std::panic::catch_unwind(|| run_script(family, &text))
                .unwrap_or_else(|_| Err("panicked; the reason is above".to_owned()));
            let waits_for = NOT_REQUIRED_YET.iter().find(|(n, _)| *n == name).map(|(_, why)| *why);
            match (outcome, waits_for) {
                (Ok(()), None) => passed += 1,
                (Ok(()), Some(_)) => wrong.push(format!("{name} passes: remove it from NOT_REQUIRED_YET")),
                (Err(_), Some(why)) => {
                    waiting += 1;
                    eprintln!("not required yet: {name}: {why}");
                }
                (Err(error), None) => wrong.push(format!("{name}: {error}")),
            }
        }
    }
    eprintln!("conformance: {passed} scripts passed, {waiting} not required yet, {} wrong", wrong.len());
    assert!(wrong.is_empty(), "\n{}\n", wrong.join("\n\n"));
    assert!(passed > 0, "no scripts in {}", dir.display());
}

/// Our own script in etcd's format: three nodes elect a leader and replicate an entry.
const OWN: &str = include_str!("own_script.txt");

fn harness_accepts_a_correct_script() {
    run_script("interaction", OWN).unwrap();
    run_script_with("interaction", OWN, false).unwrap();
}

fn harness_rejects_incorrect_scripts() {
    for (from, to) in [
        ("1/4 EntryNormal \"x\"", "1/4 EntryNormal \"y\""),
        ("Vote:1 Commit:2", "Vote:2 Commit:2"),
        ("1->2 MsgVote Term:1 Log:1/2", "1->2 MsgVote Term:1 Log:1/1"),
        ("2->1 MsgAppResp Term:1 Log:0/4", "2->1 MsgAppResp Term:1 Log:0/5"),
        ("Commit:4 Entries", "Commit:3 Entries"),
        ("2: StateFollower", "2: StateLeader"),
        ("match=4", "match=5"),
        ("propose 1 x", "interpose 1 x"),
        ("index=2", "index=2 colour=blue"),
    ] {
        assert!(OWN.contains(from), "{from}");
        let outcome = run_script("interaction", &OWN.replace(from, to));
        assert!(outcome.is_err(), "{to:?} in place of {from:?} went unnoticed");
    }
}

/// The default selection also passes when the commit index is sent in `Commit` messages. Other scripts may depend on
/// etcd's empty appends.
fn etcd_scripts_pass_with_commit_messages(dir: &Path) {
    for (name, text) in scripts_of(dir, "interaction") {
        let outcome = run_script_with("interaction", &text, false);
        let waits = NOT_REQUIRED_YET.iter().any(|(n, _)| *n == name);
        assert!(outcome.is_ok() || waits, "{name}: {outcome:?}");
    }
}

fn the_list_of_accepted_differences_is_short() {
    assert!(ACCEPTED_DIFFERENCES.len() < 15);
}
