//! Refuses the commands that need a later version of their factory than the cluster has finalized.
//!
//! Every way to propose a command passes here. The check costs one atomic load unless an upgrade is in progress.

use crate::group::GroupShared;
use bytes::BytesMut;
use longboat_rsm::{Codec, RequestError};

impl GroupShared {
    pub(super) fn check_versions<C: Codec>(&self, commands: &[C]) -> Result<(), RequestError> {
        let factories = &self.host.factories;
        if !factories.has_unfinalized() {
            return Ok(());
        }
        let Some(machine) = factories.machine_of(self.group, self.replica) else { return Ok(()) };
        let mut payload = BytesMut::new();
        commands.iter().try_for_each(|command| {
            payload.clear();
            command.encode(&mut payload);
            factories.check_version(&machine, &payload)
        })
    }
}
