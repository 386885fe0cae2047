//! Change streams: the consumer's side. Replicas serve it through host calls, on this host or another.

mod call;
mod changes;
mod cursor;
mod error;
mod route;

pub use call::CursorCall;
pub use changes::{Change, ChangeStream};
pub use cursor::{ChangePage, Cursor, CursorOptions, cursor_on};
pub use error::{Gap, StreamError};
pub(crate) use route::Route;
