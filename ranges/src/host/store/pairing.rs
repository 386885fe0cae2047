//! Pairs a store with its host's data directory. If the store and the directory came from different copies, the host
//! could serve wrong rows.
//!
//! The store records its host's store ID, and counts its openings and the new epochs of its ranges. A marker file in
//! the data directory has the same count. A crash never makes the two fail the pairing check.
//!
//! Invariant: an old copy of the store passes the check only if each of its ranges is at an earlier index of the
//! range's current log, with no restore or recovery in between. The engine can continue from that state.

use super::replicas::parse;
use crate::model::codec::encode;
use crate::model::span::Span;
use crate::model::store::{Batch, Order, Store, keys};
use longboat::StoreId;
use longboat_io::private;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// The version of the store's layout.
const VERSION: u8 = 1;
const MARKER_NAME: &str = "ranges.paired";

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Owner {
    version: u8,
    store: StoreId,
    count: u32,
    /// The marker's previous count, until the marker has been updated.
    previous: Option<u32>,
}

/// The marker file in the data directory.
pub(crate) struct Marker {
    path: PathBuf,
    /// Zero if the file does not exist.
    count: u32,
}

/// The link between a store and its host's data directory.
pub(crate) struct Pairing {
    id: StoreId,
    count: u32,
    /// A store for tests has no marker.
    marker: Option<Marker>,
}

impl Marker {
    pub(crate) fn read(data_dir: &Path) -> io::Result<Self> {
        let path = data_dir.join(MARKER_NAME);
        let count = match longboat_io::read_short_text(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
            text => text.and_then(|text| text.trim().parse().map_err(io::Error::other)),
        };
        let count = count.map_err(|error| io::Error::other(format!("cannot read {}: {error}", path.display())))?;
        Ok(Self { path, count })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Fails unless the data directory may begin with an empty store.
    pub(crate) fn allow_empty_store(&self) -> io::Result<()> {
        if self.count == 0 { Ok(()) } else { Err(self.mismatch("it is empty, but the host has used one before")) }
    }

    fn mismatch(&self, problem: &str) -> io::Error {
        let remedy = format!("move it aside and delete {}, to copy the ranges from other hosts", self.path.display());
        io::Error::other(format!("{problem}; correct the path or, if the right store is lost, {remedy}"))
    }

    fn write(&mut self, count: u32) -> io::Result<()> {
        let (dir, next) = (self.path.with_file_name(""), self.path.with_extension("next"));
        let replace = || {
            private::create_dir_all(&dir)?;
            let mut file = private::file_options().create(true).truncate(true).open(&next)?;
            writeln!(file, "{count}")?;
            file.sync_all()?;
            fs::rename(&next, &self.path)?;
            File::open(&dir)?.sync_all()
        };
        replace().map_err(|error| io::Error::other(format!("cannot write {}: {error}", self.path.display())))?;
        self.count = count;
        Ok(())
    }
}

impl Pairing {
    /// Checks that the store belongs to the host, and counts this opening.
    pub(crate) fn check(store: &dyn Store, id: StoreId, marker: Option<Marker>) -> io::Result<Self> {
        let found = read_owner(store)?;
        match (found, &marker) {
            (Some(owner), _) if owner.store != id => {
                let remedy = "correct the path, or move the store aside if the data directory was emptied on purpose";
                return Err(io::Error::other(format!("it belongs to another data directory; {remedy}")));
            }
            (Some(owner), Some(marker)) if ![Some(owner.count), owner.previous].contains(&Some(marker.count)) => {
                return Err(
                    marker.mismatch("it was not last used with this data directory, so one of them is an old copy")
                );
            }
            (None, Some(marker)) => marker.allow_empty_store()?,
            _ => {}
        }
        let mut pairing = Self { id, count: found.map_or(0, |owner| owner.count), marker };
        pairing.raise(store).map(|()| pairing)
    }

    /// The current count, which is durable. No other opening has had this count.
    pub(crate) fn count(&self) -> u32 {
        self.count
    }

    /// Raises the count, so that no earlier copy of the store passes the check.
    pub(crate) fn raise(&mut self, store: &dyn Store) -> io::Result<()> {
        let (id, count) = (self.id, self.count + 1);
        let write = |previous| {
            let owner = Owner { version: VERSION, store: id, count, previous };
            store.write(Batch::of_rows([(keys::OWNER, encode(&owner))]))?;
            store.sync()
        };
        if let Some(marker) = &mut self.marker {
            write(Some(marker.count))?;
            marker.write(count)?;
        }
        self.count = count;
        write(None)
    }
}

fn read_owner(store: &dyn Store) -> io::Result<Option<Owner>> {
    match store.get(&keys::OWNER)? {
        Some(row) if row.first() == Some(&VERSION) => parse(&row).map(Some),
        Some(_) => Err(io::Error::other("its format is unknown; a later release may have written it")),
        None if store.scan(&Span::ALL, Order::Ascending).next().transpose()?.is_none() => Ok(None),
        None => Err(io::Error::other("it holds other data than ranges; correct the path")),
    }
}
