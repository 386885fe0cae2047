//! Checks whether the host could start again with the TLS files that are on disk now, and for how long.

use super::Tls;
use longboat_cluster::view::host_warnings::HostWarning;
use std::time::{Duration, SystemTime};

/// How long before its expiry a certificate is reported, as in `monitoring/alerts.yml`.
const EXPIRY_NOTICE: Duration = Duration::from_secs(14 * 86_400);

impl Tls {
    /// `expires` is that of the certificate in use.
    pub(in crate::host) fn check(&self, expires: SystemTime) -> Vec<HostWarning> {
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
