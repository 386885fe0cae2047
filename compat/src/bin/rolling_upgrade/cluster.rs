//! Three processes that are started and stopped one by one, and keys that show what they serve.

use super::{HOSTS, Result, Servers, ask, counter, expect_level, free_addresses, retry, server};
use longboat_examples::client::Reply;
use std::net::SocketAddr;
use std::path::PathBuf;
use tempfile::TempDir;

/// Enough to put some in every group.
const KEYS: usize = 40;

pub(super) struct Cluster {
    pub(super) processes: Servers<usize>,
    /// A Raft address for each host, then a client address for each.
    addresses: Vec<SocketAddr>,
    /// The value of every key.
    pub(super) value: u64,
    pub(super) dir: TempDir,
}

impl Cluster {
    pub(super) fn new() -> Result<Self> {
        let addresses = free_addresses(2 * HOSTS)?;
        Ok(Self { processes: Servers::default(), addresses, value: 0, dir: tempfile::tempdir()? })
    }

    pub(super) fn resp(&self, host: usize) -> SocketAddr {
        self.addresses[HOSTS + host]
    }

    pub(super) fn data(&self, host: usize) -> PathBuf {
        self.dir.path().join((host + 1).to_string())
    }

    /// Kills the host if it runs, and starts it with the first `peers` hosts as its peers.
    pub(super) fn start(&mut self, host: usize, binary: &str, peers: usize) -> Result {
        let mut command = server(binary, self.dir.path(), host, &self.addresses[..peers], self.resp(host));
        Ok(self.processes.start(host, &mut command, None)?)
    }

    pub(super) fn write_and_read(&mut self, writer: usize, reader: usize) -> Result {
        self.value += 1;
        for key in 0..KEYS {
            retry("a write", || ask(self.resp(writer), &["SET", &key.to_string(), &self.value.to_string()]))?;
        }
        self.read(reader)
    }

    pub(super) fn read(&self, host: usize) -> Result {
        (0..KEYS).try_for_each(|key| match retry("a read", || ask(self.resp(host), &["GET", &key.to_string()]))? {
            Reply::Bulk(Some(value)) if value == self.value.to_string().as_bytes() => Ok(()),
            other => Err(format!("key {key} on host {} is {other:?}, expected {}", host + 1, self.value).into()),
        })
    }

    pub(super) fn expect_error(&self, host: usize, command: &[&str], text: &str) -> Result {
        retry(&format!("the error \"{text}\""), || match ask(self.resp(host), command) {
            Err(error) if error.to_string().contains(text) => Ok(()),
            other => Err(format!("{other:?}").into()),
        })
    }

    pub(super) fn expect_finalized(&self, host: usize) -> Result {
        expect_level(self.dir.path(), host, longboat::FEATURE_LEVEL)
    }

    /// Checks that the host's handshakes fail, and that it gets none of the entries that the first two hosts commit.
    pub(super) fn expect_refused(&mut self, host: usize) -> Result {
        retry("refused handshakes", || match counter(self.resp(host), "frames_refused")? {
            0..4 => Err("too few".into()),
            _ => Ok(()),
        })?;
        self.write_and_read(0, 1)?;
        match counter(self.resp(host), "log_entries")? {
            0 => Ok(()),
            count => Err(format!("the old binary received {count} entries after finalization").into()),
        }
    }
}
