//! Plain exports, which name no cluster and no factory, as the sources of restores and rollbacks.

use super::Context;
use super::application::HandGroup;
use super::backup::{Backup, Files};
use super::catalog::RETRY_NANOS;
use crate::machines::shard::MACHINE;
use crate::workload::mixed::Feature;
use longboat::OnlineRestoreOptions;
use longboat_engine::{SnapshotOptions, SnapshotOutcome};
use longboat_raft::GroupId;
use longboat_rsm::snapshot::open_export;
use std::error::Error;
use std::io::Read;
use std::path::PathBuf;
use std::rc::Rc;

/// An export of a group that was started by hand, copied off its host.
pub(super) struct Export {
    pub(super) files: Files,
    /// The number of its writes.
    pub(super) len: u64,
}

impl Context {
    /// Returns once a replica has exported the group. The result becomes the group's latest export.
    pub(super) async fn export(&self, group: &HandGroup) -> Rc<Export> {
        loop {
            match self.export_once(group.id).await {
                Ok(export) => return Rc::clone(group.export.borrow_mut().insert(Rc::new(export))),
                Err(error) => self.awaits(format!("the export of group {} gave {error}", group.id)),
            }
            self.pause(RETRY_NANOS).await;
        }
    }

    async fn export_once(&self, group: GroupId) -> Result<Export, Box<dyn Error>> {
        let replica = self.any_replica(group).ok_or("no running replica")?;
        let (disk, dir) =
            (self.disk(replica.host.config.host).0, PathBuf::from(format!("/export-{}", self.fresh_number())));
        disk.process().create_dir_all(&dir)?;
        let request =
            replica.enqueue_snapshot(SnapshotOptions::export_to(&dir), replica.deadline_after(self.timeout()));
        let SnapshotOutcome::Exported { dir: exported, .. } = self.outcome(&replica, request).await? else {
            return Err("no export".into());
        };
        let (mut reader, mut len) = (open_export(&disk.process(), &exported)?, [0; 8]);
        reader.sessions()?;
        reader.read_exact(&mut len)?;
        Ok(Export { files: Files::read(&disk, &dir)?, len: u64::from_le_bytes(len) })
    }

    /// Draws the source from which a group with a factory comes back: the backup, or only the group's export in it.
    pub(super) fn draw_source(&self, backup: &Backup, group: GroupId) -> (Files, OnlineRestoreOptions) {
        let export = backup.manifest.groups.iter().find(|export| export.group == group);
        let options = OnlineRestoreOptions::default();
        match export.filter(|_| self.has(Feature::Exports)) {
            Some(export) => {
                let files = backup.files.within(export.export_dir(&backup.files.dir));
                // A range's export names its key space, which determines the factory, so no factory needs to be passed.
                (files, if self.is_extension { options } else { options.factory(MACHINE) })
            }
            None => (backup.files.clone(), options),
        }
    }
}
