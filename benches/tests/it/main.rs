//! Tests of the benchmark binary and, since this crate is the top layer, of the repository's conventions.

mod clients;
mod founding;
mod front_end;
mod gray;
mod house;
mod interfaces;
mod links;
mod load;
mod processes;
mod range_store;
mod snapshot;
mod transactions;

use serde_json::Value;
use std::path::Path;
use std::process::{Command, Output};

/// Runs `longboat-bench` with the words of `arguments`, and its data in `dir`.
fn bench_in(dir: &Path, arguments: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_longboat-bench"));
    command.args(arguments.split(' ')).arg("--dir").arg(dir).output().expect("the program starts")
}

fn bench(arguments: &str) -> Output {
    bench_in(tempfile::tempdir().expect("a directory").path(), arguments)
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// The JSON report of a run that must succeed and leave `dir` empty.
fn report_in(dir: &Path, arguments: &str) -> Value {
    report_of(dir, &bench_in(dir, &format!("{arguments} --json")))
}

fn report_of(dir: &Path, output: &Output) -> Value {
    assert!(output.status.success(), "{}: {}", output.status, stderr(output));
    let left: Vec<_> = std::fs::read_dir(dir).expect("it stays").collect();
    assert!(left.is_empty(), "the hosts' directories stay behind: {left:?}");
    serde_json::from_slice(&output.stdout).expect("one line of JSON")
}

fn report(arguments: &str) -> Value {
    report_in(tempfile::tempdir().expect("a directory").path(), arguments)
}
