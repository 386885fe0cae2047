//! A child process that is paused between its `fork` and its `exec`, where it has a copy of every descriptor of the
//! test process. This file has the only unsafe code of these tests.

use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::thread::JoinHandle;
use std::time::Duration;

/// A child whose parent was killed ends after this time.
const HELD_MAX: Duration = Duration::from_secs(120);

/// A paused child process, which continues and exits when this value is dropped.
pub(crate) struct Forked {
    leash: UnixStream,
    starter: Option<JoinHandle<()>>,
}

impl Forked {
    /// Returns once the child has been forked.
    pub(crate) fn new() -> Self {
        let (mut leash, mut childs) = UnixStream::pair().unwrap();
        childs.set_read_timeout(Some(HELD_MAX)).unwrap();
        let mut command = Command::new("true");
        // SAFETY: the child only sends and receives on a socket. These calls are async-signal-safe, and take neither
        // memory nor locks.
        unsafe { command.pre_exec(move || childs.write_all(&[1]).and_then(|()| childs.read(&mut [0]).map(drop))) };
        let starter = std::thread::spawn(move || drop(command.status()));
        leash.read_exact(&mut [0]).expect("the child is there");
        Self { leash, starter: Some(starter) }
    }
}

impl Drop for Forked {
    fn drop(&mut self) {
        let _ = self.leash.shutdown(Shutdown::Both);
        let _ = self.starter.take().map(JoinHandle::join);
    }
}
