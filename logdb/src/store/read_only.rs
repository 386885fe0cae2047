//! Opens a stopped host's store for reading.
//!
//! Invariant: nothing is written. The journal is replayed in memory, so the state is what a host would recover, but a
//! torn record is not erased, a quarantine is not recorded and RocksDB is not rebuilt.

use super::{Recovered, load_rows, lock, lock_journal, share};
use crate::checkpoint::archive;
use crate::kv::{self, KEY_IDENTITY, Table};
use crate::reader::SharedReader;
use crate::recovery::{self, Owner};
use crate::{GroupState, LogReader, OpenError, SharedLogConfig, identity};
use longboat_io::{ReadOnlyDisk, SharedDisk};
use longboat_raft::{HostId, StoreId};
use std::path::Path;
use std::sync::Arc;

/// A store that is open for reading. No host can open it until `reader` is dropped.
pub struct ReadOnlyLog {
    /// The directory's owner.
    pub host: HostId,
    /// The directory's random ID.
    pub store: StoreId,
    /// Builds below this feature level refuse the store.
    pub finalized_level: u32,
    /// The sequence number of the last journal record that the key-value store reflects.
    pub checkpoint: u64,
    /// The last complete journal record.
    pub last_record: u64,
    /// Whether an incomplete write follows `last_record`.
    pub torn: bool,
    /// The journal segments in use.
    pub segments: u64,
    /// The archived segments.
    pub archived_segments: u64,
    /// Every group, sorted by ID, including removed ones.
    pub groups: Vec<GroupState>,
    /// Reads entries.
    pub reader: Arc<dyn LogReader>,
}

impl ReadOnlyLog {
    /// Opens the store in `dir`, whichever host owns it. Returns `None` if there is no store.
    ///
    /// # Errors
    /// The directory is locked by a host, foreign, corrupt or inaccessible.
    pub fn open(dir: &Path, journal_dir: Option<&Path>) -> Result<Option<Self>, OpenError> {
        let disk: SharedDisk = Arc::new(ReadOnlyDisk);
        // Read the identity as host 0. No store belongs to that host, so the resulting mismatch error reveals the real
        // owner.
        let host = match identity::read(&disk, dir, HostId::ZERO) {
            Err(OpenError::HostMismatch { found, .. }) => found,
            other => return other.map(|_| None),
        };
        let config =
            SharedLogConfig { journal_dir: journal_dir.map(Path::to_owned), ..SharedLogConfig::new(dir, host) };
        let mut locks = vec![lock(&disk, dir)?];
        let Some((store, _)) = identity::read(&disk, dir, host)? else { return Ok(None) };
        let finalized_level = identity::finalized_level(&disk, dir, host)?;
        crate::pairing::check_backend(&disk, &config)?;
        lock_journal(&disk, &config, &mut locks)?;
        let kv = kv::open_read_only(&dir.join("kv"))?;
        if kv.get(Table::State, KEY_IDENTITY)?.as_deref() != Some(&store.0.to_le_bytes()[..]) {
            return Err(OpenError::Corrupt(format!(
                "the key-value store in {} belongs to another store",
                dir.display()
            )));
        }
        let mut found = recovery::find(&disk, &config.journal_dir(), Owner { store, host })?;
        let archive = recovery::take_archived(&mut found, archive::load(&*kv)?)?;
        let (rows, checkpoint) = load_rows(&*kv)?;
        let replayed = recovery::replay(found, rows, checkpoint, config.segment_bytes)?;
        let (segments, archived_segments) = (replayed.index.segments.len() as u64, archive.stats().segments);
        let recovered = Recovered { index: replayed.index, files: replayed.files, archive };
        Ok(Some(Self {
            host,
            store,
            finalized_level,
            checkpoint: checkpoint.seq,
            last_record: replayed.last_seq,
            torn: replayed.torn,
            segments,
            archived_segments,
            groups: recovery::states(replayed.groups),
            reader: Arc::new(SharedReader { shared: Arc::new(share(disk, &config, kv, locks, recovered)) }),
        }))
    }
}
