//! Checks whether the host could start again with the TLS files that are on disk now, and whether a certificate expires
//! soon.

use super::{Files, Tls};
use crate::TlsStatus;
use longboat_cluster::view::host_warnings::HostWarning;
use std::time::SystemTime;

impl Tls {
    /// `status` describes the certificate in use.
    pub(in crate::host) fn check(&self, status: &TlsStatus) -> Vec<HostWarning> {
        let options = self.state.lock().loaded.as_ref().map(|(options, _)| options.clone());
        let on_disk = options
            .filter(|options| options.can_be_reread())
            .map(|options| Files::read(&options)?.credentials(&options, self.host, self.deployment_id));
        let (mut expires, mut renewal_due, mut warnings) = (status.expires, status.renewal_due, Vec::new());
        match on_disk {
            Some(Ok(next)) => {
                (expires, renewal_due) = (expires.min(next.expires()), renewal_due.min(next.renewal_due()))
            }
            Some(Err(error)) => warnings.push(HostWarning::TlsFiles(error.to_string())),
            None => {}
        }
        let (now, at) = (SystemTime::now(), humantime::format_rfc3339_seconds(expires).to_string());
        if now > expires {
            warnings.push(HostWarning::CertificateExpired(at));
        } else if now > renewal_due {
            warnings.push(HostWarning::CertificateExpiring(at));
        }
        warnings
    }
}
