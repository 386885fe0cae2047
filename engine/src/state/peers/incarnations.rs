//! The incarnations of this host's store, which reveal a data directory restored from an older copy.
//!
//! An older copy has the right store ID but has lost votes and acknowledgements. Peers detect the copy as follows:
//!
//! - Each open of the directory gets an increasing number, the *incarnation*. Before any peer sees it, it is persisted
//!   in the file `openings` with the journal's position (`place`).
//! - Host heartbeats carry the durable position. Peers remember the incarnation and its highest position. On seeing
//!   another incarnation they ask whether the store had the previous incarnation, and had reached that position when
//!   the next incarnation began. They fence the host until it confirms (see `net::failure_detector`).
//! - A host that cannot confirm marks its directory permanently and stops serving. Its replicas must be replaced.
//!
//! This check suffices because every vote and acknowledgement of a replica is backed by a journal record, and the
//! position counts the records of all groups. Without a rollback the position never decreases, since only records not
//! yet reported durable can be lost. A copy that was made before some position either lacks the incarnation that
//! reached that position, or records that the next incarnation began at a lower position. A peer can overlook only the
//! loss of the records written since the last heartbeat that it received or, if the peer itself restarts, in the
//! preceding ten seconds. It never overlooks the loss of a whole incarnation.
//!
//! Invariants: incarnations increase regardless of the system clock. A marked directory never serves again.

use crate::state::peers::fencing::PeerFile;
use longboat_logdb::OpenError;
use longboat_raft::{StoreId, crc, sometimes};
use parking_lot::Mutex;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

const FILE: &str = "openings";
const MAGIC: [u8; 8] = *b"LBOPENS1";
/// The most incarnations kept. Checks of earlier incarnations use the starting position of the oldest kept incarnation.
const INCARNATIONS_MAX: usize = 1024;
const FRONT_BYTES: usize = 16;
const INCARNATION_BYTES: usize = 16;

/// One open of the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Incarnation {
    incarnation: u64,
    /// The last journal record at the time of the open.
    began_at: u64,
}

/// How far a store had written its journal, and in which incarnation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StorePosition {
    /// The store.
    pub store: StoreId,
    /// The incarnation.
    pub incarnation: u64,
    /// The last journal record known to be durable in that incarnation.
    pub place: u64,
}

/// The incarnations of this host's store.
pub struct Incarnations {
    store: StoreId,
    list: Vec<Incarnation>,
    /// The last durable journal record.
    place: AtomicU64,
    file: PeerFile,
    /// Locked while the rolled-back mark is being written.
    marking: Mutex<()>,
}

impl Incarnations {
    /// Begins an incarnation with the journal at `place`. Uses `incarnation` if it exceeds all earlier incarnations.
    ///
    /// # Errors
    /// If the directory is marked as rolled back, or the file is corrupt or cannot be read or written.
    pub fn begin(file: PeerFile, store: StoreId, incarnation: u64, place: u64) -> Result<Self, OpenError> {
        let mut list = Self::read(&file)?;
        // A clock that was set back must not make a new incarnation look old.
        let after = list.last().map_or(1, |last: &Incarnation| last.incarnation + 1);
        list.push(Incarnation { incarnation: incarnation.max(after), began_at: place });
        list.drain(..list.len().saturating_sub(INCARNATIONS_MAX));
        file.write(FILE, &encode(false, &list))?;
        Ok(Self { store, list, place: AtomicU64::new(place), file, marking: Mutex::new(()) })
    }

    /// Checks the file as [`Incarnations::begin`] does, without changing it.
    ///
    /// # Errors
    /// If the directory is marked as rolled back, or the file is corrupt or cannot be read.
    pub fn check(file: &PeerFile) -> Result<(), OpenError> {
        Self::read(file).map(drop)
    }

