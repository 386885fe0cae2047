//! `longboat backup`: backs up a running host, and checks backups.

mod abandon;
mod bar;
pub(crate) mod restore;

use crate::target::RunningHost;
use crate::text::{self, Out};
use crate::{Outcome, time_within};
use bar::Bar;
use clap::{Args, Subcommand};
use longboat::{BackupGroup, BackupManifest, BackupVerification, HostId, SkippedGroup};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

/// What to do about a backup whose only fault is in the keys of its exports. It cannot be resumed.
const OWNERSHIP_REMEDY: &str = "back up into a new directory once `longboat cluster health` exits with 0";

/// How long the host may send nothing. It reports several times per second, except while it checks one large export.
const SILENCE_MAX: Duration = Duration::from_secs(3600);

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub(crate) struct Backup {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    target: RunningHost,
    /// A new or empty directory, or an interrupted or incomplete backup to resume. The host's process writes it.
    #[arg(long, value_name = "DIR", required = true)]
    to: Option<PathBuf>,
    #[command(flatten)]
    limits: Limits,
    /// Succeed even if groups are skipped because this host has only their witness, or no member, or if the
    /// ranges in the backup have gaps or overlaps.
    #[arg(long, visible_alias = "allow-partial")]
    allow_witnesses: bool,
    /// Print one line of JSON.
    #[arg(long)]
    json: bool,
}

/// The flags that backups of a host and of a cluster share.
#[derive(Debug, Args)]
pub(crate) struct Limits {
    /// How long each group may take to pass its read barrier, at most 1h.
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = time_within(1, 3_600_000))]
    timeout: Duration,
    /// How long each group's export may take, at most 7d.
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = time_within(1, 604_800_000))]
    export_timeout: Duration,
    /// Export groups whose read barrier times out, such as those without a quorum. They may lack acknowledged writes.
    #[arg(long)]
    pub(crate) allow_stale: bool,
}

impl Limits {
    /// Returns `dir`, which is absolute or a URL, and the request's fields.
    pub(crate) fn request(&self, host: &RunningHost, dir: String) -> Outcome<(PathBuf, Value)> {
        if let Some(data_dir) = host.data_dir() {
            let is_in = |outer: &Path| std::path::absolute(outer).is_ok_and(|outer| Path::new(&dir).starts_with(outer));
            if let Some(own) = ["exports", "snapshots"].map(|name| data_dir.join(name)).iter().find(|own| is_in(own)) {
                return Err(format!("the host deletes what it does not need in {own:?}; use another directory").into());
            } else if is_in(data_dir) {
                text::note("warning: the backup is inside the data directory, and would be lost with it; move it away");
            }
        }
        let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let request = json!({
            "dir": dir,
            "timeout_ms": millis(self.timeout),
            "export_timeout_ms": millis(self.export_timeout),
            "allow_stale": self.allow_stale,
        });
        Ok((dir.into(), request))
    }
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Check every byte of a backup; fail if it is unfinished or corrupt, or is a cluster backup that lacks groups.
    Verify(Verify),
    /// List the groups of a backup from its manifest.
    Inspect(Target),
    /// Let a stopped host bootstrap groups that a restore left out. They will be empty.
    Abandon(abandon::Abandon),
}

