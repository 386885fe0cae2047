//! The admin socket: a Unix socket in the data directory, through which `longboat` inspects and operates a running
//! host. The endpoint serves the same requests over TCP.
//!
//! A connection carries one request, a line of JSON. The host sends any number of progress lines, then a result or an
//! error. To add a command, add a variant in `request` and an arm in `commands`. The framing and the client are in
//! `external`.

mod cluster;
mod commands;
mod endpoint;
mod rebalance;
mod request;
mod server;
mod status;
mod top;

pub(crate) use server::{Endpoint, Server};
pub(crate) use status::{is_unhealthy, of as status_of};
pub(crate) use top::first;