    fn read(file: &PeerFile) -> Result<Vec<Incarnation>, OpenError> {
        let mut list = Vec::new();
        if let Some(bytes) = file.read_bytes(FILE, (FRONT_BYTES + INCARNATIONS_MAX * INCARNATION_BYTES) as u64)? {
            let damaged = || OpenError::Corrupt(format!("{} is corrupt", file.path(FILE).display()));
            let (marked, known) = decode(&bytes).ok_or_else(damaged)?;
            if marked {
                return Err(OpenError::RolledBack(file.path("").clone()));
            }
            list = known;
        }
        Ok(list)
    }

    /// The current incarnation.
    pub fn incarnation(&self) -> u64 {
        self.list.last().expect("the list includes the current incarnation").incarnation
    }

    /// The last durable journal record.
    pub fn place(&self) -> u64 {
        self.place.load(Ordering::Acquire)
    }

    /// Advances the durable position.
    pub(crate) fn reached(&self, place: u64) {
        self.place.store(place, Ordering::Release);
    }

    /// The store's ID.
    pub fn store(&self) -> StoreId {
        self.store
    }

    /// Whether this store has everything that it had written at the position `heard`, which means that it was not
    /// rolled back. Returns `None` for another store ID; the peer learns of that change separately.
    pub fn follows(&self, heard: StorePosition) -> Option<bool> {
        (heard.store == self.store).then(|| self.has(heard))
    }

    fn has(&self, heard: StorePosition) -> bool {
        let at = self.list.partition_point(|o| o.incarnation < heard.incarnation);
        match self.list.get(at) {
            // Compare with where that incarnation ended, or with the current position if the incarnation has not ended.
            Some(o) if o.incarnation == heard.incarnation => {
                heard.place <= self.list.get(at + 1).map_or_else(|| self.place(), |next| next.began_at)
            }
            // Older than all recorded incarnations.
            Some(oldest) if at == 0 => heard.place <= oldest.began_at,
            // This store never had that incarnation.
            _ => false,
        }
    }

    /// Marks the directory as rolled back, so that it cannot be opened again.
    ///
    /// # Errors
    /// If the file cannot be written. A peer will then report the rollback again.
    pub(crate) fn mark(&self) -> io::Result<()> {
        sometimes!("host-rolled-back");
        let _alone = self.marking.lock();
        self.file.write(FILE, &encode(true, &self.list))
    }
}

fn encode(marked: bool, list: &[Incarnation]) -> Vec<u8> {
    let mut body = u32::from(marked).to_le_bytes().to_vec();
    for opening in list {
        body.extend(opening.incarnation.to_le_bytes());
        body.extend(opening.began_at.to_le_bytes());
    }
    let mut bytes = MAGIC.to_vec();
    bytes.extend(crc::crc32c(0, &body).to_le_bytes());
    bytes.append(&mut body);
    bytes
}

fn decode(bytes: &[u8]) -> Option<(bool, Vec<Incarnation>)> {
    let (sum, body) = bytes.strip_prefix(&MAGIC)?.split_first_chunk::<4>()?;
    if crc::crc32c(0, body) != u32::from_le_bytes(*sum) {
        return None;
    }
    let (marked, items) = body.split_first_chunk::<4>()?;
    let word = |bytes: &[u8]| u64::from_le_bytes(bytes.try_into().expect("eight bytes"));
    let (items, []) = items.as_chunks::<INCARNATION_BYTES>() else { return None };
    let list: Vec<_> =
        items.iter().map(|i| Incarnation { incarnation: word(&i[..8]), began_at: word(&i[8..]) }).collect();
    // The incarnation numbers must increase, and the last must be below `u64::MAX` so that a next number exists.
    let grows = list.is_sorted_by(|a, b| a.incarnation < b.incarnation);
    let good = grows && list.last().is_none_or(|last| last.incarnation < u64::MAX);
    good.then_some((u32::from_le_bytes(*marked) != 0, list))
}

impl std::fmt::Debug for Incarnations {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Incarnations").field("newest", &self.list.last()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use longboat_io::RealDisk;
    use std::path::Path;
    use std::sync::Arc;

    const STORE: StoreId = StoreId(3);

    fn begin(dir: &Path, incarnation: u64, place: u64) -> Result<Incarnations, OpenError> {
        Incarnations::begin(PeerFile::new(Arc::new(RealDisk), dir), STORE, incarnation, place)
    }