#[derive(Debug, Args)]
struct Target {
    /// The backup directory, or s3://bucket/prefix with the credentials in this command's environment.
    dir: PathBuf,
    /// Print one line of JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
struct Verify {
    #[command(flatten)]
    target: Target,
    /// Succeed even if a cluster backup lacks groups.
    #[arg(long)]
    allow_partial: bool,
}

/// Runs the command and returns whether it fully succeeded.
pub(crate) fn run(backup: &Backup) -> Outcome<bool> {
    match &backup.command {
        None => create(backup),
        Some(Command::Verify(args)) => verify(args),
        Some(Command::Inspect(target)) => inspect(target),
        Some(Command::Abandon(abandon)) => abandon::run(abandon).map(|()| true),
    }
}

fn create(backup: &Backup) -> Outcome<bool> {
    let (client, to) = (backup.target.client()?, backup.to.as_ref().expect("required without a subcommand"));
    let (dir, mut request) = backup.limits.request(&backup.target, backup.target.absolute(to)?)?;
    request["command"] = "backup".into();
    let mut bar = Bar::default();
    let result = crate::admin::request(&client, &request, SILENCE_MAX, |progress| {
        // A newer host may report a phase that this build does not know.
        if let Ok(progress) = serde_json::from_value(progress) {
            bar.show(progress);
        }
    })?;
    drop(bar);
    report(&dir, result, backup.limits.allow_stale, backup.allow_witnesses, backup.json)
}

/// Prints the host's answer, and returns whether the backup is good enough.
pub(crate) fn report(
    dir: &Path,
    mut result: Value,
    allow_stale: bool,
    allow_partial: bool,
    json: bool,
) -> Outcome<bool> {
    let manifest: BackupManifest = serde_json::from_value(result["manifest"].take())?;
    let reused = result["groups_reused"].as_u64().unwrap_or(0);
    let silent: Vec<HostId> = serde_json::from_value(result["unreachable"].take())?;
    let may_lack_writes = manifest.groups.iter().any(|group| group.stale) || !manifest.unreachable.is_empty();
    let is_fixable =
        manifest.skipped.iter().any(|group| !group.cause.needs_other_host()) || (may_lack_writes && !allow_stale);
    let ok = !is_fixable && (allow_partial || (manifest.skipped.is_empty() && manifest.ownership_faults.is_empty()));
    warn_of_gaps(&manifest);
    for host in silent.iter().filter(|host| !manifest.unreachable.contains(host)) {
        text::note(match manifest.cluster {
            Some(_) => format!("warning: host {host} did not answer; its groups were taken from the catalog's list"),
            None => format!("warning: host {host} did not list its groups; a group that only it has would be missed"),
        });
    }
    Out::with(|out| {
        if json {
            let mut fields = fields(dir, &manifest, ok);
            fields["groups_reused"] = reused.into();
            return out.json(&fields);
        }
        out.line(summary(dir, &manifest))?;
        if reused > 0 {
            out.line(format_args!("resumed: {reused} groups were kept from an earlier attempt"))?;
        }
        Ok(())
    })?;
    if is_fixable {
        text::note(format_args!("longboat: the backup is incomplete; fix the problems above and repeat the command"));
    } else if !ok && !manifest.skipped.is_empty() {
        text::note(format_args!(
            "longboat: this backup is usable; back up the skipped groups on other hosts. With --allow-partial, the next one exits with 0"
        ));
    } else if !ok {
        text::note(format_args!("longboat: the backup is incomplete; {OWNERSHIP_REMEDY}"));
    }
    Ok(ok)
}

fn verify(Verify { target: Target { dir, json }, allow_partial }: &Verify) -> Outcome<bool> {
    let BackupVerification { manifest, corrupt, .. } = longboat::verify_backup(dir, Bar::callback())?;
    warn_of_gaps(&manifest);
    corrupt.iter().for_each(|(_, error)| text::note(format_args!("longboat: {error}")));
    // A host's backup is not meant to hold the groups of other hosts.
    let lacks_groups = !manifest.ownership_faults.is_empty()
        || (manifest.cluster.is_some() && !(manifest.skipped.is_empty() && manifest.unreachable.is_empty()));
    let ok = corrupt.is_empty() && (*allow_partial || !lacks_groups);
    if lacks_groups && !allow_partial {
        let is_stale = manifest.groups.iter().any(|export| export.stale);
        let can_resume = is_stale || !manifest.skipped.is_empty() || !manifest.unreachable.is_empty();
        let remedy = if can_resume && manifest.cluster.is_some() {
            "resume it with `longboat cluster backup`"
        } else {
            OWNERSHIP_REMEDY
        };
        text::note(format_args!("longboat: the backup is incomplete; {remedy}, or accept it with --allow-partial"));
    }
    Out::with(|out| {
        if *json {
            let mut fields = fields(dir, &manifest, ok);
            let rows = corrupt.iter().map(|(group, error)| json!({ "group": group.0, "error": error.to_string() }));
            fields["corrupt"] = rows.collect();
            return out.json(&fields);
        }
        out.line(summary(dir, &manifest))?;
        out.line(format_args!("verified: {} intact, {} corrupt", manifest.groups.len() - corrupt.len(), corrupt.len()))
    })?;
    Ok(ok)
}

fn inspect(Target { dir, json }: &Target) -> Outcome<bool> {
    let manifest = longboat::inspect_backup(dir)?;
    Out::with(|out| {
        if *json {
            return out.json(&serde_json::to_value(&manifest)?);
        }
        out.line(summary(dir, &manifest))?;
        for BackupGroup { group, epoch, index, stale, bytes, .. } in &manifest.groups {
            let stale = if *stale { ", stale" } else { "" };
            out.line(format_args!("  group {group}: index {index}, epoch {epoch}, {bytes} bytes{stale}"))?;
        }
        for host in &manifest.unreachable {
            out.line(format_args!("  host {host}: did not list its groups"))?;
        }
        manifest.skipped.iter().try_for_each(|g| out.line(format_args!("  group {}: skipped: {}", g.group, g.reason)))
    })?;
    Ok(true)
}

fn warn_of_skipped(groups: &[SkippedGroup]) {
    for skipped in groups {
        text::note(format_args!("warning: group {} is not in the backup: {}", skipped.group, skipped.reason));
    }
}

/// Names each group that the backup lacks or holds without a read barrier, and each host that may have more.
fn warn_of_gaps(manifest: &BackupManifest) {
    warn_of_skipped(&manifest.skipped);
    manifest.ownership_faults.iter().for_each(|fault| text::note(format_args!("warning: in the backup, {fault}")));
    for host in &manifest.unreachable {
        text::note(format_args!(
            "warning: host {host} did not list its groups, or may have lost some while the catalog does not answer; the backup may lack them"
        ));
    }
    for export in manifest.groups.iter().filter(|export| export.stale) {
        text::note(format_args!(
            "warning: group {} was exported without a read barrier and may lack acknowledged writes",
            export.group
        ));
    }
}

fn started(manifest: &BackupManifest) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(manifest.started_unix_s)).to_string()
}

