//! The admin socket: a Unix socket in the data directory, through which `longboat` inspects and operates a running
//! host. The endpoint serves the same requests over TCP.
//!
//! A connection carries one request, a line of JSON. The host sends any number of progress lines, then a result or an
//! error. To add a command, add a variant in `request` and an arm in `commands`.

mod address;
mod client;
mod cluster;
mod commands;
mod endpoint;
mod hello;
mod rebalance;
mod request;
mod server;
mod status;
mod top;
mod wire;

pub use client::{AdminClient, AdminError};
pub(crate) use endpoint::dial_client;
pub(crate) use server::{Endpoint, Server};
pub(crate) use status::{is_unhealthy, of as status_of};
pub(crate) use top::first;

/// The socket's name in the data directory.
pub(crate) const SOCKET_NAME: &str = "admin.sock";
