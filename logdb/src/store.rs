//! [`SharedLog`]: creating and opening the store, and its [`LogDb`] implementation.

#[cfg(feature = "rocksdb")]
pub(crate) mod read_only;

use crate::checkpoint::archive::{self, Archive};
use crate::checkpoint::compaction::RowGarbage;
use crate::config::JOURNAL;
use crate::fold::Folded;
use crate::identity::{self, Ids};
use crate::journal::format::{BLOCK, SegmentHeader, crc};
use crate::journal::pool::{Countdown, FilePool, Files};
use crate::journal::segment::{LostBlocks, SegmentFile};
use crate::journal::writer::{Active, ResumePoint, Writer, open_active};
use crate::journal::{in_place, prealloc};
use crate::kv::{
    Checkpoint, CustomKv, KEY_CHECKPOINT, KEY_CHECKPOINTING, KEY_IDENTITY, Kv, KvBatch, MemKv, Table, group_of_key,
};
use crate::reader::SharedReader;
use crate::recovery::{self, LastWritten, Owner, Replayed};
use crate::shared::{Pins, Shared};
use crate::space::Space;
use crate::{
    KeyValue, LogDb, LogError, LogReader, LogStats, OpenError, Opened, Progress, Seq, SharedLogConfig, Update,
    checkpoint, pairing,
};
use longboat_io::descriptors::DescriptorReserve;
use longboat_io::{DiskFile, DiskLock, Job, RealDisk, SharedDisk};
use longboat_raft::{GroupId, StoreId, plant};
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// One log store for all groups of a host: a journal in front of a key-value store.
#[derive(Debug)]
pub struct SharedLog {
    writer: Writer,
    shared: Arc<Shared>,
    failed: Option<LogError>,
}

impl SharedLog {
    /// Opens a host's store, or creates one in an empty directory. Raises a store below feature level 4 to that level.
    ///
    /// # Errors
    /// The directory is locked, foreign, corrupt or inaccessible. Its contents are then unchanged.
    pub fn open(disk: SharedDisk, config: SharedLogConfig) -> Result<Opened<Self>, OpenError> {
        config.validate()?;
        let ids = config.seed.map_or(Ids::Random, Ids::Seeded);
        let dir = &config.data_dir;
        disk.create_dir_all(dir)?;
        let mut locks = vec![lock(&disk, dir)?];
        let (store, kv) = match identity::read(&disk, dir, config.host_id)? {
            Some((store, _)) => {
                pairing::check_backend(&disk, &config)?;
                lock_journal(&disk, &config, &mut locks)?;
                Space::new(Arc::clone(&disk), &config).prepare_open();
                in_place::prepare(&disk, &config.journal_dir());
                (store, open_kv(&disk, &config)?)
            }
            None => create(&disk, &config, ids, &mut locks)?,
        };
        let rows_of = kv.get(Table::State, KEY_IDENTITY)?;
        if rows_of.as_deref() != Some(&store.0.to_le_bytes()[..]) {
            if config.has_custom_storage() {
                return Err(pairing::mismatch(&config, "the log back end is empty or belongs to another store"));
            }
            return Err(OpenError::Corrupt(format!(
                "the key-value store in {} belongs to another store",
                dir.display()
            )));
        }
        pairing::complete(&config, &*kv)?;
        let opened = recover_store(Arc::clone(&disk), &config, ids, store, kv, locks)?;
        // Raise the store's feature level last, so that if opening fails, the release that wrote the store can still
        // examine it.
        identity::migrate(&disk, dir, config.host_id)?;
        Ok(opened)
    }

    fn check(&mut self) -> Result<(), LogError> {
        if self.failed.is_none() {
            self.failed = self.shared.failure.lock().clone();
        }
        self.failed.clone().map_or(Ok(()), Err)
    }

    /// Stores the journal's first write error. All later calls fail with that error.
    fn latch(&mut self, result: io::Result<()>) -> Result<(), LogError> {
        result.map_err(|e| {
            tracing::error!(error = %e, "journal write failed; the log store rejects writes until the host restarts");
            self.failed.get_or_insert(LogError::Write(Arc::new(e))).clone()
        })
    }
}

