//! The first line of a connection to an endpoint. The fuzz target includes this file, so it imports nothing from the
//! crate.

use serde::{Deserialize, Serialize};

/// The size limit of the hello and of its answer.
pub(crate) const HELLO_BYTES_MAX: usize = 4 << 10;

/// The caller's first line. It names the protocol that follows.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "longboat", rename_all = "snake_case")]
pub(crate) enum Hello {
    /// One request, as on the admin socket.
    Admin,
    /// Frames of calls follow. `level` is the feature level of the caller's build.
    Client { level: u32 },
}
