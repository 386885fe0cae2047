//! The data directory's identity: the `store` file, and the IDs of stores, incarnations and segment uses (each reuse of
//! a segment file gets a new ID).
//!
//! The file is written last when a store is created, so its presence means that creation finished. Layout,
//! little-endian: magic (8), version (4), checksum of the rest (4), host ID (8), store ID (16).

use crate::OpenError;
use bytes::{Buf, BufMut};
use longboat_io::{SharedDisk, random};
use longboat_raft::crc::crc32c;
use longboat_raft::{HostId, Rng, StoreId};
use std::io;
use std::path::Path;

const MAGIC: [u8; 8] = *b"LONGBOAT";
/// The store version at feature level 0. The finalized level is added to the version, so that builds below that level
/// refuse the store.
const VERSION: u32 = 3;
/// The lowest feature level of an open store. Opening raises a store of a lower level to this level.
const LEVEL_MIN: u32 = 4;
/// This build's feature level.
const LEVEL: u32 = 5;
const VERSION_MAX: u32 = VERSION + LEVEL;
/// The constant in the lowest 64 bits of a [`tag`].
const TAG_MAGIC: u64 = 0x4C42_0002_4C42_0001;
/// The length of a [`tag`], in bits. The other 40 bits of a store ID are random.
const TAG_BITS: u32 = 88;
pub(crate) const FILE: &str = "store";
const FILE_NEXT: &str = "store.next";
const BYTES: usize = 40;

/// Names allowed in a directory without an identity file: leftovers of an interrupted creation, and entries that the
/// file system itself creates.
pub(crate) const LEFTOVERS: [&str; 7] =
    [LOCK, FILE_NEXT, "journal", "kv", crate::space::BALLAST, crate::pairing::MARKER, LOST_AND_FOUND];
/// The file that the real disk locks for its directory.
pub(crate) const LOCK: &str = "LOCK";
/// The directory in which a file system puts repaired files. A store's directory may be the root of a file system.
pub(crate) const LOST_AND_FOUND: &str = "lost+found";

/// The feature level of the build that created a store. If this build does not know that level, the store counts as
/// created at the lowest level. Its cluster then does not finalize a higher feature level automatically.
pub fn created_level(store: StoreId) -> u32 {
    (LEVEL_MIN..=LEVEL).find(|level| store.0 % (1 << TAG_BITS) == tag(*level)).unwrap_or(LEVEL_MIN)
}

/// The low bits of the ID of a store that was created at `level`.
fn tag(level: u32) -> u128 {
    u128::from(0x4C_0000 + level) << 64 | u128::from(TAG_MAGIC)
}

/// The finalized feature level of the store in `dir`. For a store below the minimum level, returns the level to which
/// the next open raises the store.
///
/// # Errors
/// Fails if the store's identity is unreadable or belongs to another host.
pub fn finalized_level(disk: &SharedDisk, dir: &Path, host: HostId) -> Result<u32, OpenError> {
    Ok(read(disk, dir, host)?.map_or(0, |(_, version)| version - VERSION).max(LEVEL_MIN))
}

/// Durably sets the finalized level of the store in `dir`, which must be open.
///
/// # Errors
/// After a failure or a crash, the store has either the old level or the new level.
pub fn finalize(disk: &SharedDisk, dir: &Path, host: HostId, store: StoreId, level: u32) -> io::Result<()> {
    assert!((LEVEL_MIN..=LEVEL).contains(&level), "feature level {level} has no store version");
    write_version(disk, dir, host, store, VERSION + level)
}

/// Durably raises a store below [`LEVEL_MIN`] to that level, so that the builds which cannot read what this build
/// writes refuse the store. The formats of the lower levels stay readable, so nothing else changes.
pub(crate) fn migrate(disk: &SharedDisk, dir: &Path, host: HostId) -> Result<(), OpenError> {
    if let Some((store, version)) = read(disk, dir, host)?.filter(|(_, version)| *version < VERSION + LEVEL_MIN) {
        write(disk, dir, host, store)?;
        let from = version - VERSION;
        tracing::info!(from, to = LEVEL_MIN, "raised the store's feature level; releases before 0.1.4 now refuse it");
    }
    Ok(())
}

