//! Upgrades three `range_redis` processes under load, rolls one back on the way, and then makes them strict one at a time.
//!
//! In each step a host is killed, misses more of one range than its log keeps, and restarts with the other binary. It then
//! drives a split and a merge. Every acknowledged write is read through every host, and the replicas are compared.

use super::{HOSTS, Load, Result, Servers, ask, expect_level, free_addresses, longboat, retry};
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// Together these values exceed a range's default `log_bytes`.
const LARGE_VALUES: usize = 40;
const LARGE_BYTES: usize = 400_000;
/// Keeps the keys few enough to read them all after each step.
const WRITE_PAUSE: Duration = Duration::from_millis(20);

pub(super) fn run(old: &str, new: &str, old_level: u32) -> Result {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    let addresses = free_addresses(2 * HOSTS)?;
    let (raft, resp) = addresses.split_at(HOSTS);
    let load = Load { pause: WRITE_PAUSE, ..Load::default() };
    let verify = |level| -> Result<usize> {
        (0..HOSTS).try_for_each(|host| expect_level(dir, host, level))?;
        retry("equal replicas", || longboat(new, dir, "cluster verify"))?;
        load.verify(resp)
    };
    load.run_during(resp, || {
        let mut processes = Servers::default();
        for (host, address) in resp.iter().enumerate() {
            processes.start(host, &mut server(old, dir, host, raft, *address, false)?, None)?;
        }
        load.wait_for_writes(None)?;
        // The clients' keys begin with digits. Their ranges stay small enough to merge.
        retry("a split", || ask(resp[0], &["SPLIT", "large"]))?;
        for (step, (host, binary)) in [(0, new), (1, new), (0, old), (2, new), (0, new)].into_iter().enumerate() {
            processes.kill([host]);
            let value = step.to_string().repeat(LARGE_BYTES);
            for number in 0..LARGE_VALUES {
                retry("a large write", || {
                    ask(resp[(host + 1) % HOSTS], &["SET", &format!("large{}", number % 8), &value])
                })?;
            }
            load.wait_for_writes(Some(host))?;
            processes.start(host, &mut server(binary, dir, host, raft, resp[host], false)?, None)?;
            let boundary = (step + 2).to_string();
            for command in [["SPLIT", &boundary], ["SPLIT", "9"], ["MERGE", "9"]] {
                retry(command[0], || ask(resp[host], &command))?;
            }
            let version = if binary == old { "old" } else { "new" };
            let writes = verify(old_level)?;
            println!("host {} runs the {version} binary: all {writes} acknowledged writes are on every host", host + 1);
        }
        retry("finalization", || longboat(new, dir, "upgrade finalize"))?;
        let writes = verify(longboat::FEATURE_LEVEL)?;
        retry("a healthy cluster", || longboat(new, dir, "cluster health"))?;
        println!("the upgrade is finalized: all {writes} acknowledged writes are on every host");
        for (host, address) in resp.iter().enumerate() {
            processes.kill([host]);
            processes.start(host, &mut server(new, dir, host, raft, *address, true)?, None)?;
            load.wait_for_writes(None)?;
            let writes = verify(longboat::FEATURE_LEVEL)?;
            let health = retry("a healthy cluster", || longboat(new, dir, "cluster health"))?;
            if health.contains("are strict") != (host + 1 < HOSTS) {
                return Err(format!("with {} strict hosts, health says: {health}", host + 1).into());
            }
            println!("host {} is strict: all {writes} acknowledged writes are on every host", host + 1);
        }
        Ok(())
    })
}

/// Writes a host's configuration, and returns the command that runs it.
fn server(
    binary: &str,
    dir: &Path,
    host: usize,
    raft: &[SocketAddr],
    resp: SocketAddr,
    is_strict: bool,
) -> Result<Command> {
    let id = host + 1;
    let mut config = format!("[host]\nhost_id = {id}\ndata_dir = '{id}'\nlisten_address = '{}'\n", raft[host]);
    config += "[admin]\nenabled = true\n[host.peers]\n";
    for (address, peer) in raft.iter().zip(1..).filter(|(_, peer)| *peer != id) {
        config += &format!("{peer} = '{address}'\n");
    }
    if is_strict {
        config += "[cluster]\nstrict = true\n";
    }
    let file = format!("{id}.toml");
    std::fs::write(dir.join(&file), config)?;
    let mut command = Command::new(std::path::absolute(binary)?);
    command.args(["--config", &file, "--listen", &resp.to_string(), "--create", "1,2,3", "--timeout-ms", "10000"]);
    command.current_dir(dir).env("RUST_LOG", "error");
    Ok(command)
}
