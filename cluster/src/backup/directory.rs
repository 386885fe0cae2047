//! The files of a backup: `manifest`, `stores`, and exports in `groups/` or, if they had no read barrier, in `stale/`.
//!
//! Invariant: an export gets its final name only when it is complete, and its parent directory says whether it had a
//! barrier. So the directory listing is the progress record of an interrupted backup. A bucket cannot rename, so there
//! an export is complete once it has its last file.

#[cfg(feature = "s3")]
use super::bucket::open as open_bucket;
use super::location::split_url;
use super::service::FILES;
use super::{BackupError, BackupGroup, BackupManifest};
use crate::envelope::check_size;
use longboat_io::{Disk, DiskFile, DiskLock, NamedDisk, RealDisk, SharedDisk, check_local_path};
use longboat_raft::{GroupId, Index};
use longboat_rsm::lineage::Lineage;
use longboat_rsm::snapshot::{Content, SnapshotError, SnapshotReader, export_path, open_export_anywhere};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

pub(super) const MANIFEST: &str = "manifest";
pub(super) const LOCK: &str = "LOCK";
/// Names that a directory without a manifest may hold, besides hidden ones.
const LEFTOVERS: [&str; 3] = [LOCK, "manifest.tmp", "lost+found"];

/// The name of an export within a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ExportName {
    pub(super) group: GroupId,
    pub(super) index: Index,
    pub(super) stale: bool,
}

impl ExportName {
    /// The manifest entry of an export that is to have this name.
    pub(super) fn entry(self, reader: &SnapshotReader) -> Result<BackupGroup, SnapshotError> {
        let Self { group, index, stale } = self;
        let header = reader.header();
        let (found_group, found_index, epoch) = (header.group, header.meta.pos.index, header.epoch);
        if (found_group, found_index) != (group, index) {
            return Err(SnapshotError::Mismatch { group, index, found_group, found_index });
        }
        if header.content != Content::Full {
            return Err(SnapshotError::Stateless);
        }
        Ok(BackupGroup { group, epoch, index, stale, bytes: reader.file_bytes(), checksum: reader.whole_crc() })
    }
}

impl BackupGroup {
    #[doc(hidden)]
    pub fn name(&self) -> ExportName {
        ExportName { group: self.group, index: self.index, stale: self.stale }
    }

    /// Returns the directory of this group's export, within the backup in `backup_dir`.
    pub fn export_dir(&self, backup_dir: &Path) -> PathBuf {
        export_path(&parent_of_exports(backup_dir, self.stale), self.group, self.index)
    }
}

fn parent_of_exports(backup_dir: &Path, stale: bool) -> PathBuf {
    backup_dir.join(if stale { "stale" } else { "groups" })
}

/// A disk whose calls wait for a server.
pub(super) trait RemoteDisk: Disk {
    /// Fails the calls in progress, and all later ones.
    fn cancel(&self);

    /// Sizes the uploads' shared memory budget for `count` concurrent large uploads. Call it once, before the first
    /// upload.
    fn expect_uploads(&self, count: usize);

    /// Whether the server is known to refuse damaged uploads of up to this size.
    fn verifies_uploads(&self, bytes: u64) -> bool;
}

/// A backup directory, or a prefix in a bucket.
#[derive(Clone, Debug)]
pub struct BackupDir {
    disk: SharedDisk,
    path: PathBuf,
    /// What `disk` wraps, if that is a bucket.
    bucket: Option<Arc<dyn RemoteDisk>>,
    /// Where each export is, if the directory has plain exports in place of a backup.
    plain: OnceLock<BTreeMap<GroupId, PathBuf>>,
}

impl BackupDir {
    /// A directory on `disk`. Touches no file.
    pub fn new(disk: &SharedDisk, path: &Path) -> Self {
        Self { disk: NamedDisk::wrap(disk), path: path.to_owned(), bucket: None, plain: OnceLock::new() }
    }

    /// A directory on `disk`, or a prefix if `path` is a bucket URL. Sends no request, but may block.
    pub fn locate(disk: &SharedDisk, path: &Path) -> io::Result<Self> {
        let Some((bucket, _)) = split_url(path)? else { return Ok(Self::new(disk, path)) };
        let bucket = open_bucket(bucket)?;
        Ok(Self { bucket: Some(Arc::clone(&bucket)), ..Self::new(&(bucket as SharedDisk), path) })
    }