/// Reads the directory's store ID and store version. Returns `None` if the directory has no identity file yet.
pub(crate) fn read(disk: &SharedDisk, dir: &Path, host: HostId) -> Result<Option<(StoreId, u32)>, OpenError> {
    let path = dir.join(FILE);
    if !disk.exists(&path)? {
        return Ok(None);
    }
    let file = disk.open(&path)?;
    let foreign = |why: String| OpenError::Format(format!("{}: {why}", path.display()));
    if file.len()? != BYTES as u64 {
        return Err(foreign(format!("file is {} bytes long, expected {BYTES}", file.len()?)));
    }
    let mut bytes = [0; BYTES];
    file.read_exact_at(&mut bytes, 0)?;
    let Some(mut b) = bytes.strip_prefix(&MAGIC) else { return Err(foreign("wrong magic number".into())) };
    let (version, sum) = (b.get_u32_le(), b.get_u32_le());
    if !(VERSION..=VERSION_MAX).contains(&version) {
        return Err(foreign(format!("format version is {version}, this build supports {VERSION} to {VERSION_MAX}")));
    }
    if sum != crc32c(0, b) {
        return Err(OpenError::Corrupt(format!("{}: checksum mismatch", path.display())));
    }
    let (found, store) = (HostId(b.get_u64_le()), StoreId(b.get_u128_le()));
    if found != host {
        return Err(OpenError::HostMismatch { expected: host, found });
    }
    // The file may be visible but not durable, if the previous process died between rename and sync.
    disk.sync_dir(dir)?;
    Ok(Some((store, version)))
}

/// Durably writes the directory's identity file.
pub(crate) fn write(disk: &SharedDisk, dir: &Path, host: HostId, store: StoreId) -> io::Result<()> {
    write_version(disk, dir, host, store, VERSION + LEVEL_MIN)
}

fn write_version(disk: &SharedDisk, dir: &Path, host: HostId, store: StoreId, version: u32) -> io::Result<()> {
    let mut bytes = Vec::with_capacity(BYTES);
    bytes.put_slice(&MAGIC);
    bytes.put_u32_le(version);
    bytes.put_u32_le(0);
    bytes.put_u64_le(host.0);
    bytes.put_u128_le(store.0);
    let sum = crc32c(0, &bytes[16..]);
    bytes[12..16].copy_from_slice(&sum.to_le_bytes());
    let next = dir.join(FILE_NEXT);
    if disk.exists(&next)? {
        disk.remove_file(&next)?;
    }
    let mut file = disk.create(&next)?;
    file.write_all_at(&bytes, 0)?;
    file.sync_data()?;
    disk.rename(&next, &dir.join(FILE))?;
    disk.sync_dir(dir)
}

/// The source of IDs: the system's random numbers, or a seed for reproducible runs.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Ids {
    Random,
    Seeded(u64),
}

impl Ids {
    pub(crate) fn store(self) -> io::Result<StoreId> {
        match self {
            Self::Random => Ok(StoreId(u128::from_le_bytes(random()?) << TAG_BITS | tag(LEVEL))),
            Self::Seeded(seed) => Ok(StoreId(u128::from(mix(seed, 1)) << 64 | u128::from(mix(seed, 2)))),
        }
    }

    /// Draws an incarnation ID. `blocks` is the checksum of the blocks where writing resumes. Random IDs never repeat.
    /// A seeded ID repeats only if the previous incarnation wrote nothing, which is harmless.
    pub(crate) fn incarnation(self, last_seq: u64, blocks: u32) -> io::Result<u64> {
        match self {
            Self::Random => Ok(u64::from_le_bytes(random()?)),
            Self::Seeded(seed) => Ok(mix(mix(mix(seed, 4), last_seq), u64::from(blocks))),
        }
    }

    pub(crate) fn is_random(self) -> bool {
        matches!(self, Self::Random)
    }

    /// Draws the ID of a segment use. Use numbers never repeat in a directory, so seeded IDs do not repeat either.
    pub(crate) fn segment_use(self, use_number: u64) -> io::Result<u64> {
        match self {
            Self::Random => Ok(u64::from_le_bytes(random()?)),
            Self::Seeded(seed) => Ok(mix(mix(seed, 3), use_number)),
        }
    }
}

/// Mixes both numbers with the finalizer of splitmix64, so that neighbouring seeds give unrelated results.
fn mix(seed: u64, n: u64) -> u64 {
    let once = Rng::new(seed ^ n.wrapping_mul(0x9e37_79b9_7f4a_7c15)).next();
    Rng::new(once).next()
}
