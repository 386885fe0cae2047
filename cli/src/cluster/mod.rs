//! `longboat cluster`: the commands that act on the whole cluster, through the admin socket of any one host.
//!
//! Each subcommand has a file with its arguments and a `run` method, and a line in the list below.

mod backup;
mod cleanup;
mod debug_bundle;
mod delete_group;
mod fill_gaps;
mod groups;
pub(crate) mod health;
pub(crate) mod hosts;
mod init;
mod ranges;
mod recover;
mod replace;
mod restore;
mod session;
mod set;
mod verify;
mod watches;

use crate::Outcome;
use crate::target::RunningHost;
use clap::{Args, Subcommand};
use session::Session;
use std::process::ExitCode;

macro_rules! subcommands {
    ($($(#[$($help:tt)*])* $name:ident($arguments:ty),)*) => {
        #[derive(Debug, Subcommand)]
        enum Command {
            $($(#[$($help)*])* $name($arguments),)*
        }

        impl Command {
            /// Returns whether the command achieved all that was asked.
            fn run(self, host: &Session) -> Outcome<bool> {
                match self {
                    $(Self::$name(command) => command.run(host),)*
                }
            }
        }
    };
}

subcommands! {
    /// Back up every group and the catalog to a directory, while the cluster serves.
    Backup(backup::Backup),
    /// List the replicas that no longer belong to the cluster, or delete their data; fail if any remain.
    Cleanup(cleanup::Cleanup),
    /// Collect the status, metrics and settings of all hosts in one archive, without keys or user data.
    DebugBundle(debug_bundle::DebugBundle),
    /// Delete a group with all its data, or give up one that a recovery has reported as gone.
    DeleteGroup(delete_group::DeleteGroup),
    /// Give up the rows of lost ranges, so that their keys can be written again.
    FillGaps(fill_gaps::FillGaps),
    /// List the groups of the cluster, with their leaders and members.
    Groups(groups::Groups),
    /// Check the cluster; fail, and name the groups and causes, if anything lacks a quorum, a replica or a host.
    Health(health::Health),
    /// List the hosts of the cluster.
    Hosts(hosts::Hosts),
    /// Found a new cluster with --new, once. Without that, create a catalog of the existing groups, or do nothing if it
    /// exists.
    Init(init::Init),
    /// List the ranges of keys, with their sizes and leaders; fail if a key has no owner, or two.
    Ranges(ranges::Ranges),
    /// Give a host's ID to a new machine at a new address, and rebuild its replicas there. Start the machine first.
    Replace(replace::Replace),
    /// Bring back gone or deleted groups from a cluster backup, while the others serve.
    Restore(restore::Restore),
    /// Show or change how the cluster repairs and balances itself.
    Set(set::Set),
    /// Bring back the groups that have lost their quorum for good. Acknowledged writes may be lost.
    Recover(recover::Recover),
    /// Remove watches, with the changes that their consumers have not acknowledged.
    Unwatch(watches::Unwatch),
    /// Compare the state of each group's replicas; fail unless all were compared, and are equal.
    Verify(verify::Verify),
    /// List the watches of the range store, with their keys and lags; fail if a range does not answer.
    Watches(watches::Watches),
}

#[derive(Debug, Args)]
#[command(mut_args = |arg| arg.global(true))]
pub(crate) struct Cluster {
    #[command(flatten)]
    target: RunningHost,
    /// Print the result or the error as JSON.
    #[arg(long)]
    json: bool,
    #[command(subcommand)]
    command: Command,
}

pub(crate) fn run(Cluster { target, json, command }: Cluster) -> ExitCode {
    match Session::new(target, json).and_then(|session| command.run(&session)) {
        Err(error) if json => {
            session::print_error(&*error);
            ExitCode::FAILURE
        }
        outcome => crate::exit_code(outcome),
    }
}

/// Reports invalid arguments of any command. Invalid arguments of `cluster --json` are reported as JSON.
pub(crate) fn exit_with_usage(error: &clap::Error) -> ! {
    let is_cluster = std::env::args_os().nth(1).is_some_and(|command| command == "cluster");
    if is_cluster && error.use_stderr() && std::env::args_os().any(|argument| argument == "--json") {
        session::print_error(error);
        std::process::exit(error.exit_code());
    }
    error.exit()
}