impl LogDb for SharedLog {
    fn submit(&mut self, batch: Vec<Update>) -> Seq {
        self.writer.submit(batch)
    }

    fn spare(&mut self) -> Option<Vec<Update>> {
        self.writer.spares.pop()
    }

    fn poll(&mut self) -> Result<Progress, LogError> {
        self.check()?;
        let driven = self.writer.drive();
        self.latch(driven)?;
        let (durable_through, in_flight) = (self.writer.durable, self.writer.in_flight());
        Ok(Progress { durable_through, in_flight, place: self.writer.last_seq })
    }

    fn background_job(&mut self) -> Option<Box<dyn Job>> {
        if self.check().is_err() {
            return None;
        }
        let last_seq = self.writer.last_seq;
        if let Some(job) = checkpoint::job(&self.shared, last_seq, !self.writer.in_flight()) {
            return Some(Box::new(job));
        }
        prealloc::job(&self.shared).map(|job| Box::new(job) as Box<dyn Job>)
    }

    fn pinned(&mut self) -> Vec<GroupId> {
        std::mem::take(&mut self.shared.pins.lock().unreported)
    }

    fn idle(&mut self) -> Result<(), LogError> {
        self.check()?;
        self.writer.want_seal();
        let driven = self.writer.drive();
        self.latch(driven)
    }

    fn shrink(&mut self) {
        self.writer.shrink();
    }

    fn close(&mut self) -> Result<(), LogError> {
        if let Err(e) = self.check() {
            // Background jobs that are still running must end too.
            self.shared.closed.store(true, Ordering::Release);
            return Err(e);
        }
        let mut drained = self.writer.drain();
        if drained.is_ok() {
            self.writer.want_seal();
            drained = self.writer.drain();
        }
        self.shared.closed.store(true, Ordering::Release);
        self.latch(drained)
    }

    fn reader(&self) -> Arc<dyn LogReader> {
        Arc::new(SharedReader { shared: Arc::clone(&self.shared) })
    }

    fn free_bytes(&self) -> Option<u64> {
        let free = |dir| self.shared.disk.free_bytes(dir).ok();
        free(&self.shared.journal_dir).into_iter().chain(free(&self.shared.data_dir)).min()
    }

    fn set_space_low(&mut self, low: bool) {
        self.shared.pool.set_space_low(low);
    }

    fn stats(&self) -> LogStats {
        let (live, segments) = (self.shared.live_bytes(), self.shared.index.read().segments.len() as u64);
        let (written, archive) = (self.writer.written, self.shared.archive.stats());
        let free_segments = self.shared.pool.free_count() as u64;
        LogStats {
            syncs: written.syncs,
            entries: written.entries,
            journal_bytes_written: written.bytes,
            segments,
            live_bytes: self.shared.live_bytes(),
            log_bytes: live + self.shared.row_bytes.load(Ordering::Relaxed) + archive.live_bytes,
            checkpointed_entries: self.shared.checkpointed_entries.load(Ordering::Relaxed),
            free_segments,
            unfilled_segments: written.unfilled,
            archived_segments: archive.segments,
            archived_file_bytes: archive.file_bytes,
            pressure_percent: self.shared.pressure_percent(),
        }
    }
}

fn lock(disk: &SharedDisk, dir: &Path) -> Result<Box<dyn DiskLock>, OpenError> {
    match disk.lock_dir(dir) {
        Ok(lock) => Ok(lock),
        Err(e) if e.kind() != io::ErrorKind::WouldBlock => Err(OpenError::Io(e)),
        Err(_) => Err(OpenError::Locked(dir.to_path_buf())),
    }
}

/// Locks a separate journal directory, which the data directory's lock does not cover.
fn lock_journal(
    disk: &SharedDisk,
    config: &SharedLogConfig,
    locks: &mut Vec<Box<dyn DiskLock>>,
) -> Result<(), OpenError> {
    let journal = config.journal_dir();
    if journal != config.data_dir.join(JOURNAL) {
        locks.push(lock(disk, &journal)?);
    }
    Ok(())
}

