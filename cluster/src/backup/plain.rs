//! Describes an export, or a directory of exports, as a backup without a cluster, so that a restore reads all sources
//! alike.

use super::service::FILES;
use super::{BackupError, BackupGroup, BackupManifest};
use longboat_io::SharedDisk;
use longboat_raft::{GroupId, HostId, StoreId, stable_hash};
use longboat_rsm::snapshot::{Content, SnapshotError, open_export_anywhere};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

/// The export in `dir`, or else the exports in its subdirectories. The directories of interrupted exports do not count.
pub(super) fn find(disk: &SharedDisk, dir: &Path) -> Result<BTreeMap<GroupId, PathBuf>, BackupError> {
    let is_export = |dir: &Path| FILES.iter().any(|file| disk.exists(&dir.join(file)).unwrap_or(false));
    let is_finished = |name: &PathBuf| !name.to_string_lossy().starts_with('.') && !is_temporary(name);
    let mut dirs = vec![dir.to_owned()];
    if !is_export(dir) {
        dirs = disk.list(dir)?.into_iter().filter(is_finished).map(|name| dir.join(name)).collect();
        dirs.retain(|dir| is_export(dir));
    }
    let mut found = BTreeMap::new();
    for dir in dirs {
        let group = describe(disk, &dir)?.group;
        if let Some(other) = found.insert(group, dir.clone()) {
            let (one, other) = (dir.display(), other.display());
            let text = format!("{one} and {other} are both exports of group {group}; name one, or move the other away");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, text).into());
        }
    }
    Ok(found)
}

fn is_temporary(name: &Path) -> bool {
    name.extension().is_some_and(|extension| extension == "tmp")
}

/// The manifest of these exports. The manifest's ID depends only on the exports, so that a repeated restore recognizes
/// the exports.
pub(super) fn manifest(disk: &SharedDisk, exports: &BTreeMap<GroupId, PathBuf>) -> Result<BackupManifest, BackupError> {
    let groups = exports.values().map(|dir| describe(disk, dir)).collect::<Result<Vec<_>, _>>()?;
    Ok(BackupManifest {
        id: stable_hash(groups.iter().flat_map(|export| [export.group.0, export.index.0, export.checksum.into()])),
        host: HostId::ZERO,
        store: StoreId::ZERO,
        started_unix_s: 0,
        finished_unix_s: Some(0),
        consistent: false,
        groups,
        skipped: Vec::new(),
        unreachable: Vec::new(),
        ownership_faults: Vec::new(),
        lineage: false,
        cluster: None,
    })
}

fn describe(disk: &SharedDisk, dir: &Path) -> Result<BackupGroup, BackupError> {
    let unusable = |error: SnapshotError| {
        io::Error::new(io::ErrorKind::InvalidData, format!("cannot use the export {}: {error}", dir.display()))
    };
    let reader = open_export_anywhere(disk, dir).map_err(unusable)?;
    let header = reader.header();
    if header.content != Content::Full {
        return Err(unusable(SnapshotError::Stateless).into());
    }
    let (group, epoch, index) = (header.group, header.epoch, header.meta.pos.index);
    Ok(BackupGroup { group, epoch, index, stale: false, bytes: reader.file_bytes(), checksum: reader.whole_crc() })
}
