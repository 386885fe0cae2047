//! `longboat restore`: restores a backup into the data directory of a new or stopped host.

use super::bar::Bar;
use crate::text::{self, Out};
use crate::{Host, Outcome, members};
use clap::Args;
use longboat::{
    BackupError, GroupEpoch, GroupId, HostId, ImportError, Imported, InitialMembers, RestoreOptions, RestorePlacement,
};
use std::collections::BTreeMap;
use std::path::PathBuf;

type HostMap = BTreeMap<HostId, Option<HostId>>;

#[derive(Debug, Args)]
pub(crate) struct Restore {
    #[command(flatten)]
    host: Host,
    /// The backup directory.
    #[arg(long, value_name = "DIR")]
    from: PathBuf,
    /// The new ID of every old host, or `none` to drop its members [default: the same IDs]
    #[arg(long, value_name = "OLD=NEW,..", value_parser = parse_hosts, conflicts_with = "members")]
    hosts: Option<HostMap>,
    /// Give every group these members instead. A replica that moves to another host needs a new ID.
    #[arg(long, value_name = "ID=HOST[:witness|:non-voting],..", value_parser = members::parse)]
    members: Option<InitialMembers>,
    /// Spread the members over these hosts, which may be more or fewer than before.
    #[arg(long, value_name = "HOST,..", value_delimiter = ',', value_parser = clap::value_parser!(u64).range(1..), conflicts_with_all = ["hosts", "members"])]
    onto: Option<Vec<u64>>,
    /// The zones of hosts of --onto, the same on every host [default: those in a cluster backup]
    #[arg(long, value_name = "HOST=ZONE,..", value_delimiter = ',', value_parser = parse_zone, requires = "onto")]
    zones: Vec<(HostId, String)>,
    /// New epoch, the same on every host. Increase it to restore over an earlier restore [default: each group's epoch + 1, or above its deletion if it has no other host]
    #[arg(long)]
    epoch: Option<u64>,
    /// Restore only these groups.
    #[arg(long, value_name = "ID,..", value_delimiter = ',')]
    groups: Option<Vec<u64>>,
    /// Restore a backup that lacks some groups. The host will refuse to bootstrap them.
    #[arg(long)]
    allow_partial: bool,
    /// Keep groups that the backup does not know, even if they may have been split off a restored group.
    #[arg(long)]
    allow_unknown_groups: bool,
    /// With a cluster backup, remove the groups that it does not know, with their data.
    #[arg(long, conflicts_with_all = ["allow_unknown_groups", "groups"])]
    remove_unknown_groups: bool,
    /// Make every check and show what would be restored, but change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Print one line of JSON.
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(restore: Restore) -> Outcome<()> {
    let Restore { host, from, hosts, members, epoch, groups, allow_partial, allow_unknown_groups, json, .. } = restore;
    let onto = restore.onto.map(|hosts| RestorePlacement::Onto(hosts.into_iter().map(HostId).collect()));
    let (mut options, is_onto) = (RestoreOptions::default(), onto.is_some());
    options.placement =
        hosts.map(RestorePlacement::Hosts).or(members.map(RestorePlacement::Members)).or(onto).unwrap_or_default();
    options.zones = restore.zones.into_iter().collect();
    options.epoch = epoch.map(GroupEpoch);
    let is_selective = groups.is_some();
    options.groups = groups.map(|groups| groups.into_iter().map(GroupId).collect());
    options.allow_partial = allow_partial;
    options.allow_unknown_groups = allow_unknown_groups;
    options.remove_unknown_groups = restore.remove_unknown_groups;
    options.dry_run = restore.dry_run;
    let is_new = !host.data_dir.join("store").exists();
    let report = longboat::restore_backup(&host.config(), &from, options, Bar::callback()).map_err(|error| {
        if let BackupError::Partial(skipped) = &error {
            super::warn_of_skipped(skipped);
        }
        remedy(&error, is_onto).map_or_else(|| error.to_string(), |flag| format!("{error} ({flag})"))
    })?;
    super::warn_of_gaps(&report.manifest);
    for Imported { group, epoch: chosen, .. } in report.restored.iter().filter(|_| epoch.is_none()) {
        let exports = &report.manifest.groups;
        if exports.binary_search_by_key(group, |export| export.group).is_ok_and(|at| chosen.0 > exports[at].epoch.0 + 1)
        {
            text::note(format_args!("warning: group {group} gets epoch {chosen}, above that of its deletion"));
        }
    }
    let (restored, earlier) = (report.restored.len(), report.restored.iter().filter(|group| group.was_done).count());
    Out::with(|out| {
        if json {
            let mut fields = super::fields(&from, &report.manifest, true);
            fields["restored"] = report.restored.iter().map(crate::show::imported_fields).collect();
            fields["elsewhere"] = report.elsewhere.iter().map(|group| group.0).collect();
            fields["unrestored"] = report.unrestored.iter().map(|group| group.0).collect();
            fields["removed"] = report.removed.iter().map(|group| group.0).collect();
            fields["moved_away"] = report.moved_away.iter().map(|group| group.0).collect();
            fields["hosts"] = report.hosts.iter().map(|host| host.0).collect();
            fields["new_directory"] = is_new.into();
            fields["dry_run"] = restore.dry_run.into();
            return out.json(&fields);
        }
        out.line(super::summary(&from, &report.manifest))?;
        let verb = if restore.dry_run { "would restore" } else { "restored" };
        out.line(format_args!("{verb} {restored} groups to {} as host {}", host.data_dir.display(), host.host_id))?;
        if is_new {
            out.line("that directory had no host's data; if you expected some, check --data-dir")?;
        }
        if earlier > 0 {
            out.line(format_args!("{earlier} of them had already been restored and were left as they are"))?;
        }
        for (groups, reason) in
            [(&report.removed, "the backup lacks them"), (&report.moved_away, "other hosts get them")]
        {
            if groups.is_empty() {
                continue;
            }
            let verb = if restore.dry_run { "would remove" } else { "removed" };
            let groups = Vec::from_iter(groups.iter().map(GroupId::to_string)).join(",");
            out.line(format_args!("{verb} these groups with their data, since {reason}: {groups}"))?;
        }
        if !report.elsewhere.is_empty() {
            out.line(format_args!("{} other groups have no member on this host", report.elsewhere.len()))?;
        }
        if !report.hosts.is_empty() {
            let hosts: Vec<_> = report.hosts.iter().map(HostId::to_string).collect();
            out.line(format_args!(
                "restore hosts {} with the same flags, check that each prints these hosts, then start them in any order",
                hosts.join(",")
            ))?;
        }
        if !is_selective {
            out.line("if the cluster still serves and only this disk was lost, start the host empty instead")?;
        }
        if is_selective {
            out.line(
                "they serve once the cluster has checked them; start the hosts, and see `longboat cluster health`",
            )?;
        }
        if report.manifest.cluster.is_none() {
            out.line(
                "without a catalog, only hosts that reach each other are compared: use the same flags on each, and start \
                 this one while the others can answer",
            )?;
        }
        if !report.unrestored.is_empty() && (report.hosts.is_empty() || !report.manifest.skipped.is_empty()) {
            out.line(super::abandon::unrestored_line(&report.unrestored))?;
        }
        if restore.dry_run { out.line("dry run: nothing was changed") } else { Ok(()) }
    })
}

/// The flag that an error's message alludes to, or a remedy that only a restore has.
fn remedy(error: &BackupError, is_onto: bool) -> Option<String> {
    Some(match error {
        BackupError::Partial(_) | BackupError::Unreachable(_) => "--allow-partial".to_owned(),
        BackupError::UnknownGroups(_) => "--allow-unknown-groups".to_owned(),
        BackupError::NotInBackup(_) => "--remove-unknown-groups".to_owned(),
        BackupError::SplitSinceBackup(_) => "if this backup has both, --groups without the child".to_owned(),
        BackupError::TooFewHosts { .. } => "--onto HOST,.., or --members for smaller groups".to_owned(),
        BackupError::LostMembers { .. } => "--onto HOST,..".to_owned(),
        BackupError::NothingToRestore(_) | BackupError::HostMap(_) if is_onto => "--onto HOST,..".to_owned(),
        BackupError::NothingToRestore(_) | BackupError::HostMap(_) => "--hosts OLD=NEW,..".to_owned(),
        BackupError::Import { source, .. } => match **source {
            ImportError::EpochTaken { found, .. } => format!(
                "--epoch {}, with all hosts of the restore stopped and restored alike; a single host rejoins the others \
                 by starting with an empty data directory, and by `longboat repair HOST`; keep its old directory",
                found.0 + 1
            ),
            ImportError::Removed { .. } => {
                "name the new IDs with --members, such as 11=1,12=2,13=3; to roll back every group, restore into empty data directories on all hosts".to_owned()
            }
            _ => return None,
        },
        _ => return None,
    })
}

/// Reads `HOST=ZONE`.
fn parse_zone(text: &str) -> Result<(HostId, String), String> {
    let pair = text.split_once('=').and_then(|(host, zone)| Some((HostId(host.parse().ok()?), zone.to_owned())));
    pair.filter(|(_, zone)| !zone.is_empty()).ok_or_else(|| "expected HOST=ZONE".to_owned())
}

/// Reads `OLD=NEW,..`, where `NEW` may be `none`.
fn parse_hosts(text: &str) -> Result<HostMap, String> {
    let mut map = HostMap::new();
    for pair in text.split(',') {
        let invalid = || format!("'{pair}' is not OLD=NEW or OLD=none with nonzero host IDs");
        let id = |text: &str| text.trim().parse().ok().filter(|id| *id > 0).map(HostId).ok_or_else(invalid);
        let (old, new) = pair.split_once('=').ok_or_else(invalid)?;
        let (old, new) = (id(old)?, if new.trim() == "none" { None } else { Some(id(new)?) });
        if map.insert(old, new).is_some() {
            return Err(format!("host {old} is listed twice"));
        }
    }
    Ok(map)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_maps_are_parsed_and_mistakes_are_named() {
        assert_eq!(parse_hosts("1=4, 2=none"), Ok([(HostId(1), Some(HostId(4))), (HostId(2), None)].into()));
        for invalid in ["", "1", "1=", "0=1", "1=0", "none=1", "1=2,,3=4"] {
            assert!(parse_hosts(invalid).is_err_and(|error| error.contains("is not OLD=NEW")), "{invalid}");
        }
        assert_eq!(parse_hosts("1=4,1=5"), Err("host 1 is listed twice".to_owned()));
    }
}