fn open_kv(disk: &SharedDisk, config: &SharedLogConfig) -> Result<Box<dyn Kv>, OpenError> {
    if let Some(backend) = &config.backend {
        return Ok(Box::new(CustomKv::open(backend.clone())?));
    }
    let dir = config.data_dir.join("kv");
    Ok(match config.key_value {
        #[cfg(feature = "rocksdb")]
        KeyValue::RocksDb => {
            // A custom RocksDB environment may keep its files elsewhere, so create the directory only for the default
            // environment.
            if config.rocks_env.is_none() {
                longboat_io::private::create_dir_all(&dir)?;
            }
            Box::new(crate::kv::RebuildingKv::open(&dir, config.rocks_env.as_ref(), config.rocks_limits)?)
        }
        KeyValue::Memory => Box::new(MemKv::open(Arc::clone(disk), &dir)?),
    })
}

/// Creates a store. The identity file is written last and commits the creation.
fn create(
    disk: &SharedDisk,
    config: &SharedLogConfig,
    ids: Ids,
    locks: &mut Vec<Box<dyn DiskLock>>,
) -> Result<(StoreId, Box<dyn Kv>), OpenError> {
    let (dir, journal) = (&config.data_dir, config.journal_dir());
    pairing::check_not_hidden(config)?;
    for name in disk.list(dir)? {
        let is_backend = config.backend.is_some() && name == Path::new(pairing::BACKEND_DIR);
        if !is_backend && !recovery::is_system_file(&name) && !identity::LEFTOVERS.iter().any(|l| Path::new(l) == name)
        {
            return Err(OpenError::Format(format!(
                "{} contains {} but no log store; use an empty directory",
                dir.display(),
                name.display()
            )));
        }
    }
    disk.create_dir_all(&journal)?;
    lock_journal(disk, config, locks)?;
    if recovery::holds_records(disk, &journal)? {
        return Err(OpenError::Corrupt(format!(
            "{} contains a journal, but the `store` file is missing in {}; if you have moved the data away, move the \
             journal too",
            journal.display(),
            dir.display()
        )));
    }
    let kv = open_kv(disk, config)?;
    pairing::begin(disk, config, &*kv)?;
    let mut rows = 0;
    kv.scan(Table::State, &[], &mut |key, _| {
        rows += usize::from(group_of_key(key).is_some());
        true
    })?;
    if rows > 0 {
        return Err(OpenError::Corrupt(format!("{} contains groups, but its `store` file is missing", dir.display())));
    }
    // An interrupted attempt to create the store saved the store ID before it created segments. Reuse that ID, so that
    // those segments are recognized as this store's leftovers.
    let begun = kv.get(Table::State, KEY_IDENTITY)?.and_then(|id| Some(u128::from_le_bytes(id.try_into().ok()?)));
    let store = begun.map_or_else(|| ids.store(), |id| Ok(StoreId(id)))?;
    let mut batch = KvBatch::default();
    batch.put(Table::State, KEY_IDENTITY, store.0.to_le_bytes());
    let use_number = 1;
    let use_id = ids.segment_use(use_number)?;
    batch.put(Table::State, KEY_CHECKPOINT, Checkpoint { seq: 0, next_use_id: use_id }.encode());
    kv.write(batch)?;
    kv.flush()?;
    create_journal(disk, config, SegmentHeader { store, host: config.host_id, use_number, use_id, first_seq: 1 })?;
    sync_path(disk, &journal)?;
    sync_path(disk, dir)?;
    if config.custom_file_system && config.backend.is_none() {
        // RocksDB's directory is on the real disk.
        sync_path(&(Arc::new(RealDisk) as SharedDisk), dir)?;
    }
    identity::write(disk, dir, config.host_id, store)?;
    tracing::info!(dir = %dir.display(), %store, "created a log store");
    Ok((store, kv))
}

/// Syncs a directory and its ancestors, because this attempt or an interrupted attempt may have created any of them.
/// Skips the ancestors that are unreadable or do not support syncing, since no directory was created in them.
fn sync_path(disk: &SharedDisk, dir: &Path) -> io::Result<()> {
    disk.sync_dir(dir)?;
    for above in dir.ancestors().skip(1) {
        // The last ancestor of a relative path is the current directory, which does not exist on a simulated disk.
        let here = Path::new(".");
        let above = if above.as_os_str().is_empty() && disk.exists(here)? { here } else { above };
        match disk.sync_dir(above) {
            Err(e) if matches!(e.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidInput) => {}
            synced => synced?,
        }
    }
    Ok(())
}

