//! Checks whether the host could start again with the TLS files that are on disk now, and for how long.
//!
//! Invariant: the files are read on a thread of their own, so a hung volume is a warning and blocks no caller.

use super::Tls;
use crate::NodeHost;
use longboat_cluster::view::host_warnings::{HostWarning, ListWarnings};
use longboat_engine::Reply;
use longboat_engine::util::NEVER;
use longboat_rsm::Pending;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// How long before its expiry a certificate is reported, as in `monitoring/alerts.yml`.
const EXPIRY_NOTICE: Duration = Duration::from_secs(14 * 86_400);
/// The most checks that may wait for the files.
const CHECKS_MAX: usize = 16;
/// How long a local caller waits for the files.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

impl NodeHost {
    /// What would keep this host from starting again, now or soon. Blocks while the TLS files are read.
    pub(crate) fn warnings(&self) -> Vec<HostWarning> {
        let checked = self.start_tls_check().wait_timeout(READ_TIMEOUT);
        checked.ok().and_then(Result::ok).unwrap_or_else(unreadable)
    }

    /// Answers the other hosts' health checks.
    pub(in crate::host) fn serve_warnings(&self) {
        let local = self.weak_handle();
        self.inner.node.serve(move |_, ListWarnings, _| {
            let checked = local().map(|host| host.start_tls_check());
            async move {
                let Some(checked) = checked else { return Vec::new() };
                checked.await.unwrap_or_else(|_| unreadable())
            }
        });
    }

    fn start_tls_check(&self) -> Pending<Vec<HostWarning>> {
        let (tls, (warnings, mut reply)) = (Arc::clone(&self.inner.tls), Reply::new(NEVER));
        let permit = Arc::clone(&tls.checks);
        match self.tls_status() {
            None => reply.resolve(Ok(Vec::new())),
            // The reply is dropped, which fails the check.
            Some(_) if Arc::strong_count(&permit) > CHECKS_MAX + 1 => {}
            Some(status) => {
                let thread = std::thread::Builder::new().name(format!("lb{}-tls", tls.host));
                let check = move || {
                    reply.resolve(Ok(tls.check(status.expires)));
                    drop(permit);
                };
                drop(thread.spawn(check));
            }
        }
        warnings
    }
}

impl Tls {
    /// `expires` is that of the certificate in use.
    fn check(&self, expires: SystemTime) -> Vec<HostWarning> {
        let options = self.state.lock().loaded.as_ref().map(|(options, _)| options.clone());
        let on_disk = options
            .filter(|options| options.can_be_reread())
            .map(|options| options.check(self.host, self.deployment_id));
        let (expires, error) = match on_disk {
            Some(Ok(next)) => (expires.min(next), None),
            Some(Err(error)) => (expires, Some(HostWarning::TlsFiles(error.to_string()))),
            None => (expires, None),
        };
        let at = humantime::format_rfc3339_seconds(expires).to_string();
        let expiry = match expires.duration_since(SystemTime::now()) {
            Ok(left) => (left < EXPIRY_NOTICE).then_some(HostWarning::CertificateExpiring(at)),
            Err(_) => Some(HostWarning::CertificateExpired(at)),
        };
        error.into_iter().chain(expiry).collect()
    }
}

fn unreadable() -> Vec<HostWarning> {
    vec![HostWarning::TlsFiles("reading them does not finish".to_owned())]
}
