//! `longboat`: runs and operates hosts, and works on keys, stopped hosts, snapshots, configuration and certificates.
//!
//! Invariant: a rejected command changes nothing and prints the reason to stderr. The exit code is 0 only if everything
//! succeeded. This crate uses only the public API and does not know the snapshot format.

#![forbid(unsafe_code)]
// `text::Out` escapes what it prints, and does not panic on a closed pipe.
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod admin;
mod backup;
mod cert;
mod checkdisk;
mod cluster;
mod config;
mod confirm;
mod kv;
mod live;
mod progress;
mod rebalance;
mod report;
mod serve;
mod show;
mod store;
mod target;
mod text;
mod top;

use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use longboat::{GroupId, HostId, NodeHostConfig, SnapshotInfo};
use std::error::Error;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;
use text::Out;

/// The environment variable that stands in for `--data-dir`.
const DATA_DIR_VARIABLE: &str = "LONGBOAT_DATA_DIR";

type Outcome<T> = Result<T, Box<dyn Error>>;

/// Runs and operates Longboat hosts, and works on their keys, data, snapshots, configuration files and certificates.
#[derive(Debug, Parser)]
#[command(name = "longboat", version = longboat::BUILD_VERSION)]
struct Options {
    #[command(subcommand)]
    tool: Tool,
}

#[derive(Debug, Subcommand)]
enum Tool {
    /// Run a host with ready-made key spaces, until SIGTERM or Ctrl-C.
    Serve(serve::Serve),
    /// Read and write keys, through the endpoint of any host.
    #[command(subcommand)]
    Kv(kv::Command),
    #[command(flatten)]
    Live(live::Live),
    #[command(flatten)]
    Rebalance(rebalance::Command),
    /// Inspect and operate the whole cluster, through any running host.
    Cluster(cluster::Cluster),
    /// Watch a running host: rates, latencies, hottest and lagging groups, peers and snapshot transfers.
    Top(top::Top),
    /// Inspect and verify a stopped host's data directory, without changing it.
    #[command(subcommand)]
    Store(store::Store),
    /// Read a stopped host's logs, without changing them.
    #[command(subcommand)]
    Log(store::Log),
    /// Measure a directory's sync latency and throughput; fail if its disk does not suit a journal.
    Checkdisk(checkdisk::CheckDisk),
    /// Inspect and verify backups. `longboat cluster backup` takes them.
    #[command(subcommand)]
    Backup(backup::Backup),
    /// Export, inspect and verify snapshots.
    #[command(subcommand)]
    Snapshot(Snapshot),
    /// Check configuration files.
    #[command(subcommand)]
    Config(config::Config),
    /// Create certificates for mutual TLS, or make a running host reload its own.
    #[command(subcommand)]
    Cert(cert::Cert),
    /// Print a script that completes this command's arguments in a shell.
    Completions {
        /// The shell.
        shell: clap_complete::Shell,
    },
}

#[derive(Debug, Subcommand)]
enum Snapshot {
    /// Export a group's latest snapshot from a stopped host.
    ///
    /// The command refuses if the log has writes after that snapshot. In that case, call `request_snapshot` with
    /// `SnapshotOptions::export_to` on the running host. On-disk state machines can only be exported that way, because
    /// their local snapshots contain no state.
    Export {
        #[command(flatten)]
        host: Host,
        /// ID of the group to export.
        #[arg(long)]
        group: u64,
        /// Existing directory in which to create the export's directory.
        #[arg(long, value_name = "DIR")]
        to: PathBuf,
        /// Export the snapshot although the log or another voter may have later writes.
        #[arg(long)]
        allow_stale: bool,
        /// Print one line of JSON.
        #[arg(long)]
        json: bool,
    },
    /// Verify exported snapshots and print their metadata.
    Inspect {
        /// Export directories.
        #[arg(required = true, value_name = "DIR")]
        dirs: Vec<PathBuf>,
        /// Print one line of JSON per snapshot.
        #[arg(long)]
        json: bool,
    },
    /// Verify the checksums of exported snapshots; fail if any is corrupt.
    Verify {
        /// Export directories.
        #[arg(required = true, value_name = "DIR")]
        dirs: Vec<PathBuf>,
        /// Print one line of JSON per snapshot.
        #[arg(long)]
        json: bool,
    },
}

/// Identifies a stopped host.
#[derive(Debug, Args)]
struct Host {
    /// The host's data directory.
    #[arg(long, value_name = "DIR", env = crate::DATA_DIR_VARIABLE)]
    data_dir: PathBuf,
    /// The host's journal directory, if it is outside the data directory.
    #[arg(long, value_name = "DIR")]
    journal_dir: Option<PathBuf>,
    /// The host's ID.
    #[arg(long)]
    host_id: u64,
}