/// Removes the leftovers of an interrupted attempt and creates two segments, the first one active.
fn create_journal(disk: &SharedDisk, config: &SharedLogConfig, header: SegmentHeader) -> Result<(), OpenError> {
    let dir = config.journal_dir();
    recovery::remove_leftovers(disk, &dir, Owner { store: header.store, host: header.host })?;
    in_place::prepare(disk, &dir);
    let mut block = Vec::new();
    header.encode(&mut block);
    for number in 1..=2 {
        let mut file =
            SegmentFile::create(disk, &DescriptorReserve::new(&**disk, 0), &dir, number, config.segment_bytes)?;
        // Creation is not latency sensitive, so zero-fill now.
        file.fill(u64::MAX)?;
        if number == 1 {
            let mut file = disk.open(&file.path)?;
            file.write_all_at(&block, 0)?;
            file.sync_data()?;
        }
    }
    Ok(())
}

/// Loads the key-value store, replays the journal, and makes sure that what was read is durable.
fn recover_store(
    disk: SharedDisk,
    config: &SharedLogConfig,
    ids: Ids,
    store: StoreId,
    kv: Box<dyn Kv>,
    locks: Vec<Box<dyn DiskLock>>,
) -> Result<Opened<SharedLog>, OpenError> {
    let journal = config.journal_dir();
    let owner = Owner { store, host: config.host_id };
    // Visible directory entries may not be durable yet.
    disk.sync_dir(&journal)?;
    let mut found = recovery::find(&disk, &journal, owner)?;
    if found.is_empty() {
        return Err(OpenError::Corrupt(format!(
            "{} contains no journal; check that its volume is mounted, and if you have changed `journal_dir`, move the \
             journal's files there",
            journal.display()
        )));
    }
    let archive = recovery::take_archived(&mut found, archive::load(&*kv)?)?;
    let (rows, checkpoint) = load_rows(&*kv)?;
    // RocksDB may have flushed part of a checkpoint on its own. The in-memory store flushes only complete checkpoints,
    // so the simulator never takes this branch.
    if kv.get(Table::State, KEY_CHECKPOINTING)?.is_some() {
        checkpoint::sweep(&*kv, &rows)?;
    }
    let replayed = recovery::replay(found, rows, checkpoint, config.segment_bytes)?;
    let Replayed {
        index,
        groups,
        files,
        header,
        position,
        last_seq,
        use_number_max,
        last_written,
        summaries,
        torn,
        surplus,
        marks,
    } = replayed;
    if !plant::is("reopen-without-rewrite") {
        rewrite(&disk, &last_written)?;
    }
    tracing::info!(
        groups = groups.len(),
        checkpoint = checkpoint.seq,
        last_seq,
        segments = index.segments.len(),
        "opened a log store"
    );
    let segment = index.segments.back().map(Arc::clone).expect("a journal has a segment that is written");
    let shared = Arc::new(share(disk, config, kv, locks, Recovered { index, files, archive }));
    let active = open_active(&shared, Arc::clone(&segment.file), header)?;
    for path in surplus {
        if let Err(error) = shared.disk.remove_file(&path) {
            tracing::warn!(%error, path = %path.display(), "failed to remove an unused journal file");
        }
    }
    let mut active = Active { segment, position, ..active };
    if torn {
        // Erase the header of the torn record or footer, so that later writes cannot make it valid again. A later
        // record may put the same runs in the same place, and a later footer may have the same list but name a
        // different next segment.
        erase(&mut *active.file, position)?;
    }
    let incarnation = incarnation(ids, &active, last_seq)?;
    let place = ResumePoint { active, incarnation, last_seq, summaries };
    let mut writer = Writer::new(Arc::clone(&shared), ids, place, use_number_max);
    if !marks.is_empty() {
        // Write the quarantine records first, because checkpointing the corrupt segment would erase the evidence.
        writer.write_first(marks)?;
    }
    let place = writer.last_seq;
    let log = SharedLog { writer, shared, failed: None };
    Ok(Opened { log, store, place, groups: recovery::states(groups) })
}

