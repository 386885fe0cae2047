//! End-to-end tests of the example programs.
#![allow(clippy::unwrap_used, unreachable_pub)]

mod deploy;
mod disk_kv;
mod file_system;
mod power;
mod range_redis;
mod ranges;
mod redis_transactions;
mod resources;
mod shared;
mod small;
mod watches;

use std::path::Path;
use std::process::{Command, Output};

/// Runs the command-line tool, which is built beside the examples.
fn longboat(dir: &Path, arguments: &str) -> Output {
    let program = Path::new(env!("CARGO_BIN_EXE_range_redis")).with_file_name("longboat");
    Command::new(program).args(arguments.split(' ')).current_dir(dir).output().unwrap()
}