    /// Like [`Self::locate`], on the real disk.
    pub fn at(path: &Path) -> io::Result<Self> {
        Self::locate(&(Arc::new(RealDisk) as SharedDisk), path)
    }

    /// Passes all calls through another disk.
    pub(crate) fn wrapped(self, wrap: impl FnOnce(&SharedDisk) -> SharedDisk) -> Self {
        Self { disk: wrap(&self.disk), ..self }
    }

    pub(crate) fn is_bucket(&self) -> bool {
        self.bucket.is_some()
    }

    /// Fails the calls that wait for the bucket, and all later ones.
    pub(crate) fn cancel(&self) {
        self.bucket.iter().for_each(|bucket| bucket.cancel());
    }

    /// See [`RemoteDisk::expect_uploads`].
    pub(super) fn expect_uploads(&self, count: usize) {
        self.bucket.iter().for_each(|bucket| bucket.expect_uploads(count));
    }

    /// See [`RemoteDisk::verifies_uploads`].
    pub(super) fn verifies_uploads(&self, bytes: u64) -> bool {
        self.bucket.as_ref().is_some_and(|bucket| bucket.verifies_uploads(bytes))
    }

    /// Fails if the bucket has failed as a whole. In that case, a failure to read or write an export does not mean that
    /// the export is bad.
    pub fn check_available(&self) -> Result<(), BackupError> {
        let Some(Err(error)) = self.bucket.as_ref().map(|bucket| bucket.sync_dir(&self.path)) else { return Ok(()) };
        Err(match error.kind() {
            io::ErrorKind::WouldBlock => BackupError::InUse(self.path.clone()),
            kind => io::Error::new(kind, format!("cannot use {}: {error}", self.path.display())).into(),
        })
    }

