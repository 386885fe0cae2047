//! Loads a host's TLS files when they change.
//!
//! The watcher compares contents, so it depends neither on timestamps nor on how a file or a link is replaced.
//!
//! Invariants:
//! - Files are loaded only if two consecutive polls read the same contents, because a half-written list of CAs can be
//!   valid.
//! - Files that are invalid together, such as a new certificate beside the old key, change nothing.
//! - No lock is held while files are read, and nothing waits for the thread, so a hung volume blocks nothing else.

use super::{Files, Tls};
use crate::TlsOptions;
use longboat_transport::TcpTransport;
use std::io;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError, channel};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// The time between two warnings about files that stay unusable.
const WARNING_INTERVAL: Duration = Duration::from_secs(600);

/// The thread that watches one set of options. Once the watcher is dropped under the lock of [`Tls`], the thread
/// changes nothing more.
pub(super) struct Watcher {
    _stop: Sender<()>,
}

impl Watcher {
    /// Returns `None` if reloading is off, or a file is a pipe or a device, which can be read only once.
    pub(super) fn start(
        tls: Weak<Tls>,
        transport: &Arc<TcpTransport>,
        options: &TlsOptions,
        name: String,
    ) -> io::Result<Option<Self>> {
        if options.reload_interval_ms == 0 || !options.can_be_reread() {
            return Ok(None);
        }
        let ((stop, stopped), options, weak) = (channel(), options.clone(), Arc::downgrade(transport));
        transport.spawn_vital(name, move || watch(&tls, &weak, &options, &stopped))?;
        Ok(Some(Self { _stop: stop }))
    }
}

fn watch(tls: &Weak<Tls>, transport: &Weak<TcpTransport>, options: &TlsOptions, stopped: &Receiver<()>) {
    let (mut previous, mut warned) = (None, Instant::now());
    while stopped.recv_timeout(Duration::from_millis(options.reload_interval_ms)) == Err(RecvTimeoutError::Timeout) {
        let found = Files::read(options).map_err(|error| error.to_string());
        if previous.replace(found.clone()).as_ref() != Some(&found) {
            continue;
        }
        let Some(tls) = tls.upgrade() else { return };
        let mut state = tls.state.lock();
        if stopped.try_recv() == Err(TryRecvError::Disconnected) {
            return;
        }
        // Invalid files are checked again in each poll, since a certificate may become valid with time.
        let outcome = found.and_then(|files| {
            if state.loaded.as_ref().is_none_or(|(_, loaded)| *loaded != files) {
                let credentials = tls.validate(options, &files).map_err(|error| error.to_string())?;
                transport.upgrade().inspect(|transport| transport.set_tls(Some(credentials)));
                state.loaded = Some((options.clone(), files));
            }
            Ok(())
        });
        if let Err(error) = &outcome
            && (state.reload_error.as_ref() != Some(error) || warned.elapsed() >= WARNING_INTERVAL)
        {
            tracing::warn!(host = %tls.host, %error, "cannot reload the TLS files; the previous ones stay in effect");
            warned = Instant::now();
        }
        state.reload_error = outcome.err();
    }
}
