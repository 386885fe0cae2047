//! `INFO`, and the `LONGBOAT` commands. The commands that name a group need a local replica, except `JOIN`, `FORGET`
//! and `CURSOR`.

use crate::connection::Reply;
use crate::shard::{SLOTS, slot};
use crate::store::Store;
use crate::{MACHINE, Result, TIMEOUT, keys};
use longboat::{ConfigChange, ConfigFile, CursorOptions, GroupConfig, GroupId, GroupInfo, HostId, Replica, ReplicaId};
use longboat::{ReplicaKind, ReplicaStart, SnapshotOptions, SnapshotOutcome};
use std::time::Duration;

const USAGE: &str = "LONGBOAT takes GROUP key, SPLIT slot, MEMBERS g, TRANSFER g id, ADD g id host \
                     [NONVOTING|WITNESS], JOIN g id [WITNESS], REMOVE g id, FORGET g, REPLACE g old new host, \
                     SNAPSHOT g, EXPORT g dir, STORE host, CURSOR CREATE g name, FINALIZE or TLS [RELOAD]";
/// The group ID of a split's child is this number plus the child's first slot.
const CHILDREN: u64 = 1_000_000;
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs the words after `LONGBOAT`.
pub(crate) fn run(store: &'static Store, words: &[&str]) -> Result<Reply> {
    let host = &store.host;
    let local = |group: &str| -> Result<Replica> { Ok(host.replica(GroupId(group.parse()?))?) };
    match *words {
        ["GROUP", key] => return Ok(Reply::Integer(keys::owner(store, slot(key))?.0)),
        ["SPLIT", slot] => return Ok(Reply::Integer(split(store, slot.parse()?)?.0)),
        ["MEMBERS", group] => return members(&local(group)?),
        ["SNAPSHOT", group] => return snapshot(&local(group)?, SnapshotOptions::default()),
        ["EXPORT", group, dir] => return snapshot(&local(group)?, SnapshotOptions::export_to(dir)),
        ["STORE", id] => return store_id(store, HostId(id.parse()?)),
        ["TLS"] => return Ok(tls_status(store)),
        ["TLS", "RELOAD"] => host.set_tls(ConfigFile::load(&store.config_path)?.options.tls)?,
        ["FINALIZE"] => host.finalize_upgrade()?,
        ["TRANSFER", group, to] => _ = local(group)?.transfer_leader(ReplicaId(to.parse()?), TIMEOUT)?.wait()?,
        ["ADD", group, id, at, ref kind @ ..] => {
            let id = ReplicaId(id.parse()?);
            let at = HostId(at.parse()?);
            let change = match kind {
                [] => ConfigChange::new().add_voter(id, at),
                ["NONVOTING"] => ConfigChange::new().add_non_voting(id, at),
                ["WITNESS"] => ConfigChange::new().add_witness(id, at),
                _ => return Err(USAGE.into()),
            };
            local(group)?.change_membership(change, TIMEOUT)?.wait()?;
        }
        ["REMOVE", group, id] => {
            local(group)?.change_membership(ConfigChange::new().remove(ReplicaId(id.parse()?)), TIMEOUT)?.wait()?;
        }
        ["REPLACE", group, old, new, at] => {
            let old = ReplicaId(old.parse()?);
            let new = ReplicaId(new.parse()?);
            local(group)?.replace_replica(old, new, HostId(at.parse()?), TIMEOUT)?.wait()?;
        }
        ["JOIN", group, id, ref kind @ ..] if matches!(kind, [] | ["WITNESS"]) => {
            join(store, GroupId(group.parse()?), ReplicaId(id.parse()?), !kind.is_empty())?;
        }
        ["FORGET", group] => host.remove_data(GroupId(group.parse()?))?.wait()?,
        ["CURSOR", "CREATE", group, name] => {
            host.cursor(GroupId(group.parse()?), name)?.create(CursorOptions::default(), TIMEOUT).wait()?;
        }
        _ => return Err(USAGE.into()),
    }
    Ok(Reply::ok())
}