impl Host {
    fn config(&self) -> NodeHostConfig {
        NodeHostConfig {
            data_dir: self.data_dir.clone(),
            journal_dir: self.journal_dir.clone(),
            host_id: HostId(self.host_id),
            ..NodeHostConfig::default()
        }
    }
}

fn main() -> ExitCode {
    let outcome = match parse_options().tool {
        Tool::Serve(serve) => return serve::run(&serve),
        Tool::Kv(command) => return kv::run(command),
        Tool::Live(command) => live::run(command),
        Tool::Rebalance(command) => rebalance::run(command),
        Tool::Cluster(command) => return cluster::run(command),
        Tool::Completions { shell } => print_completions(shell).map(|()| true),
        Tool::Top(options) => top::run(options).map(|()| true),
        Tool::Store(command) => store::run(command),
        Tool::Log(command) => store::dump(command).map(|()| true),
        Tool::Checkdisk(check) => checkdisk::run(&check),
        Tool::Backup(command) => backup::run(&command),
        Tool::Snapshot(snapshot) => run(snapshot),
        Tool::Config(config) => config::run(config).map(|()| true),
        Tool::Cert(cert) => cert::run(cert).map(|()| true),
    };
    exit_code(outcome)
}

fn print_completions(shell: clap_complete::Shell) -> Outcome<()> {
    // Not straight to stdout, because the generator panics on a closed pipe.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Options::command(), "longboat", &mut script);
    Out::with(|out| String::from_utf8_lossy(&script).lines().try_for_each(|line| out.line(line)))
}

/// Prints the error of a command, if it has one.
fn exit_code(outcome: Outcome<bool>) -> ExitCode {
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            text::note(format_args!("longboat: {error}"));
            ExitCode::FAILURE
        }
    }
}

/// Exits if the arguments are invalid. clap's message quotes the arguments, so the message is built from escaped
/// arguments.
fn parse_options() -> Options {
    let parse = |arguments: Vec<OsString>| {
        let mut command = ignore_variables(Options::command());
        let matches = command.try_get_matches_from_mut(arguments)?;
        Options::from_arg_matches(&matches).map_err(|error| error.format(&mut command))
    };
    parse(std::env::args_os().collect()).unwrap_or_else(|error| {
        let escaped = std::env::args_os().map(|argument| text::printable(&argument.to_string_lossy()).into());
        cluster::exit_with_usage(&parse(escaped.collect()).err().unwrap_or(error))
    })
}

/// Treats an environment variable as unset if a flag overrides it, or if it is empty. clap would refuse an empty
/// variable as a flag without a value.
fn ignore_variables(command: clap::Command) -> clap::Command {
    let is_ignored =
        |name: &OsStr| target::is_overridden(name) || std::env::var_os(name).is_some_and(|value| value.is_empty());
    let ignore = |arg: clap::Arg| if arg.get_env().is_some_and(is_ignored) { arg.env(None) } else { arg };
    command.mut_args(ignore).mut_subcommands(ignore_variables)
}

/// Returns a parser for a time such as `10s`, within an inclusive range.
fn time_within(min_ms: u64, max_ms: u64) -> impl Fn(&str) -> Result<Duration, String> + Clone {
    let [min, max] = [min_ms, max_ms].map(Duration::from_millis);
    move |text| {
        let time = longboat::parse_duration(text).filter(|time| (min..=max).contains(time));
        let [min, max] = [min, max].map(humantime::format_duration);
        time.ok_or_else(|| format!("must be a time with a unit, from {min} to {max}"))
    }
}

/// Runs a subcommand and returns whether every snapshot was valid.
fn run(snapshot: Snapshot) -> Result<bool, Box<dyn Error>> {
    match snapshot {
        Snapshot::Export { host, group, to, allow_stale, json } => {
            let config = host.config();
            let stale =
                allow_stale.then(|| longboat::export_latest_snapshot(&config, GroupId(group), &to)).transpose()?;
            let dir = match &stale {
                Some(stale) => stale.dir.clone(),
                None => longboat::export_snapshot(&config, GroupId(group), &to)?,
            };
            Out::with(|out| show::exported(out, &dir, stale.as_ref(), json)).map(|()| true)
        }
        Snapshot::Inspect { dirs, json } => each(&dirs, json, show::inspected),
        Snapshot::Verify { dirs, json } => each(&dirs, json, show::verified),
    }
}

/// Checks every export, even after a failure, prints the valid ones with `show`, and returns whether all are valid.
fn each(dirs: &[PathBuf], json: bool, show: fn(&mut Out, &Path, &SnapshotInfo, bool) -> Outcome<()>) -> Outcome<bool> {
    dirs.iter().try_fold(true, |all_valid, dir| {
        let found = longboat::inspect_snapshot(dir);
        Out::with(|out| match &found {
            Ok(info) => show(out, dir, info, json),
            Err(error) => show::damaged(out, dir, error, json),
        })?;
        Ok(all_valid && found.is_ok())
    })
}
