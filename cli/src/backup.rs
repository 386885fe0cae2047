//! `longboat backup`: checks backups. `longboat cluster backup` reports in the same words.

mod bar;

use crate::Outcome;
use crate::text::{self, Out};
use clap::{Args, Subcommand};
use longboat::{BackupGroup, BackupManifest, BackupVerification, HostId, SkippedGroup};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

/// What to do about a backup whose only fault is in the keys of its exports. Such a backup cannot be resumed.
const OWNERSHIP_REMEDY: &str = "back up into a new directory once `longboat cluster health` exits with 0";

#[derive(Debug, Subcommand)]
pub(crate) enum Backup {
    /// Check every byte of a backup; fail if it is unfinished or corrupt, or is a cluster backup that lacks selected
    /// groups.
    Verify(Verify),
    /// List the groups of a backup from its manifest.
    Inspect(Target),
}

#[derive(Debug, Args)]
pub(crate) struct Target {
    /// The backup directory, or s3://bucket/prefix with the credentials in this command's environment.
    dir: PathBuf,
    /// Print one line of JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Verify {
    #[command(flatten)]
    target: Target,
    /// Succeed even if a cluster backup lacks groups.
    #[arg(long)]
    allow_partial: bool,
}

/// Runs the command and returns whether it fully succeeded.
pub(crate) fn run(backup: &Backup) -> Outcome<bool> {
    match backup {
        Backup::Verify(args) => verify(args),
        Backup::Inspect(target) => inspect(target),
    }
}

/// Prints the host's answer to a backup, and returns whether the backup is good enough.
pub(crate) fn report(dir: &Path, mut result: Value, allow_stale: bool, json: bool) -> Outcome<bool> {
    let mut manifest: BackupManifest = serde_json::from_value(result["manifest"].take())?;
    if result["consistent"] == true && !manifest.consistent {
        text::note("note: the backup is one moment, but manifests record that only once the upgrade is finalized");
        manifest.consistent = true;
    }
    let reused = result["groups_reused"].as_u64().unwrap_or(0);
    let silent: Vec<HostId> = serde_json::from_value(result["unreachable"].take())?;
    let may_lack_writes = manifest.groups.iter().any(|group| group.stale) || !manifest.unreachable.is_empty();
    let is_fixable = lacking(&manifest).next().is_some() || (may_lack_writes && !allow_stale);
    let ok = !is_fixable && manifest.ownership_faults.is_empty();
    warn_of_gaps(&manifest);
    for host in silent.iter().filter(|host| !manifest.unreachable.contains(host)) {
        text::note(format_args!("warning: host {host} did not answer; its groups were taken from the catalog's list"));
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
    } else if !ok {
        text::note(format_args!("longboat: the backup is incomplete; {OWNERSHIP_REMEDY}"));
    }
    Ok(ok)
}

fn verify(Verify { target: Target { dir, json }, allow_partial }: &Verify) -> Outcome<bool> {
    let BackupVerification { manifest, corrupt, .. } = longboat::verify_backup(dir, bar::callback())?;
    warn_of_gaps(&manifest);
    corrupt.iter().for_each(|(_, error)| text::note(format_args!("longboat: {error}")));
    // A host's backup is not meant to hold the groups of other hosts.
    let lacks_groups = !manifest.ownership_faults.is_empty()
        || (manifest.cluster.is_some() && (lacking(&manifest).next().is_some() || !manifest.unreachable.is_empty()));
    let ok = corrupt.is_empty() && (*allow_partial || !lacks_groups);
    if lacks_groups && !allow_partial {
        let is_stale = manifest.groups.iter().any(|export| export.stale);
        let can_resume = is_stale || lacking(&manifest).next().is_some() || !manifest.unreachable.is_empty();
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
            let mut fields = serde_json::to_value(&manifest)?;
            fields["consistent"] = manifest.consistent.into();
            return out.json(&fields);
        }
        out.line(summary(dir, &manifest))?;
        for BackupGroup { group, epoch, index, stale, bytes, .. } in &manifest.groups {
            let stale = if *stale { ", stale" } else { "" };
            out.line(format_args!("  group {group}: index {index}, epoch {epoch}, {bytes} bytes{stale}"))?;
        }
        for host in &manifest.unreachable {
            out.line(format_args!("  host {host}: did not list its groups"))?;
        }
        lacking(&manifest).try_for_each(|g| out.line(format_args!("  group {}: skipped: {}", g.group, g.reason)))
    })?;
    Ok(true)
}

/// The skipped groups that the backup was meant to hold.
fn lacking(manifest: &BackupManifest) -> impl Iterator<Item = &SkippedGroup> {
    manifest.skipped.iter().filter(|skipped| !skipped.is_unselected())
}

/// Names each group that the backup lacks or holds without a read barrier, and each host that may have more groups.
fn warn_of_gaps(manifest: &BackupManifest) {
    for skipped in lacking(manifest) {
        text::note(format_args!("warning: group {} is not in the backup: {}", skipped.group, skipped.reason));
    }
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
    let (groups, skipped) = (manifest.groups.len(), lacking(manifest).count());
    let unselected = match manifest.skipped.len() - skipped {
        0 => String::new(),
        count => format!(", {count} not selected"),
    };
    let size = text::size(manifest.bytes() as f64);
    let caveat = if skipped > 0 || !manifest.ownership_faults.is_empty() {
        "; incomplete"
    } else if manifest.has_all_selected() {
        ""
    } else {
        "; may lack writes"
    };
    format!("{title}: {groups} groups, {size}, {skipped} skipped{unselected}{caveat}; {}", moment(manifest.consistent))
}

/// Says whether a backup is one moment across its groups.
pub(crate) fn moment(is_consistent: bool) -> &'static str {
    if is_consistent { "one moment" } else { "not known to be one moment" }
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
        "consistent": manifest.consistent,
        "groups": manifest.groups.len(),
        "bytes": manifest.bytes(),
        "skipped": Vec::from_iter(lacking(manifest)),
        "unselected": manifest.skipped.iter().filter(|skipped| skipped.is_unselected()).count(),
        "unreachable": manifest.unreachable,
        "ownership_faults": manifest.ownership_faults,
        "stale": stale.collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_that_only_has_a_stale_export_is_not_called_incomplete() {
        let export = json!({ "group": 1, "epoch": 1, "index": 5, "stale": true, "bytes": 9, "checksum": 0 });
        let manifest = json!({
            "id": "5f0c9d2e41b7a386", "host": 1, "store": "9b1f4c7e2a6d48c3b05e71aa4c420002",
            "started_unix_s": 1, "finished_unix_s": 2, "groups": [export], "skipped": [],
        });
        let text = summary(Path::new("copy"), &serde_json::from_value(manifest).expect("it is a manifest"));
        assert!(text.contains("; may lack writes") && !text.contains("incomplete"), "{text}");
    }
}
