//! Follows the runbooks of docs/operate on real processes, while clients record their histories.

mod cluster;

use cluster::{Addressing, Cluster};
use longboat_drivers::history::Operation;
use longboat_drivers::programs::longboat;
use longboat_drivers::registers::{self, Load, check_histories, note};
use longboat_drivers::{DEADLINE, Result, retry};
use std::fs;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Instant;

const HOSTS: [u64; 3] = [1, 2, 3];
const RESTORED_HOSTS: [u64; 3] = [4, 5, 6];
/// Requests that the clients must complete after each step.
const OPERATIONS_PER_STEP: u64 = 500;

/// Starts a cluster on the `old` build of `test_host`, and takes it through every runbook.
pub(crate) fn run(old: &Path, dir: &Path, clients: u64, seed: u64) -> Result {
    let mut cluster = Cluster::new(dir, HOSTS)?;
    HOSTS.into_iter().try_for_each(|host| cluster.start_program(host, old))?;
    let (epoch, addresses) = (Instant::now(), cluster.client_addresses());
    let before = registers::ask_everything(&addresses, 1, epoch, DEADLINE)?;
    let load = Load::start(clients, &addresses, seed, epoch)?;
    type Step = fn(&mut Cluster) -> Result;
    let steps: [(&str, Step); 6] = [
        ("upgraded host by host", restart_each),
        ("finalized the upgrade", finalize),
        ("migrated to TLS", migrate_to_tls),
        ("rotated the CA", rotate_ca),
        ("moved a host to a new address", move_host),
        ("restarted host by host", drain_and_restart_each),
    ];
    for (name, step) in steps {
        step(&mut cluster).and_then(|()| await_operations(&load)).map_err(|error| format!("{name}: {error}"))?;
        println!("{name}");
    }
    let backup_start = registers::nanos(epoch);
    longboat(dir, "cluster backup --data-dir data-1 --to backup")?;
    let backup_end = registers::nanos(epoch);
    longboat(dir, "backup verify backup")?;
    await_operations(&load)?;
    println!("backed up the cluster");

    let mut keys = load.finish();
    note(&mut keys, before);
    note(&mut keys, registers::read_everything(&addresses, epoch, DEADLINE)?);
    cluster.stop()?;

    let restored = restore(dir)?;
    println!("restored on new hosts");
    // The backup is correct if each of its values could have been read while the backup was taken.
    let addresses = restored.client_addresses();
    for (key, read) in registers::read_everything(&addresses, epoch, DEADLINE)? {
        keys[key].push(Operation { start: backup_start, end: backup_end, ..read });
    }
    check_histories(&keys)?;

    let mut keys = vec![Vec::new(); registers::KEYS];
    note(&mut keys, registers::ask_everything(&addresses, 2, epoch, DEADLINE)?);
    check_histories(&keys)?;
    restored.stop()
}

fn await_operations(load: &Load) -> Result {
    let done = || load.counters.done.load(Ordering::Relaxed);
    let goal = done() + OPERATIONS_PER_STEP;
    retry("the clients to make progress", || if done() < goal { Err("too few replies".into()) } else { Ok(()) })
}

fn restart_each(cluster: &mut Cluster) -> Result {
    HOSTS.into_iter().try_for_each(|host| cluster.restart(host))
}

fn drain_and_restart_each(cluster: &mut Cluster) -> Result {
    HOSTS.into_iter().try_for_each(|host| {
        retry("a complete drain", || longboat(cluster.dir(), &format!("drain --data-dir data-{host}")))?;
        cluster.restart(host)
    })
}

fn finalize(cluster: &mut Cluster) -> Result {
    retry("finalization", || longboat(cluster.dir(), "upgrade finalize --data-dir data-1")).map(drop)
}

/// Copies a host's certificate and key from the directory `from` to the host's own directory.
fn install_certificate(dir: &Path, from: &str, host: u64) -> Result {
    for file in [format!("host-{host}.pem"), format!("host-{host}.key")] {
        fs::copy(dir.join(from).join(&file), dir.join(format!("tls-{host}")).join(file))?;
    }
    Ok(())
}

/// Makes a host trust the CAs in the directories `from`.
fn trust(dir: &Path, from: &[&str], host: u64) -> Result {
    let cas = from.iter().map(|from| fs::read_to_string(dir.join(from).join("ca.pem")));
    fs::create_dir_all(dir.join(format!("tls-{host}")))?;
    Ok(fs::write(dir.join(format!("tls-{host}/ca.pem")), cas.collect::<std::io::Result<String>>()?)?)
}

/// Changes and reloads the TLS settings of one host after the other, then waits until all have reconnected.
fn change_tls(cluster: &mut Cluster, change: impl Fn(&mut Cluster, u64) -> Result) -> Result {
    for host in HOSTS {
        change(cluster, host)?;
        cluster.ask(host, "LONGBOAT TLS RELOAD")?;
    }
    cluster.await_tls("reconnecting=false")
}

fn migrate_to_tls(cluster: &mut Cluster) -> Result {
    let dir = cluster.dir().to_owned();
    longboat(&dir, "cert init --dir first --hosts 1,2,3")?;
    for host in HOSTS {
        trust(&dir, &["first"], host)?;
        install_certificate(&dir, "first", host)?;
    }
    for (mode, check) in [("accept", "mode=accept"), ("dial", "plaintext=0"), ("require", "mode=require")] {
        change_tls(cluster, |cluster, host| cluster.set_tls_mode(host, mode))?;
        cluster.await_tls(check)?;
    }
    Ok(())
}

fn rotate_ca(cluster: &mut Cluster) -> Result {
    longboat(cluster.dir(), "cert init --dir second --hosts 1,2,3")?;
    change_tls(cluster, |cluster, host| trust(cluster.dir(), &["first", "second"], host))?;
    change_tls(cluster, |cluster, host| install_certificate(cluster.dir(), "second", host))?;
    change_tls(cluster, |cluster, host| trust(cluster.dir(), &["second"], host))
}

fn move_host(cluster: &mut Cluster) -> Result {
    // Static addresses win over discovered ones, so the hosts first replace their peers by seeds.
    for addressing in [Addressing::PeersAndSeed, Addressing::Seed] {
        cluster.set_addressing(addressing);
        restart_each(cluster)?;
    }
    cluster.change_raft_address(3)?;
    cluster.restart(3)?;
    // A leader must reach a quorum from its new address.
    retry("host 3 to lead", || cluster.ask(3, "LONGBOAT TRANSFER 1 3")).map(drop)
}

fn restore(dir: &Path) -> Result<Cluster> {
    let mut cluster = Cluster::new(dir, RESTORED_HOSTS)?;
    cluster.await_founding();
    RESTORED_HOSTS.into_iter().try_for_each(|host| cluster.start(host))?;
    retry("the new cluster", || longboat(dir, "cluster init --new --from backup --data-dir data-4"))?;
    Ok(cluster)
}
