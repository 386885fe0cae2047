//! Upgrades three `range_redis` processes under load, and rolls one back on the way. One front end of the old build
//! serves throughout, and a front end of the new build from the start.
//!
//! In each step a host is killed, misses more of one range than its log keeps, and restarts with the other build. It
//! then drives a split and a merge, and the replicas are compared.

use crate::cluster::{Build, Builds, Cluster, ask};
use crate::load::Load;
use crate::{HOSTS, RELEASED_LEVEL};
use longboat::FEATURE_LEVEL;
use std::net::SocketAddr;
use std::process::Command;
use testkit::process::{Process, Result, free_addresses, retry};

/// Together these values exceed a range's default `log_bytes`.
const LARGE_VALUES: usize = 40;
const LARGE_BYTES: usize = 400_000;

/// `level` is the finalized level of the old cluster.
pub(crate) fn run(builds: &Builds, level: u32) -> Result {
    let Builds { old, new } = builds;
    let mut cluster = Cluster::new(level, vec!["range_redis", "--create", "1,2,3", "--timeout-ms", "10000"])?;
    let fronts = free_addresses(2)?;
    let _front_ends = [front_end(&cluster, old, fronts[0])?, front_end(&cluster, new, fronts[1])?];
    Load::during([&cluster.resp[..], &fronts].concat(), |load| {
        cluster.start_all(&[old; HOSTS])?;
        load.wait_for_writes(None)?;
        cluster.expect_levels(level)?;
        // The clients' keys begin with digits. Their ranges stay small enough to merge.
        cluster.send(0, "SPLIT large")?;
        for (step, (host, build)) in builds.steps().into_iter().enumerate() {
            cluster.processes.kill([host]);
            let value = step.to_string().repeat(LARGE_BYTES);
            for number in 0..LARGE_VALUES {
                let key = format!("large{}", number % 8);
                retry("a large write", || ask(cluster.resp[(host + 1) % HOSTS], &["SET", &key, &value]))?;
            }
            load.wait_for_writes(Some(host))?;
            cluster.start(host, build)?;
            // From level 4 on, the `MSET` batch is one log entry.
            for command in [&format!("SPLIT {}", step + 2), "SPLIT 9", "MERGE 9", "MSET a 1 b 2 c 3"] {
                cluster.send(host, command)?;
            }
            cluster.expect_levels(RELEASED_LEVEL)?;
            cluster.administer(new, "cluster verify")?;
            load.verify(&format!("host {} runs the {} build", host + 1, build.name))?;
        }

        cluster.administer(new, "upgrade finalize")?;
        cluster.expect_levels(FEATURE_LEVEL)?;
        cluster.administer(new, "cluster verify")?;
        cluster.administer(new, "cluster health")?;
        load.verify("the upgrade is finalized")
    })
}

fn front_end(cluster: &Cluster, build: &Build, address: SocketAddr) -> Result<Process> {
    let endpoints = Vec::from_iter(cluster.endpoints.iter().map(SocketAddr::to_string)).join(",");
    let mut command = Command::new(build.dir.join("range_redis"));
    command.args(["--endpoints", &endpoints, "--listen", &address.to_string(), "--timeout-ms", "10000"]);
    Ok(Process::server(command.env("RUST_LOG", "error"), None)?)
}
