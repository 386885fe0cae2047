//! Change streams. Consumers pull them from a replica through host calls, on this host or another.

mod backlogs;
mod changes;
mod cursor;
mod error;
mod route;
mod service;

pub use backlogs::{Backlogs, limit_backlogs};
pub use changes::{Change, ChangeStream};
pub use cursor::{ChangePage, Cursor, CursorOptions, cursors, watch_name};
pub use error::{Gap, StreamError};
use route::Route;
pub(crate) use service::serve;

crate::pending::pending_task! {
    /// The result of a call on a [`Cursor`]. `.await` it on any executor, or [`wait`](Self::wait).
    CursorCall, StreamError
}