/// Draws the incarnation ID. With a seed, the ID also depends on all data that earlier incarnations left in the active
/// segment after the write position, so it differs from their IDs.
fn incarnation(ids: Ids, active: &Active, last_seq: u64) -> io::Result<u64> {
    let file = &active.segment.file;
    let bytes = if ids.is_random() { 0 } else { file.capacity - active.position };
    let mut rest = vec![0; bytes as usize];
    file.read_lossy(&mut rest, active.position, &mut LostBlocks::default())?;
    ids.incarnation(last_seq, crc(0, &rest))
}

struct Recovered {
    index: crate::index::LogIndex,
    files: Files,
    archive: Archive,
}

fn share(
    disk: SharedDisk,
    config: &SharedLogConfig,
    kv: Box<dyn Kv>,
    locks: Vec<Box<dyn DiskLock>>,
    recovered: Recovered,
) -> Shared {
    Shared {
        index: RwLock::new(recovered.index),
        pool: FilePool::new(Arc::clone(&disk), config, recovered.files),
        space: Space::new(Arc::clone(&disk), config),
        row_garbage: RowGarbage::new(),
        reclaim_before: AtomicU64::new(0),
        polls_until_retry: Countdown::default(),
        disk,
        data_dir: config.data_dir.clone(),
        journal_dir: config.journal_dir(),
        segment_bytes: config.segment_bytes,
        journal_bytes_max: config.journal_bytes_max,
        checkpoint_segments: config.settle_segments,
        archive_span_bytes_min: config.archive_span_bytes_min,
        record_bytes_max: config.record_bytes_max,
        archive: recovered.archive,
        awaits_space: AtomicBool::new(false),
        written_pass: Mutex::new(None),
        checkpointed_entries: AtomicU64::new(0),
        row_bytes: AtomicU64::new(kv.bytes()),
        kv,
        failure: Mutex::new(None),
        job_running: AtomicBool::new(false),
        polls_until_gc: Countdown::default(),
        prealloc_running: AtomicBool::new(false),
        closed: AtomicBool::new(false),
        pins: Mutex::new(Pins::default()),
        _locks: locks,
    }
}

/// Loads all group rows and the checkpoint that they reflect.
fn load_rows(kv: &dyn Kv) -> Result<(BTreeMap<GroupId, Folded>, Checkpoint), OpenError> {
    let mut groups = BTreeMap::new();
    let mut malformed = None;
    kv.scan(Table::State, &[], &mut |key, value| {
        let Some(group) = group_of_key(key) else { return true };
        match crate::codec::take_group_row(group, value) {
            Ok((state, rows)) => {
                groups.insert(group, recovery::folded(state, rows));
                true
            }
            Err(e) => {
                malformed = Some(OpenError::Corrupt(format!("row of group {group}: {e}")));
                false
            }
        }
    })?;
    if let Some(e) = malformed {
        return Err(e);
    }
    let checkpoint = kv.get(Table::State, KEY_CHECKPOINT)?.and_then(|v| Checkpoint::decode(&v));
    let checkpoint = checkpoint.ok_or_else(|| OpenError::Corrupt("the key-value store has no checkpoint".into()))?;
    Ok((groups, checkpoint))
}

/// Durably zeroes a block.
fn erase(file: &mut dyn DiskFile, offset: u64) -> io::Result<()> {
    file.write_all_at(&[0; BLOCK as usize], offset)?;
    file.sync_data()
}

/// Rewrites and syncs blocks that may exist only in the page cache. After a failed sync they look clean, so a sync
/// alone would not write them.
fn rewrite(disk: &SharedDisk, last_written: &[LastWritten]) -> Result<(), OpenError> {
    for LastWritten { file, offset, length } in last_written {
        let bytes = file.read(*offset, *length as usize)?;
        let mut file = disk.open(&file.path)?;
        file.write_all_at(&bytes, *offset)?;
        file.sync_data()?;
    }
    Ok(())
}
