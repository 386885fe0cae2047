//! Mutual TLS between hosts, and what its tests share.

mod changes;
mod files;
pub(crate) mod pki;
mod refusals;
mod reload;
mod roles;

use longboat::*;
use parking_lot::Mutex;
use std::io::Write;
use std::sync::Once;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tempfile::TempDir;
use testkit::*;

pub(crate) static LOG: Mutex<Vec<String>> = Mutex::new(Vec::new());
/// The subscriber panics at a line with this text.
pub(crate) const UNLOGGABLE: &str = "unloggable text";

struct LogWriter;

impl Write for LogWriter {
    fn write(&mut self, line: &[u8]) -> std::io::Result<usize> {
        let text = String::from_utf8_lossy(line).into_owned();
        assert!(!text.contains(UNLOGGABLE), "planned");
        LOG.lock().push(text);
        Ok(line.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Returns a host ID that no other test uses, so that the host's warnings can be found in the log.
pub(crate) fn unique_id() -> HostId {
    static CAPTURE: Once = Once::new();
    static NEXT: AtomicU64 = AtomicU64::new(1_000);
    CAPTURE.call_once(|| {
        let format = tracing_subscriber::fmt().with_ansi(false).with_thread_names(true);
        format.with_env_filter("warn,longboat_engine::state::problem_log=info").with_writer(|| LogWriter).init();
    });
    HostId(NEXT.fetch_add(1, Ordering::Relaxed))
}

fn is_logged(words: &[&str]) -> bool {
    LOG.lock().iter().any(|line| words.iter().all(|word| line.contains(word)))
}

/// A host without groups, and a directory for its TLS files.
struct Single {
    id: HostId,
    host: NodeHost,
    files: TempDir,
    _data: TempDir,
}

impl Single {
    fn plaintext() -> Self {
        Self::with(HostOptions::default())
    }

    fn with(options: HostOptions) -> Self {
        let (id, data) = (unique_id(), temp_dir());
        let host = NodeHost::builder(host_config(&data, id.0)).options(options).waive_catalog().open().unwrap();
        Self { id, host, files: temp_dir(), _data: data }
    }

    /// Turns TLS on, with a certificate from the first of `trusted`.
    fn secure(self, trusted: &[&pki::Authority], mode: TlsMode) -> Self {
        let options = trusted[0].issue_to(self.id).install(self.files.path(), self.id, trusted);
        self.host.set_tls(Some(options.with_mode(mode))).unwrap();
        self
    }

    fn introduce(&self, other: &Self) {
        connect([&self.host, &other.host]);
    }

    /// Whether the host has established the connections of the control and bulk lanes, in both directions.
    fn has_connected(&self) -> bool {
        self.host.info().transport.connected >= 4
    }

    /// Waits until one of the host's threads logs a warning with all of `words`.
    fn expect_warning(&self, words: &[&str]) {
        let thread = format!("lb{}-", self.id);
        wait_for(&format!("warning with {words:?}"), || is_logged(&[words, &[&thread]].concat()));
    }
}

/// Three hosts with one group, which require TLS with the files in `dir`.
fn start_tls(dir: &std::path::Path) -> Groups {
    let dir = dir.to_owned();
    Groups::start_with(1, move |host| host.options.tls = Some(TlsOptions::in_dir(&dir, HostId(host.id))))
}

/// Waits until no host has a connection with previous settings.
fn settle(cluster: &Groups) {
    let statuses = || cluster.iter().filter_map(NodeHost::tls_status);
    wait_for("the end of reconnecting", || statuses().all(|status| !status.reconnecting));
}

/// Runs `work` while a client appends 0, 1, 2, ... and checks that every host ends with exactly the acknowledged
/// values. `work` gets a function that waits for further writes.
fn under_load(cluster: &Groups, work: impl FnOnce(&dyn Fn())) {
    let written = AtomicU64::new(0);
    let (running, stopped) = crossbeam_channel::bounded::<()>(0);
    std::thread::scope(|scope| {
        let client = RetryingClient::<List>::new(cluster.iter().cloned(), GroupId(1));
        let (mut client, written) = (client.attempt_timeout(Duration::from_secs(1)), &written);
        scope.spawn(move || {
            while stopped.recv_timeout(Duration::from_millis(1)).is_err_and(|error| error.is_timeout()) {
                client.execute(&written.load(Ordering::SeqCst), TIMEOUT).unwrap();
                written.fetch_add(1, Ordering::SeqCst);
            }
        });
        let _running = running;
        work(&|| {
            let before = written.load(Ordering::SeqCst);
            wait_for("further writes", || written.load(Ordering::SeqCst) > before + 2);
        });
    });
    let expected: Vec<_> = (0..written.into_inner()).collect();
    (1..=3).for_each(|host| assert_eq!(cluster.read(host, 1), expected));
}
