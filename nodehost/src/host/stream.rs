//! The entry points of change streams.

use super::NodeHost;
use crate::stream::{Cursor, CursorCall, Route, StreamError};
use longboat_raft::GroupId;
use longboat_rsm::cursor::CursorInfo;
use std::sync::Arc;
use std::time::Duration;

impl NodeHost {
    /// Returns a handle to the change stream cursor `name` of `group`, which need not exist yet. This host needs no
    /// replica of the group.
    ///
    /// # Errors
    /// [`StreamError::InvalidName`] unless the name has 1 to 64 ASCII letters, digits, dots, hyphens and underscores.
    pub fn cursor(&self, group: GroupId, name: &str) -> Result<Cursor, StreamError> {
        Cursor::new(self.route(group), name)
    }

    /// Lists the cursors of `group` by name, with their positions and lags. The result is linearizable.
    pub fn cursors(&self, group: GroupId, timeout: Duration) -> CursorCall<Vec<CursorInfo>> {
        let route = self.route(group);
        route.clone().spawn(async move { route.list(timeout).await })
    }

    fn route(&self, group: GroupId) -> Route {
        let inner = Arc::downgrade(&self.inner);
        let hosts = move || {
            let known = inner.upgrade().map(|inner| Self { owner: None, inner }.hosts()).unwrap_or_default();
            known.into_iter().filter(|known| !known.retired).map(|known| known.host).collect()
        };
        Route::new(Arc::clone(&self.inner.shared), Arc::new(hosts), group)
    }
}