    /// The directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn exports(&self, stale: bool) -> PathBuf {
        parent_of_exports(&self.path, stale)
    }

    pub(super) fn export(&self, name: ExportName) -> PathBuf {
        let plain = self.plain.get().and_then(|plain| plain.get(&name.group)).cloned();
        plain.unwrap_or_else(|| export_path(&self.exports(name.stale), name.group, name.index))
    }

    /// Creates the directory if necessary, and locks it for writing. Leaves a foreign directory untouched.
    pub(super) fn lock(&self) -> Result<Box<dyn DiskLock>, BackupError> {
        let parent = self.path.parent().unwrap_or(&self.path);
        if !self.is_bucket() && !self.disk.exists(parent)? {
            return Err(BackupError::NoParent(parent.to_owned()));
        }
        self.disk.create_dir_all(&self.path)?;
        if !self.has_manifest()? {
            let is_foreign = |name: &str| !name.starts_with('.') && !LEFTOVERS.contains(&name);
            if self.disk.list(&self.path)?.iter().any(|name| is_foreign(&name.to_string_lossy())) {
                return Err(BackupError::NotEmpty(self.path.clone()));
            }
            self.disk.sync_dir(parent)?;
        }
        self.disk.lock_dir(&self.path).map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => BackupError::InUse(self.path.clone()),
            _ => error.into(),
        })
    }

    pub(super) fn has_manifest(&self) -> io::Result<bool> {
        self.has_file(MANIFEST)
    }

    pub(super) fn has_file(&self, name: &str) -> io::Result<bool> {
        self.disk.exists(&self.path.join(name))
    }

    pub(super) fn read_manifest(&self) -> Result<BackupManifest, BackupError> {
        BackupManifest::decode(&self.read_file(MANIFEST)?).map_err(|reason| self.invalid(MANIFEST, reason))
    }

    pub(super) fn read_file(&self, name: &str) -> Result<Vec<u8>, BackupError> {
        if !self.is_bucket() {
            check_local_path(&self.path)?;
        }
        let file = self.disk.open_read(&self.path.join(name))?;
        let length = file.len()?;
        check_size(length).map_err(|reason| self.invalid(name, reason))?;
        let mut bytes = vec![0; length as usize];
        file.read_exact_at(&mut bytes, 0)?;
        Ok(bytes)
    }

    /// Reads the manifest, which must be finished.
    pub fn read_finished_manifest(&self) -> Result<BackupManifest, BackupError> {
        let manifest = self.read_manifest()?;
        manifest.finished_unix_s.map(|_| manifest).ok_or_else(|| BackupError::Unfinished(self.path.clone()))
    }

    pub(super) fn write_manifest(&self, manifest: &BackupManifest) -> Result<(), BackupError> {
        self.write_file(MANIFEST, &manifest.encode().map_err(|reason| self.invalid(MANIFEST, reason))?)
    }

    /// Replaces a file atomically and durably.
    pub(super) fn write_file(&self, name: &str, bytes: &[u8]) -> Result<(), BackupError> {
        let write = |path: &Path| {
            let mut file = self.disk.create(path)?;
            file.write_all_at(bytes, 0)?;
            file.sync_data()
        };
        if self.is_bucket() {
            return write(&self.path.join(name)).or_else(|error| self.check_available().and(Err(error.into())));
        }
        let next = self.path.join(format!("{name}.tmp"));
        if self.disk.exists(&next)? {
            self.disk.remove_file(&next)?;
        }
        write(&next)?;
        self.disk.rename(&next, &self.path.join(name))?;
        Ok(self.disk.sync_dir(&self.path)?)
    }

    fn invalid(&self, name: &str, reason: String) -> BackupError {
        BackupError::Manifest { path: self.path.join(name), reason }
    }

    pub(super) fn cannot_resume(&self, reason: String) -> BackupError {
        BackupError::CannotResume { dir: self.path.clone(), reason }
    }

    /// Creates the parents of the exports, and makes the names in those directories durable. A crashed process may not
    /// have synced the names.
    pub(super) fn sync_exports(&self) -> io::Result<()> {
        // This sync comes first. Otherwise a power loss could keep the export directories and lose the manifest that
        // claims them.
        self.disk.sync_dir(&self.path)?;
        for dir in [self.exports(false), self.exports(true)] {
            self.disk.create_dir_all(&dir)?;
            self.disk.sync_dir(&dir)?;
        }
        self.disk.sync_dir(&self.path)
    }

    /// Lists the complete exports.
    pub(super) fn list_exports(&self) -> io::Result<Vec<ExportName>> {
        let mut found = Vec::new();
        for stale in [false, true] {
            let parse = |name: &PathBuf| {
                let (group, index) = name.to_str()?.strip_prefix("snapshot-")?.split_once('-')?;
                Some(ExportName { group: GroupId(group.parse().ok()?), index: Index(index.parse().ok()?), stale })
            };
            let names = Vec::from_iter(self.disk.list(&self.exports(stale))?.iter().filter_map(parse));
            let keep = |name: &ExportName| Ok((!self.is_bucket() || self.has_uploaded(*name)?).then_some(*name));
            found.extend(self.read_all::<_, _, io::Error>(&names, |_| 0, keep)?.into_iter().flatten());
        }
        Ok(found)
    }

    pub(super) fn remove_export(&self, name: ExportName) -> io::Result<()> {
        self.disk.remove_dir_all(&self.export(name))
    }

    /// Where an export from another host is written, under a name that is never listed.
    fn incoming(&self, group: GroupId) -> PathBuf {
        self.exports(false).join(format!("snapshot-{group}-incoming"))
    }

    pub(super) fn remove_incoming(&self, group: GroupId) -> io::Result<()> {
        self.disk.remove_dir_all(&self.incoming(group))
    }

    /// Whether a bucket has a complete copy of this export. The export must not be written again, since a manifest may
    /// list it.
    pub(super) fn has_uploaded(&self, name: ExportName) -> io::Result<bool> {
        self.disk.exists(&self.export(name).join(FILES[FILES.len() - 1]))
    }

    /// Creates a file that is to get `bytes` bytes, in order.
    pub(super) fn create_incoming(&self, name: ExportName, file: &str, bytes: u64) -> io::Result<Box<dyn DiskFile>> {
        if self.is_bucket() {
            let mut upload = self.disk.create(&self.export(name).join(file))?;
            return upload.allocate(bytes).map(|()| upload);
        }
        self.disk.create_dir_all(&self.incoming(name.group))?;
        self.disk.create(&self.incoming(name.group).join(file))
    }

    /// Durably gives an incoming export its name. An export that already has this name is kept, since a manifest may
    /// list it.
    pub(super) fn publish_incoming(&self, name: ExportName) -> io::Result<()> {
        if self.disk.exists(&self.export(name))? {
            self.remove_incoming(name.group)?;
        } else {
            self.disk.sync_dir(&self.incoming(name.group))?;
            self.disk.rename(&self.incoming(name.group), &self.export(name))?;
        }
        self.disk.sync_dir(&self.exports(name.stale))
    }

    /// Removes partial exports, and those that are not `listed`.
    pub(super) fn remove_unlisted(&self, listed: impl Iterator<Item = BackupGroup>) -> io::Result<()> {
        let listed: BTreeSet<_> = listed.map(|group| self.export(group.name())).collect();
        for dir in [self.exports(false), self.exports(true)] {
            let mut names = self.disk.list(&dir)?;
            names.retain(|name| name.to_string_lossy().starts_with("snapshot-") && !listed.contains(&dir.join(name)));
            self.read_all(&names, |_| 0, |name| self.disk.remove_dir_all(&dir.join(name)))?;
        }
        Ok(())
    }

    /// Reads the manifest of a finished backup, or describes the plain exports that the directory has instead.
    pub(crate) fn read_source(&self) -> Result<BackupManifest, BackupError> {
        if self.has_manifest()? {
            return self.read_finished_manifest();
        }
        let plain = super::plain::find(&self.disk, &self.path)?;
        if plain.is_empty() {
            let mut inner = self.disk.list(&self.path)?.into_iter().map(|name| self.path.join(name));
            let Some(backup) = inner.find(|dir| self.disk.exists(&dir.join(MANIFEST)).unwrap_or(false)) else {
                return self.read_finished_manifest();
            };
            let (parent, backup) = (self.path.display(), backup.display());
            let text = format!("{parent} is not a backup, but holds backups; name one of them, such as {backup}");
            return Err(io::Error::new(io::ErrorKind::NotFound, text).into());
        }
        super::plain::manifest(&self.disk, self.plain.get_or_init(|| plain))
    }

    /// Whether [`Self::read_source`] has found plain exports.
    pub(crate) fn is_plain(&self) -> bool {
        self.plain.get().is_some()
    }

    /// Opens one of the [`FILES`] of an export.
    pub(crate) fn open_file(&self, name: ExportName, file: &str) -> io::Result<Box<dyn DiskFile>> {
        self.disk.open_read(&self.export(name).join(file))
    }

    /// The parent and the children that an export names.
    pub fn lineage(&self, name: ExportName) -> Result<Lineage, SnapshotError> {
        self.open_export(name)?.lineage()
    }

    /// The keys that an export holds, if its state machine reports them.
    pub fn descriptor(&self, name: ExportName) -> Result<Option<longboat_rsm::RangeDescriptor>, SnapshotError> {
        Ok(self.open_export(name)?.lineage_and_descriptor()?.1)
    }

    /// Opens an export, and checks by its header and footer that it is the one in the manifest.
    pub fn open(&self, listed: &BackupGroup) -> Result<SnapshotReader, BackupError> {
        match self.open_export(listed.name()).and_then(|reader| Ok((listed.name().entry(&reader)?, reader))) {
            Ok((found, reader)) if found == *listed => Ok(reader),
            Ok(_) => Err(SnapshotError::Corrupt("it is not the export that the manifest lists".to_owned())),
            Err(error) => Err(error),
        }
        .map_err(|source| self.unusable(listed.name(), source))
    }

    /// Verifies every byte of an export against the manifest.
    pub fn verify(&self, listed: &BackupGroup) -> Result<(), BackupError> {
        self.open(listed)?.drain().map_err(|source| self.unusable(listed.name(), source))
    }

    /// The error for an export that cannot be read.
    pub fn unusable(&self, name: ExportName, source: SnapshotError) -> BackupError {
        BackupError::Export { group: name.group, dir: self.export(name), source }
    }

    pub(super) fn open_export(&self, name: ExportName) -> Result<SnapshotReader, SnapshotError> {
        open_export_anywhere(&self.disk, &self.export(name))
    }
}

#[cfg(not(feature = "s3"))]
fn open_bucket(_: &str) -> io::Result<Arc<dyn RemoteDisk>> {
    let message = "the program that is to use the bucket was built without the feature `s3` of `longboat`";
    Err(io::Error::new(io::ErrorKind::Unsupported, message))
}
