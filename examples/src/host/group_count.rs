//! Binds a data directory to its number of groups, which decides the group of every key.

use super::KvHost;
use crate::kv::Kv;
use longboat::{GroupId, ReplicaStart, StartError};
use std::error::Error;
use std::fs::File;
use std::io::{self, Write};

/// The file in the data directory that holds the count, in decimal.
const FILE: &str = "kv-groups";

impl KvHost {
    /// Fails if the directory was created with another number of groups. Must run before any replica starts.
    pub(super) fn check_group_count(&self) -> Result<(), Box<dyn Error>> {
        let (path, asked) = (self.file.host.data_dir.join(FILE), u64::from(self.group_count));
        let file = path.display();
        let mismatch = |stored| {
            let dir = self.file.host.data_dir.display();
            format!("--groups is {asked}, but {dir} has {stored} groups; restart with the original number")
        };
        match std::fs::read_to_string(&path) {
            Ok(text) => {
                let stored: u64 = text.trim().parse().map_err(|error| format!("invalid count in {file}: {error}"))?;
                return if stored == asked { Ok(()) } else { Err(mismatch(stored).into()) };
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(format!("cannot read {file}: {error}").into()),
        }
        // The directory is new, or was written by release 0.1.0 or by an import.
        let highest = self.highest_group();
        if highest != 0 && highest != asked {
            if highest > asked || self.is_initial_member() {
                return Err(format!("{}, or if that is {asked}, write it to {file}", mismatch(highest)).into());
            }
            tracing::warn!(asked, highest, "cannot verify --groups: this host may have joined only some groups");
            return Ok(());
        }
        Ok(self.record_group_count().map_err(|error| format!("cannot write {file}: {error}"))?)
    }

    /// The highest group that has had a replica here, or 0.
    fn highest_group(&self) -> u64 {
        let stored = self.host.stopped_groups().into_iter().max().map_or(0, |group| group.0);
        // These groups have no replica, so nothing starts.
        let was_deleted = |group: &u64| {
            let started = self.host.start_replica(ReplicaStart::Restart, self.config(GroupId(*group)), Kv::default);
            matches!(started, Err(StartError::Removed { .. }))
        };
        (stored + 1..).take_while(was_deleted).last().unwrap_or(stored)
    }

    fn record_group_count(&self) -> io::Result<()> {
        let dir = &self.file.host.data_dir;
        let next = dir.join(FILE).with_extension("tmp");
        let mut file = File::create(&next)?;
        writeln!(file, "{}", self.group_count)?;
        file.sync_all()?;
        std::fs::rename(next, dir.join(FILE))?;
        File::open(dir)?.sync_all()
    }
}
