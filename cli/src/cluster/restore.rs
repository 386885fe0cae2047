//! `longboat cluster restore`.

use super::Session;
use crate::text::Out;
use crate::{Outcome, time_within};
use longboat::{OnlineRestoreReport, ReplacedGroup, RestoreOutcome, RestoredGroup};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::time::Duration;

#[derive(Debug, clap::Args)]
pub(super) struct Restore {
    /// A backup, an export or a directory of exports: a path, or s3://bucket/prefix. The host's process reads it.
    #[arg(long, value_name = "DIR")]
    from: PathBuf,
    /// The groups to restore. By default, all of the backup's that are lost. A deleted group must be named.
    #[arg(long, value_name = "IDS", value_delimiter = ',')]
    groups: Option<Vec<u64>>,
    /// Make every check and show the plan, but change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Replace these groups although they exist. Their later writes are lost, except in a copy on their hosts.
    #[arg(long, requires = "groups")]
    rollback: bool,
    /// Roll back although the old state cannot be kept, as when no replica runs. Copy the groups' storage first.
    #[arg(long, requires = "rollback")]
    overwrite_storage: bool,
    #[command(flatten)]
    source: Source,
    /// How long the restore may go without progress.
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = time_within(1, 604_800_000))]
    timeout: Duration,
}

/// The flags that `cluster init --new --from` has too.
#[derive(Debug, clap::Args)]
pub(super) struct Source {
    /// The hosts that may get the restored replicas. By default, any host.
    #[arg(long, value_name = "HOSTS", value_delimiter = ',', requires = "from")]
    onto: Option<Vec<u64>>,
    /// The factory of the groups for which neither the backup nor the catalog names one. Exports name none.
    #[arg(long, value_name = "NAME", requires = "from")]
    factory: Option<String>,
    /// Accept a backup that lacks groups. They stay missing until you restore or delete them.
    #[arg(long, requires = "from")]
    allow_partial: bool,
}

impl Source {
    pub(super) fn args(&self, host: &Session, from: &Path, timeout: Duration) -> Outcome<Value> {
        Ok(json!({
            "dir": host.target().backup_location(from)?,
            "hosts": self.onto,
            "factory": self.factory,
            "allow_partial": self.allow_partial,
            "timeout_ms": timeout.as_millis() as u64,
        }))
    }
}

impl Restore {
    pub(super) fn run(self, host: &Session) -> Outcome<bool> {
        let mut args = self.source.args(host, &self.from, self.timeout)?;
        args["groups"] = self.groups.into();
        args["dry_run"] = self.dry_run.into();
        args["overwrite_storage"] = self.overwrite_storage.into();
        args["rollback"] = self.rollback.into();
        let (groups, mut fields) = host.request_rows("restore", args)?;
        fields["groups"] = groups.into();
        let report: OnlineRestoreReport = serde_json::from_value(fields.clone())?;
        host.print(&fields, |out| print(out, &report))?;
        Ok(report.is_complete())
    }
}

pub(super) fn print(out: &mut Out, report: &OnlineRestoreReport) -> Outcome<()> {
    let verb = if report.dry_run { "to restore" } else { "restored" };
    let row = |group: &RestoredGroup| {
        let outcome = if group.outcome == RestoreOutcome::Resumed { "restored earlier" } else { verb };
        let hosts = Vec::from_iter(group.voters.iter().map(ToString::to_string)).join(",");
        let index = format!("{}{}", group.index, if group.stale { " (stale)" } else { "" });
        let voters = format!("{}/{}", group.voters.len(), group.voters_wanted);
        [group.group.to_string(), outcome.to_owned(), group.epoch.to_string(), index, voters, hosts]
    };
    if !report.groups.is_empty() {
        let rows = Vec::from_iter(report.groups.iter().map(row));
        out.table(["GROUP", "OUTCOME", "EPOCH", "INDEX", "VOTERS", "HOSTS"], &rows)?;
    }
    let earlier = report.groups.iter().filter(|group| group.outcome == RestoreOutcome::Resumed).count();
    let (new, existing) = (report.groups.len() - earlier, report.existing);
    out.line(format_args!("groups: {new} {verb}, {earlier} restored earlier, {existing} exist and are left alone"))?;
    out.line(format_args!("the backup is {}", crate::backup::moment(report.consistent)))?;
    if report.leaves_others {
        out.line(
            "warning: the restored groups leave the moment of the other groups; data that has moved between them since \
             the backup may be missing, or in both",
        )?;
    }
    if earlier > 0 {
        out.line(
            "groups that were restored earlier keep their writes since then; to roll them back again, name them with \
             --groups and add --rollback",
        )?;
    }
    if !report.unavailable.is_empty() {
        let groups = Vec::from_iter(report.unavailable.iter().map(ToString::to_string)).join(",");
        out.line(format_args!(
            "these groups are left alone, but do not serve: {groups}; start their replicas or run \
             `longboat cluster recover`, or else delete them and repeat the restore"
        ))?;
    }
    if !report.deleted.is_empty() {
        let groups = Vec::from_iter(report.deleted.iter().map(ToString::to_string)).join(",");
        out.line(format_args!("deleted groups are left out; to bring them back, repeat this with --groups {groups}"))?;
    }
    for gap in &report.gaps {
        out.line(format_args!("after this restore {gap}"))?;
    }
    if !report.gaps.is_empty() && report.deleted.is_empty() {
        out.line(
            "if `longboat cluster ranges` keeps showing them, repeat the restore without --groups, newest backup \
             first; keys that have split off since a backup return only with a rollback of their ancestor",
        )?;
    }
    for group in &report.returning {
        out.line(format_args!(
            "warning: after this restore the retired range {group} may serve again, with the rows that it had when it \
             merged; a backup from after that merge has later ones, and should be restored first"
        ))?;
    }
    if report.groups.iter().any(|group| group.voters.len() < group.voters_wanted) {
        out.line("some groups lack voters, which the controller adds; if too few hosts take replicas, add hosts")?;
    }
    if report.other_timeline {
        out.line(
            "warning: the backup is of another timeline: it precedes a restore of this cluster, or was taken from a copy \
             of it",
        )?;
    }
    if !report.replaced.is_empty() && report.groups.iter().any(|group| !group.is_range) {
        out.line(
            "warning: outside the range store, only the splits of these groups were checked; if the application has \
             merged them or moved their keys since the backup, name every group that had those keys then, and also \
             delete those that have them now",
        )?;
    }
    for ReplacedGroup { group, kept, .. } in &report.replaced {
        let Some(kept) = kept else {
            out.line(format_args!("group {group} {} replaced", if report.dry_run { "is to be" } else { "was" }))?;
            continue;
        };
        let files = Vec::from_iter(kept.export.iter().chain(&kept.log).map(|path| path.display().to_string()));
        out.line(format_args!(
            "group {group} was replaced; host {} keeps {} in {}",
            kept.host,
            if kept.export.is_some() { "its old state" } else { "only its log" },
            files.join(" and ")
        ))?;
    }
    let stored = Vec::from_iter(report.groups.iter().filter(|it| !it.stored.is_empty()).map(|it| it.group.to_string()));
    if !stored.is_empty() {
        out.line(format_args!(
            "no factory manages these groups, so they serve once the application starts their replicas, as with \
             `resume_all` or a restart of its hosts; if a factory is to manage them instead, run `longboat cluster restore` \
             with --factory, --rollback, --overwrite-storage and --groups {}",
            stored.join(",")
        ))?;
    }
    if report.dry_run { out.line("dry run: nothing was changed") } else { Ok(()) }
}
