//! Keeps a store with its host's data directory. Either one beside another version of the other could serve wrong rows.
//!
//! The store records its host's store ID, and counts its openings. A marker file in the data directory has the same count.
//! Whatever a crash leaves behind passes the check.

use super::replicas::parse;
use super::{Mutation, Order, Store, keys};
use crate::codec::encode;
use crate::span::Span;
use longboat::StoreId;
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
    openings: u32,
    /// The marker's count, until it has been raised.
    previous: Option<u32>,
}

/// The file in the data directory.
pub(crate) struct Marker {
    path: PathBuf,
    /// Zero without a file.
    openings: u32,
}

impl Marker {
    pub(crate) fn read(data_dir: &Path) -> io::Result<Self> {
        let path = data_dir.join(MARKER_NAME);
        let openings = match fs::read_to_string(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
            text => text.and_then(|text| text.trim().parse().map_err(io::Error::other)),
        };
        let openings =
            openings.map_err(|error| io::Error::other(format!("cannot read {}: {error}", path.display())))?;
        Ok(Self { path, openings })
    }

    /// Fails unless the data directory may begin with an empty store.
    pub(crate) fn allow_empty_store(&self) -> io::Result<()> {
        if self.openings == 0 { Ok(()) } else { Err(self.mismatch("it is empty, but the host has used one before")) }
    }

    fn mismatch(&self, problem: &str) -> io::Error {
        let remedy = format!("move it aside and delete {}, to copy the ranges from other hosts", self.path.display());
        io::Error::other(format!("{problem}; correct the path or, if the right store is lost, {remedy}"))
    }

    fn write(&self, openings: u32) -> io::Result<()> {
        let (dir, next) = (self.path.with_file_name(""), self.path.with_extension("next"));
        let replace = || {
            fs::create_dir_all(&dir)?;
            let mut file = File::create(&next)?;
            writeln!(file, "{openings}")?;
            file.sync_all()?;
            fs::rename(&next, &self.path)?;
            File::open(&dir)?.sync_all()
        };
        replace().map_err(|error| io::Error::other(format!("cannot write {}: {error}", self.path.display())))
    }
}

/// Checks that the store belongs to the host, and returns the number of this opening. It is durable, and never repeats.
pub(crate) fn pair(store: &dyn Store, id: StoreId, marker: Option<&Marker>) -> io::Result<u32> {
    let found = read_owner(store)?;
    match (found, marker) {
        (Some(owner), _) if owner.store != id => {
            let remedy = "correct the path, or move the store aside if the data directory was emptied on purpose";
            return Err(io::Error::other(format!("it belongs to another data directory; {remedy}")));
        }
        (Some(owner), Some(marker)) if ![Some(owner.openings), owner.previous].contains(&Some(marker.openings)) => {
            return Err(marker.mismatch("it was not last used with this data directory, so one of them is an old copy"));
        }
        (None, Some(marker)) => marker.allow_empty_store()?,
        _ => {}
    }
    let openings = found.map_or(1, |owner| owner.openings + 1);
    let write = |previous| {
        let owner = Owner { version: VERSION, store: id, openings, previous };
        store.write(vec![Mutation::Put(keys::OWNER.to_vec(), encode(&owner))])?;
        store.sync()
    };
    if let Some(marker) = marker {
        write(Some(marker.openings))?;
        marker.write(openings)?;
    }
    write(None).map(|()| openings)
}

fn read_owner(store: &dyn Store) -> io::Result<Option<Owner>> {
    match store.get(&keys::OWNER)? {
        Some(row) if row.first() == Some(&VERSION) => parse(&row).map(Some),
        Some(_) => Err(io::Error::other("its format is unknown; a later release may have written it")),
        None if store.scan(&Span::ALL, Order::Ascending).next().transpose()?.is_none() => Ok(None),
        None => Err(io::Error::other("it holds other data than ranges; correct the path")),
    }
}
