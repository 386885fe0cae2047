//! The text and JSON output of `longboat snapshot`.

use crate::Outcome;
use crate::text::{Out, note};
use longboat::{Exported, MachineKind, ReplicaKind, SnapshotError, SnapshotInfo, SplitChild};
use serde_json::{Value, json};
use std::path::Path;

pub(crate) const fn kind_of(kind: ReplicaKind) -> &'static str {
    match kind {
        ReplicaKind::Voter => "voter",
        ReplicaKind::NonVoting => "non-voting",
        ReplicaKind::Witness => "witness",
    }
}

const fn machine_of(kind: MachineKind) -> &'static str {
    match kind {
        MachineKind::Exclusive => "exclusive",
        MachineKind::Concurrent => "concurrent",
        MachineKind::OnDisk => "on-disk",
    }
}

fn child_ids(splits: &[SplitChild]) -> Value {
    splits.iter().map(|split| split.child.0).collect()
}

fn fields(dir: &Path, info: &SnapshotInfo) -> Value {
    let members = info.members();
    let members = members.iter().map(|m| json!({ "replica": m.replica.0, "host": m.host.0, "kind": kind_of(m.kind) }));
    let files = info.files.iter().map(|(id, bytes)| json!({ "id": id, "bytes": bytes }));
    json!({
        "dir": dir.to_string_lossy(),
        "ok": true,
        "group": info.group.0,
        "epoch": info.epoch.0,
        "index": info.meta.pos.index.0,
        "term": info.meta.pos.term.0,
        "members": members.collect::<Vec<_>>(),
        "removed": info.meta.membership.removed.iter().map(|r| r.0).collect::<Vec<_>>(),
        "joint": info.meta.membership.is_joint(),
        "change_id": info.meta.membership.change_id.0,
        "machine": machine_of(info.kind),
        "compression": info.compression,
        "file_bytes": info.file_bytes,
        "state_bytes": info.state_bytes,
        "sessions": info.sessions,
        "parent": info.parent.map(|link| link.parent.0),
        "children": child_ids(&info.children),
        "files": files.collect::<Vec<_>>(),
    })
}

/// Prints an export's metadata.
pub(crate) fn inspected(out: &mut Out, dir: &Path, info: &SnapshotInfo, json: bool) -> Outcome<()> {
    if json {
        return out.json(&fields(dir, info));
    }
    out.line(dir.display())?;
    out.field("group", format!("{}, in epoch {}", info.group, info.epoch))?;
    out.field("position", format!("index {}, term {}", info.meta.pos.index, info.meta.pos.term))?;
    let joint = if info.meta.membership.is_joint() { ", joint" } else { "" };
    out.field("membership", format!("change {}{joint}", info.meta.membership.change_id))?;
    for member in info.members() {
        out.line(format!("    replica {} on host {}, {}", member.replica, member.host, kind_of(member.kind)))?;
    }
    let parent = info.parent.map(|link| ("parent", link.parent, link.index));
    for (name, group, index) in
        parent.into_iter().chain(info.children.iter().map(|link| ("child", link.child, link.index)))
    {
        out.field(name, format!("group {group}, split at index {index}"))?;
    }
    out.field("state machine", machine_of(info.kind))?;
    out.field("sessions", info.sessions)?;
    out.field("size", format!("{} bytes, {} on disk ({})", info.state_bytes, info.file_bytes, info.compression))?;
    info.files.iter().try_for_each(|(id, bytes)| out.field(&format!("file {id}"), format!("{bytes} bytes")))
}

/// Prints a new export's metadata. If it may be `stale`, this warns of the entries that it lacks.
pub(crate) fn exported(out: &mut Out, dir: &Path, stale: Option<&Exported>, json: bool) -> Outcome<()> {
    let info = &longboat::inspect_snapshot(dir)?;
    let index = info.meta.pos.index;
    let (last_index, later_splits) = stale.map_or((index, &[][..]), |stale| (stale.last_index, &stale.later_splits));
    if last_index > index {
        note(format_args!(
            "warning: the export ends at index {index}, but the log goes to {last_index}, so acknowledged writes may be \
             missing; to include them, start the host and run `longboat cluster backup`"
        ));
    }
    for SplitChild { child, index, .. } in later_splits {
        note(format_args!(
            "warning: group {child} split off at index {index}, and the export still has its part, so do not restore both; \
             to export both halves, start the host and run `longboat cluster backup --allow-stale`"
        ));
    }
    if json {
        let mut fields = fields(dir, info);
        fields["last_index"] = last_index.0.into();
        fields["later_splits"] = child_ids(later_splits);
        return out.json(&fields);
    }
    inspected(out, dir, info, false)
}

/// Reports a valid export.
pub(crate) fn verified(out: &mut Out, dir: &Path, info: &SnapshotInfo, json: bool) -> Outcome<()> {
    let (group, index) = (info.group.0, info.meta.pos.index.0);
    if json {
        return out.json(&json!({ "dir": dir.to_string_lossy(), "ok": true, "group": group, "index": index }));
    }
    out.line(format!("{}: ok, group {group} at index {index}", dir.display()))
}

/// Reports an invalid export.
pub(crate) fn damaged(out: &mut Out, dir: &Path, error: &SnapshotError, json: bool) -> Outcome<()> {
    if json {
        return out.json(&json!({ "dir": dir.to_string_lossy(), "ok": false, "error": error.to_string() }));
    }
    note(format_args!("longboat: {}: {error}", dir.display()));
    Ok(())
}
