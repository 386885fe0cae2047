//! The entry points of change streams.

use super::NodeHost;
use longboat_cluster::stream::{Cursor, CursorCall, StreamError};
use longboat_raft::GroupId;
use longboat_rsm::cursor::CursorInfo;
use std::time::Duration;

impl NodeHost {
    /// Returns a handle to the change stream cursor `name` of `group`, which need not exist yet. This host needs no
    /// replica of the group.
    ///
    /// # Errors
    /// [`StreamError::InvalidName`] unless the name has 1 to 64 ASCII letters, digits, dots, hyphens and underscores.
    ///
    /// # Examples
    /// ```
    /// # use longboat::*;
    /// # fn f(host: NodeHost) -> Result<(), StreamError> {
    /// let timeout = std::time::Duration::from_secs(10);
    /// let cursor = host.cursor(GroupId(1), "audit")?;
    /// cursor.create(CursorOptions::default(), timeout).wait()?;
    /// let mut changes = cursor.changes::<u64>(timeout);
    /// while let Some(change) = changes.next() {
    ///     println!("{:?}", change?.kind);
    ///     changes.ack().wait()?;
    /// }
    /// # Ok(()) }
    /// ```
    pub fn cursor(&self, group: GroupId, name: &str) -> Result<Cursor, StreamError> {
        Cursor::at(self.inner.node.rpc(), group, name)
    }

    /// Lists the cursors of `group` by name, with their positions and lags. The result is linearizable.
    pub fn cursors(&self, group: GroupId, timeout: Duration) -> CursorCall<Vec<CursorInfo>> {
        longboat_cluster::stream::cursors(self.inner.node.rpc(), group, timeout)
    }
}
