//! `make demo-repair`: restores groups from exported snapshots after two of three hosts are lost, and shows that old
//! replicas are rejected if they return.

use crate::cluster::{Cluster, HOSTS};
use crate::{Options, plan};
use longboat::{HostId, Import, InitialMembers, NodeHostConfig, ReplicaId};
use longboat_examples::client::{Client, Reply};
use longboat_examples::drivers::progress::Progress;
use longboat_examples::drivers::run_directory;
use longboat_examples::drivers::writes::{self, Load};
use std::error::Error;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How long the clients write before the exports.
const LOAD: Duration = Duration::from_secs(4);
/// The time an old replica has to learn of the new epoch and stop.
const REFUSED_WITHIN: Duration = Duration::from_secs(20);
const EXPORT_WITHIN: Duration = Duration::from_secs(30);
/// The host IDs before and after the repair.
const OLD: [u64; HOSTS] = [1, 2, 3];
const NEW: [u64; HOSTS] = [1, 4, 5];

/// Returns how many of the writes that were acknowledged before the exports are lost.
pub(crate) fn repair(options: &Options) -> Result<u64, Box<dyn Error>> {
    let start = Instant::now();
    let dir = run_directory("demo", options.dir.as_deref())?;
    let mut progress = Progress::default();
    let ports = crate::cluster::ports([1, 2, 3, 4, 5])?;
    progress.say(&format!("starting hosts 1, 2 and 3 with {} groups each", options.groups));
    let mut old = Cluster::start_as(dir.path(), plan(options), None, OLD, ports.clone())?;
    old.wait_ready()?;
    let load = Load::start("r", options.clients, &old.addresses())?;
    std::thread::sleep(LOAD);
    let written = load.finish();
    progress.say(&format!("{} writes acknowledged; exporting every group from host 1", writes::count(&written)));
    let exports = dir.path().join("exports");
    std::fs::create_dir(&exports)?;
    let exported = export_all(&old, options.groups, &exports)?;
    let bytes = exported.iter().map(|dir| longboat::inspect_snapshot(dir).map(|info| info.file_bytes));
    let bytes: u64 = bytes.sum::<Result<u64, _>>()?;
    progress.say(&format!("verified {} exports, {bytes} bytes", exported.len()));

    progress.say("kill -9 all hosts; deleting host 2's directory and treating host 3 as lost");
    old.kill(0..HOSTS);
    std::fs::remove_dir_all(dir.path().join("host-2"))?;
    let imported = import_all(dir.path(), &exported)?;
    progress.say(&format!("{imported} replicas imported; starting hosts 1, 4 and 5"));
    let mut new = Cluster::start_as(dir.path(), plan(options), None, NEW, ports)?;
    let ready = new.wait_ready()?;
    progress.say(&format!("all groups available after {:.1} s", ready.as_secs_f64()));
    let lost = writes::count_lost(&written, &new.addresses())?;
    progress.say(&format!("{lost} of {} writes are missing", writes::count(&written)));

    progress.say("restarting host 3 with its old data");
    let straggler = old.restart_alone(2)?;
    let refused = wait_refused(&straggler, options.groups)?;
    progress.say(&format!("{refused} replicas on host 3 learned of the new epoch and stopped"));
    let load = Load::start("s", options.clients, &new.addresses())?;
    std::thread::sleep(Duration::from_secs(1));
    let after = load.finish();
    let lost_after = writes::count_lost(&after, &new.addresses())?;
    progress.end();
    println!();
    println!("writes before the exports    {}", writes::count(&written));
    println!("  lost                       {lost}");
    println!("writes after the repair      {}", writes::count(&after));
    println!("  lost                       {lost_after}");
    println!("old replicas rejected        {refused}");
    println!("time                         {:.0} s", start.elapsed().as_secs_f64());
    Ok(lost + lost_after)
}

/// Exports every group, including all acknowledged writes.
fn export_all(cluster: &Cluster, groups: u16, to: &Path) -> Result<Vec<PathBuf>, Box<dyn Error>> {
    let mut client = Client::connect(cluster.addresses()[0], EXPORT_WITHIN)?;
    let to = to.to_str().ok_or("--dir is not valid UTF-8")?;
    let export =
        |group: u16| match client.ask(&[b"LONGBOAT", b"EXPORT", group.to_string().as_bytes(), to.as_bytes()])? {
            Reply::Simple(line) => match line.split_once(" to ") {
                Some((_, dir)) => Ok(PathBuf::from(dir)),
                None => Err(format!("unexpected reply to EXPORT {group}: {line:?}").into()),
            },
            other => Err(format!("unexpected reply to EXPORT {group}: {other:?}").into()),
        };
    (1..=groups).map(export).collect()
}

/// Imports each export on every new member's host, and returns the number of replicas imported.
fn import_all(dir: &Path, exported: &[PathBuf]) -> Result<usize, Box<dyn Error>> {
    let members = InitialMembers::voters(NEW.map(|id| (ReplicaId(id), HostId(id))));
    let mut count = 0;
    for id in NEW {
        let data_dir = dir.join(format!("host-{id}"));
        let config = NodeHostConfig { data_dir, host_id: HostId(id), ..NodeHostConfig::default() };
        let imports = exported.iter().map(|export| Import::new(export, ReplicaId(id), members.clone()));
        count += longboat::import_snapshots(&config, imports)?.len();
    }
    Ok(count)
}

/// Waits until all the host's replicas have stopped, and returns their number.
fn wait_refused(host: &crate::cluster::Alone, groups: u16) -> Result<u16, Box<dyn Error>> {
    let start = Instant::now();
    let mut most = 0;
    loop {
        let running = host.running();
        most = most.max(running.unwrap_or(0));
        if running == Some(0) {
            return Ok(groups);
        }
        if start.elapsed() > REFUSED_WITHIN {
            return Err(format!("{running:?} of {most} old replicas still running after {REFUSED_WITHIN:?}").into());
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}
