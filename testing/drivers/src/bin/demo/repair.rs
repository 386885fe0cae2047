//! `make demo-repair`: founds a new cluster from exported snapshots after two of three hosts are lost, and shows that a
//! host of the old cluster does no harm if it returns.

use crate::cluster::{Cluster, HOSTS, Ports};
use crate::{Options, plan};
use longboat::AdminClient;
use longboat_drivers::client::{Client, Reply};
use longboat_drivers::progress::Progress;
use longboat_drivers::writes::{self, Load};
use longboat_drivers::{retry, run_directory};
use serde_json::json;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How long the clients write before the exports.
const LOAD: Duration = Duration::from_secs(4);
const EXPORT_WITHIN: Duration = Duration::from_secs(30);
const RESTORE_WITHIN: Duration = Duration::from_secs(60);
/// The host IDs before and after the repair. Host 1 keeps its address, so the old hosts still reach it.
const OLD: [u64; HOSTS] = [1, 2, 3];
const NEW: [u64; HOSTS] = [1, 4, 5];

/// Returns how many of the writes that were acknowledged before the exports are lost.
pub(crate) fn repair(options: &Options) -> Result<u64, Box<dyn Error>> {
    let start = Instant::now();
    let dir = run_directory("demo", options.dir.as_deref())?;
    let mut progress = Progress::default();
    let ports = crate::cluster::ports([1, 2, 3, 4, 5])?;
    let ports_of = |ids: [u64; HOSTS]| Ports::from(ids.map(|id| (id, ports[&id])));
    progress.say(&format!("starting hosts 1, 2 and 3 with {} groups each", options.groups));
    let mut old = Cluster::start_as(dir.path(), plan(options), None, ports_of(OLD), true)?;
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
    progress.say("setting host 1's directory aside; starting hosts 1, 4 and 5 on empty directories");
    std::fs::rename(dir.path().join("host-1"), dir.path().join("host-1-old"))?;
    let mut new = Cluster::start_as(dir.path(), plan(options), None, ports_of(NEW), false)?;
    progress.say("longboat cluster init --new --from exports --factory shard");
    found_from(&dir.path().join("host-1"), &exports)?;
    let ready = new.wait_ready()?;
    progress.say(&format!("all groups available after {:.1} s", ready.as_secs_f64()));
    let lost = writes::count_lost(&written, &new.addresses())?;
    progress.say(&format!("{lost} of {} writes are missing", writes::count(&written)));

    progress.say("restarting host 3 with its old data");
    let straggler = old.restart_alone(2)?;
    let load = Load::start("s", options.clients, &new.addresses())?;
    std::thread::sleep(Duration::from_secs(1));
    let after = load.finish();
    let lost_after = writes::count_lost(&after, &new.addresses())?;
    if straggler.serves() {
        return Err("host 3 serves its old data".into());
    }
    progress.say("host 3 serves nothing");
    progress.end();
    println!();
    println!("writes before the exports    {}", writes::count(&written));
    println!("  lost                       {lost}");
    println!("writes after the repair      {}", writes::count(&after));
    println!("  lost                       {lost_after}");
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

/// Founds a cluster from the exports, through the admin socket of the host in `data_dir`.
fn found_from(data_dir: &Path, exports: &Path) -> Result<(), Box<dyn Error>> {
    let args =
        json!({ "dir": std::path::absolute(exports)?, "factory": "shard", "timeout_ms": RESTORE_WITHIN.as_millis() });
    let request = json!({ "command": "cluster", "name": "init_from", "args": args });
    // The host may not listen yet.
    retry("the new cluster", || Ok(AdminClient::new(data_dir).request(&request, 2 * RESTORE_WITHIN, drop).map(drop)?))
}
