//! Streams reads at a follower while it installs a snapshot, again and again.
//!
//! A read can be stale only if it does not have to wait for a log entry after the snapshot, so no other client writes
//! during the install. The read must also reach the replica within microseconds of the snapshot, so each read is sent
//! without waiting for earlier replies.

use crate::hosts::{self, FIRST_MEMBERS, HOSTS, Hosts, Settings};
use crate::network::Endpoint;
use crate::proxy::LinkFaults;
use longboat::GroupId;
use longboat::driven::Rng;
use longboat_drivers::client::Reply;
use longboat_drivers::history::Operation;
use longboat_drivers::registers::{self, KEYS, ReadStream, check_histories, nanos, note};
use longboat_drivers::{DEADLINE, Result, retry};
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

/// The polling interval of a follower's progress.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Starts a cluster in `dir`, and has its followers install snapshots for `lasts`. Returns the number of installs that
/// a read overlapped.
pub(crate) fn run(dir: &Path, lasts: Duration, seed: u64, tls: bool) -> Result<u64> {
    println!("seed {seed}, snapshot installs for {lasts:.0?}, {HOSTS} hosts in {}", dir.display());
    std::fs::create_dir_all(dir)?;
    let data = std::array::from_fn(|n| dir.join(format!("host-{}", n + 1)));
    let settings = Settings { tls, compaction_overhead: 0, balance_leaders: false };
    let hosts = Hosts::start(dir, data, Endpoint::near(HOSTS)?, settings)?;
    let (addresses, epoch, mut rng) = (hosts.addresses(), Instant::now(), Rng::new(seed));
    let mut keys = vec![Vec::new(); KEYS];
    note(&mut keys, registers::ask_everything(&addresses[..FIRST_MEMBERS], 1, epoch, DEADLINE)?);
    hosts.stop_repairs()?;

    let (began, mut rounds, mut overlapped) = (Instant::now(), 0, 0);
    while began.elapsed() < lasts {
        let key = rng.below(KEYS as u64) as usize;
        let group = GroupId(hosts::group_of(addresses[0], &registers::key(key))?);
        // A replica has the ID of its host.
        let leader = retry("a leader", || match progress(addresses[0], group, "leader")? {
            0 => Err("there is none".into()),
            replica => Ok(replica as usize - 1),
        })?;
        let follower = (leader + rng.between(1, 2) as usize) % FIRST_MEMBERS;
        rounds += 1;
        let round = Round { hosts: &hosts, epoch, number: rounds, key, group, leader, follower };
        overlapped += u64::from(round.run(&mut keys[key])?);
    }
    let reads = keys.iter().flatten().filter(|operation| !operation.write).count();
    println!("{rounds} rounds, {reads} reads, {overlapped} installs with a read in progress");
    check_histories(&keys)?;
    hosts.check_logs()?;
    Ok(overlapped)
}

/// A round in which one follower misses a write, and catches up.
struct Round<'a> {
    hosts: &'a Hosts,
    epoch: Instant,
    number: u64,
    key: usize,
    group: GroupId,
    leader: usize,
    follower: usize,
}

impl Round<'_> {
    /// Runs the round, and appends its operations to the key's `history`. Returns whether the follower installed a
    /// snapshot while a read waited there.
    fn run(&self, history: &mut Vec<Operation>) -> Result<bool> {
        let Self { hosts, epoch, key, group, .. } = *self;
        let [leader, follower] = [self.leader, self.follower].map(|host| hosts.addresses()[host]);
        let installs = || retry("the follower's counters", || field::<u64>(follower, "snapshots_installed:"));
        let before = installs()?;

        let link = (self.leader, self.follower);
        hosts.set_link_faults(|from, to| LinkFaults { held: (from, to) == link, ..LinkFaults::default() });
        // The other follower is not cut off, so a write through it gets a result even if the leader has changed.
        let other = (0..FIRST_MEMBERS).find(|host| ![self.leader, self.follower].contains(host));
        let other = hosts.addresses()[other.expect("there are three members")];
        history.extend(registers::write(other, key, self.number, epoch, DEADLINE)?);
        // If the snapshot fails, the follower catches up from the log.
        hosts.admin(self.leader, &format!("LONGBOAT SNAPSHOT {group}"));
        let goal = retry("the leader's progress", || progress(leader, group, "applied"))?;
        // Cut the connections, or the proxies would deliver the entries that they have held back.
        hosts.cut(self.follower);
        hosts.set_link_faults(|_, _| LinkFaults::default());

        let reads = ReadStream::start(follower, key, epoch)?;
        // The last moment at which the follower is known to have lacked the write.
        let (mut behind_at, deadline) = (0, Instant::now() + DEADLINE);
        loop {
            let now = nanos(epoch);
            if retry("the follower's progress", || progress(follower, group, "applied"))? >= goal {
                break;
            }
            if Instant::now() > deadline {
                return Err(format!("host {} did not catch up in group {group}", self.follower + 1).into());
            }
            behind_at = now;
            std::thread::sleep(POLL_INTERVAL);
        }
        let reads = reads.finish();
        let was_reading = reads.iter().any(|read| (read.start..read.end).contains(&behind_at));
        history.extend(reads);
        Ok(was_reading && installs()? > before)
    }
}

/// A number in a group's line of `INFO`.
fn progress(address: SocketAddr, group: GroupId, name: &str) -> Result<u64> {
    let fields: String = field(address, &format!("group{group}:"))?;
    let value = fields.split(',').find_map(|field| field.strip_prefix(name)?.strip_prefix('='));
    Ok(value.ok_or_else(|| format!("group {group} has no field {name}"))?.parse()?)
}

/// The rest of the line of `INFO` that begins with `prefix`.
fn field<T: std::str::FromStr>(address: SocketAddr, prefix: &str) -> Result<T> {
    let Some(Reply::Bulk(Some(text))) = hosts::ask(address, "INFO") else { return Err("no INFO".into()) };
    let value = str::from_utf8(&text)?.lines().find_map(|line| line.strip_prefix(prefix)?.parse().ok());
    value.ok_or_else(|| format!("INFO has no line {prefix}").into())
}
