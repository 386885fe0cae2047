//! Decides when RocksDB compresses its tables with LZ4.
//!
//! Invariant: the marker file `COMPRESSED` is durable before the first compressed table exists, so that a build without
//! LZ4 refuses the store before it fails on a read.

use super::rocks::Db;
use rocksdb::{DBCompressionType, Env, Options};
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::OnceLock;

const MARKER_NAME: &str = "COMPRESSED";

pub(super) enum Compression {
    Off,
    /// Compression is wanted, but the store has no marker yet.
    Unmarked,
    On,
}

impl Compression {
    /// New tables are compressed only if `is_wanted` is set.
    pub(super) fn open(dir: &Path, is_wanted: bool) -> io::Result<Self> {
        Self::with_codec(dir, is_wanted, has_lz4())
    }

    fn with_codec(dir: &Path, is_wanted: bool, has_codec: bool) -> io::Result<Self> {
        match (dir.join(MARKER_NAME).try_exists()?, has_codec, is_wanted) {
            (true, false, _) => Err(io::Error::new(
                io::ErrorKind::Unsupported,
                "it is compressed with LZ4, which this program's RocksDB lacks; link one that has it, or let Cargo build it",
            )),
            (false, false, true) => {
                tracing::warn!("this program's RocksDB lacks LZ4, so the ranges are not compressed");
                Ok(Self::Off)
            }
            (_, _, false) => Ok(Self::Off),
            (true, true, true) => Ok(Self::On),
            (false, true, true) => Ok(Self::Unmarked),
        }
    }

    /// The options for the tables that are written now.
    pub(super) fn applied_to(&self, options: &Options) -> Options {
        let mut options = options.clone();
        if matches!(self, Self::On) {
            options.set_compression_type(DBCompressionType::Lz4);
        }
        options
    }

    /// Turns compression on in a store that has just opened. After a failure, the next opening tries again.
    pub(super) fn begin(&mut self, db: &Db) {
        if matches!(self, Self::Unmarked) {
            match start(db) {
                Ok(()) => *self = Self::On,
                Err(error) => tracing::warn!(%error, "the ranges are not compressed until the host restarts"),
            }
        }
    }
}

fn start(db: &Db) -> io::Result<()> {
    File::create(db.path().join(MARKER_NAME))?.sync_all()?;
    File::open(db.path())?.sync_all()?;
    db.set_options(&[("compression", "kLZ4Compression")]).map_err(io::Error::other)
}

/// A prebuilt RocksDB may lack LZ4, and then refuses to open a database that asks for LZ4.
fn has_lz4() -> bool {
    static HAS_LZ4: OnceLock<bool> = OnceLock::new();
    let probe = || {
        let mut options = Options::default();
        options.set_env(&Env::mem_env()?);
        options.create_if_missing(true);
        options.set_compression_type(DBCompressionType::Lz4);
        // The bindings create the directory on the real file system, unless it exists.
        Db::open(&options, "/").map(drop)
    };
    // Any other failure says nothing about the codec.
    *HAS_LZ4.get_or_init(|| !probe().is_err_and(|error| error.to_string().contains("not linked")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rocksdb_without_lz4_opens_only_a_store_that_was_never_compressed() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let open = || Compression::with_codec(dir.path(), true, false);
        assert!(matches!(open()?, Compression::Off));
        File::create(dir.path().join(MARKER_NAME))?;
        assert!(open().is_err_and(|error| error.to_string().contains("LZ4")));
        Ok(())
    }
}