fn cluster_id(manifest: &BackupManifest) -> Option<String> {
    manifest.cluster.as_ref().map(|cluster| format!("{:032x}", cluster.id))
}

fn summary(dir: &Path, manifest: &BackupManifest) -> String {
    let subject = cluster_id(manifest).map_or_else(|| format!("host {}", manifest.host), |id| format!("cluster {id}"));
    let title = format!("{}: backup {:016x} of {subject} as of {}", dir.display(), manifest.id, started(manifest));
    if manifest.finished_unix_s.is_none() {
        return format!("{title}: unfinished");
    }
    let (groups, skipped) = (manifest.groups.len(), manifest.skipped.len());
    let incomplete = if manifest.is_complete() { "" } else { "; incomplete" };
    format!("{title}: {groups} groups, {}, {skipped} skipped{incomplete}", text::size(manifest.bytes() as f64))
}

/// The JSON fields that all commands share.
fn fields(dir: &Path, manifest: &BackupManifest, ok: bool) -> Value {
    let stale = manifest.groups.iter().filter(|export| export.stale).map(|export| export.group.0);
    json!({
        "dir": dir.to_string_lossy(),
        "ok": ok,
        "id": format!("{:016x}", manifest.id),
        "host": manifest.host.0,
        "cluster": cluster_id(manifest),
        "started": started(manifest),
        "complete": manifest.is_complete(),
        "groups": manifest.groups.len(),
        "bytes": manifest.bytes(),
        "skipped": manifest.skipped,
        "unreachable": manifest.unreachable,
        "ownership_faults": manifest.ownership_faults,
        "stale": stale.collect::<Vec<_>>(),
    })
}
