//! Writes the options of a restore as the flags of `longboat restore`, so that hosts can name how theirs differ.

use super::{RestoreOptions, RestorePlacement};
use longboat_raft::ReplicaKind;

/// The longest text that a store records.
const CHARS_MAX: usize = 4096;

/// The flags that another host needs to get the same cluster.
pub(super) fn of(options: &RestoreOptions) -> String {
    let placement = match &options.placement {
        RestorePlacement::SameHosts => None,
        RestorePlacement::Onto(hosts) => flag("onto", hosts.iter().map(ToString::to_string)),
        RestorePlacement::Hosts(map) => {
            let name = |new: &Option<_>| new.as_ref().map_or_else(|| "none".to_owned(), ToString::to_string);
            flag("hosts", map.iter().map(|(old, new)| format!("{old}={}", name(new))))
        }
        RestorePlacement::Members(members) => {
            let role = |replica| match members.membership.kind(replica) {
                Some(ReplicaKind::Witness) => ":witness",
                _ if members.membership.voters.contains(&replica) => "",
                _ => ":non-voting",
            };
            flag("members", members.membership.hosts.iter().map(|(id, at)| format!("{id}={}{}", at.host, role(*id))))
        }
    };
    let zones = flag("zones", options.zones.iter().map(|(host, zone)| format!("{host}={zone}")));
    let epoch = flag("epoch", options.epoch.iter().map(ToString::to_string));
    let partial = options.allow_partial.then(|| "--allow-partial".to_owned());
    let flags = Vec::from_iter([placement, zones, epoch, partial].into_iter().flatten());
    flags.join(" ").chars().take(CHARS_MAX).collect()
}

fn flag(name: &str, values: impl Iterator<Item = String>) -> Option<String> {
    let values = Vec::from_iter(values);
    (!values.is_empty()).then(|| format!("--{name} {}", values.join(",")))
}