/// Splits a group so that `slot` is the first slot of a group, unless it already is. Returns the group that starts at
/// `slot`.
fn split(store: &'static Store, slot: u64) -> Result<GroupId> {
    if slot >= SLOTS {
        return Err(format!("the slot must be below {SLOTS}").into());
    }
    let owner = keys::owner(store, slot)?;
    let child = GroupId(CHILDREN + slot);
    if owner == child || slot == 0 || store.initial_group(slot - 1) != store.initial_group(slot) {
        return Ok(owner);
    }
    store.host.cluster().split_group(owner, child, MACHINE, &slot.to_le_bytes(), TIMEOUT).wait()?;
    Ok(child)
}

fn join(store: &Store, group: GroupId, replica: ReplicaId, is_witness: bool) -> Result {
    let config = GroupConfig { group, replica, ..store.template.clone() };
    let started = if is_witness {
        store.host.start_witness(ReplicaStart::Join, config).map(drop)
    } else {
        store.start_replica(ReplicaStart::Join, config)
    };
    // If the member was added to the group before this call, it was invited and has started automatically.
    if store.host.replica(group).is_ok_and(|running| running.replica() == replica) { Ok(()) } else { Ok(started?) }
}

/// Returns a reply with one line for each member.
fn members(replica: &Replica) -> Result<Reply> {
    // The read barrier makes the answer current on any host.
    replica.read_index(TIMEOUT)?.wait()?;
    let membership = replica.membership();
    let line = |id| {
        let kind = match membership.kind(id)? {
            ReplicaKind::Voter => "voter",
            ReplicaKind::NonVoting => "nonvoting",
            ReplicaKind::Witness => "witness",
        };
        Some(Reply::Bulk(Some(format!("replica {id} on host {} {kind}", membership.host_of(id)?))))
    };
    Ok(Reply::Array(membership.replicas().filter_map(line).collect()))
}

/// Saves or exports a snapshot that has every acknowledged write.
fn snapshot(replica: &Replica, options: SnapshotOptions) -> Result<Reply> {
    replica.read_index(TIMEOUT)?.wait()?;
    Ok(Reply::Line(match replica.request_snapshot(options, SNAPSHOT_TIMEOUT)?.wait()? {
        SnapshotOutcome::Saved { index } => format!("OK saved at index {index}"),
        SnapshotOutcome::Exported { index, dir } => format!("OK index {index} to {}", dir.display()),
        other => format!("OK {other:?}"),
    }))
}

/// The store ID of this host, or the last known store ID of a peer.
fn store_id(store: &Store, host: HostId) -> Result<Reply> {
    let own = store.host.info();
    let id = if own.host == host { Some(own.store) } else { store.host.peer_store(host) };
    Ok(Reply::Line(id.ok_or_else(|| format!("host {host} has not connected yet"))?.to_string()))
}

fn tls_status(store: &Store) -> Reply {
    let Some(tls) = store.host.tls_status() else { return Reply::Line("mode=off".to_owned()) };
    let line = format!("mode={:?} plaintext={} reconnecting={}", tls.mode, tls.plaintext_connections, tls.reconnecting);
    Reply::Line(line.to_lowercase())
}

/// The host's counters, and a line for each running replica that has keys.
pub(crate) fn info(store: &Store) -> Reply {
    let with_keys = store.host.replicas().into_iter().filter(|replica| replica.machine.is_some());
    let groups: Vec<_> = with_keys.filter_map(|replica| Some(store.host.replica(replica.group).ok()?.info())).collect();
    let sum = |counter: fn(&GroupInfo) -> u64| groups.iter().map(counter).sum::<u64>();
    let host = store.host.info();
    let mut lines = vec![
        format!("groups:{}", host.groups),
        format!("groups_led:{}", host.leaders),
        format!("snapshots_saved:{}", sum(|group| group.snapshots_saved)),
        format!("snapshots_installed:{}", sum(|group| group.snapshots_installed)),
        format!("entries_truncated:{}", sum(|group| group.entries_truncated)),
        format!("log_entries:{}", host.log.entries),
        format!("frames_refused:{}", host.transport.closed_bad),
    ];
    for GroupInfo { group, replica, leader, term, applied, .. } in groups {
        let leader = leader.map_or(0, |leader| leader.0);
        lines.push(format!("group{group}:replica={replica},leader={leader},term={term},applied={applied}"));
    }
    Reply::Bulk(Some(lines.join("\r\n") + "\r\n"))
}