    fn heard(incarnation: u64, place: u64) -> StorePosition {
        StorePosition { store: STORE, incarnation, place }
    }

    #[test]
    fn incarnations_increase_regardless_of_the_clock() {
        let dir = tempfile::tempdir().expect("a directory");
        let incarnation = |clock| begin(dir.path(), clock, 0).expect("opens").incarnation();
        assert_eq!([500, 500, 20, 900].map(incarnation), [500, 501, 502, 900]);
    }

    #[test]
    fn store_continues_only_its_own_history() {
        let dir = tempfile::tempdir().expect("a directory");
        begin(dir.path(), 10, 0).expect("opens");
        begin(dir.path(), 20, 100).expect("opens");
        let copy = std::fs::read(dir.path().join(FILE)).expect("read");
        let line = begin(dir.path(), 30, 200).expect("opens");
        line.reached(250);
        // Without a rollback, each incarnation is confirmed up to where the next one began.
        for (known, follows) in
            [(heard(10, 100), true), (heard(10, 101), false), (heard(20, 200), true), (heard(20, 201), false)]
        {
            assert_eq!(line.follows(known), Some(follows), "{known:?}");
        }
        assert!(line.has(heard(30, 250)) && !line.has(heard(30, 251)));
        assert!(line.has(heard(5, 0)) && !line.has(heard(5, 1)) && !line.has(heard(25, 0)));
        assert_eq!(line.follows(StorePosition { store: StoreId(4), ..heard(30, 900) }), None, "a different store");
        // A copy from before the third incarnation diverges, however far it advances.
        std::fs::write(dir.path().join(FILE), copy).expect("written");
        let back = begin(dir.path(), 40, 180).expect("opens");
        back.reached(900);
        assert!(!back.has(heard(30, 200)), "an unknown incarnation");
        assert!(!back.has(heard(20, 190)), "copied before the second incarnation reached this position");
        assert!(back.has(heard(20, 180)), "the copy has everything that the peer saw");
    }

    #[test]
    fn oldest_openings_are_evicted_and_a_marked_directory_is_refused() {
        let dir = tempfile::tempdir().expect("a directory");
        let many: Vec<Incarnation> =
            (1..=INCARNATIONS_MAX as u64).map(|n| Incarnation { incarnation: n, began_at: n }).collect();
        std::fs::write(dir.path().join(FILE), encode(false, &many)).expect("written");
        let incarnations = begin(dir.path(), 5000, 5000).expect("opens");
        assert_eq!((incarnations.list.len(), incarnations.list[0].incarnation), (INCARNATIONS_MAX, 2));
        incarnations.mark().expect("marked");
        assert!(matches!(begin(dir.path(), 6000, 6000), Err(OpenError::RolledBack(_))));
    }

    #[test]
    fn corruption_is_detected() {
        let dir = tempfile::tempdir().expect("a directory");
        begin(dir.path(), 10, 0).expect("opens");
        let bytes = std::fs::read(dir.path().join(FILE)).expect("read");
        for at in 0..bytes.len() {
            let mut bytes = bytes.clone();
            bytes[at] ^= 1;
            std::fs::write(dir.path().join(FILE), &bytes).expect("written");
            assert!(matches!(begin(dir.path(), 20, 0), Err(OpenError::Corrupt(_))), "byte {at}");
        }
    }

    /// The highest number would wrap to 0, and an earlier incarnation's number would be reused.
    #[test]
    fn non_increasing_list_is_corrupt() {
        let dir = tempfile::tempdir().expect("a directory");
        for numbers in [&[5, 5][..], &[6, 5], &[u64::MAX]] {
            let list: Vec<Incarnation> = numbers.iter().map(|n| Incarnation { incarnation: *n, began_at: 0 }).collect();
            std::fs::write(dir.path().join(FILE), encode(false, &list)).expect("written");
            assert!(matches!(begin(dir.path(), 9, 0), Err(OpenError::Corrupt(_))), "{numbers:?}");
        }
    }
}
