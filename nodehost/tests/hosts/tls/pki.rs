//! CAs and certificates for tests.

use longboat::{HostId, TlsOptions, certificate_name};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};
use tempfile::TempDir;
use testkit::*;

pub(crate) struct Authority {
    /// The root's certificate.
    pub(super) pem: String,
    /// The certificates between the root and the certificates that this CA issues.
    intermediates: String,
    params: CertificateParams,
    key: KeyPair,
}

/// A certificate chain and its key, in PEM.
#[derive(Clone)]
pub(super) struct Identity {
    pub(super) chain: String,
    pub(super) key: String,
}

pub(super) fn named(name: &str) -> CertificateParams {
    CertificateParams::new([name.to_owned()]).unwrap()
}

pub(super) fn of(host: HostId) -> CertificateParams {
    named(&certificate_name(host, 0))
}

pub(super) fn expiring(mut params: CertificateParams, at: SystemTime) -> CertificateParams {
    params.not_after = rcgen::date_time_ymd(1970, 1, 1) + at.duration_since(UNIX_EPOCH).unwrap();
    params
}

impl Authority {
    pub(crate) fn new() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let (mut params, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
        params.distinguished_name.push(DnType::CommonName, format!("CA {}", NEXT.fetch_add(1, Ordering::Relaxed)));
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self { pem: params.self_signed(&key).unwrap().pem(), intermediates: String::new(), params, key }
    }

    /// Returns this CA with a certificate that expires at `at`.
    pub(super) fn until(&self, at: SystemTime) -> Self {
        let (params, key) = (expiring(self.params.clone(), at), KeyPair::from_pem(&self.key.serialize_pem()).unwrap());
        Self { pem: params.self_signed(&key).unwrap().pem(), intermediates: String::new(), params, key }
    }

    /// An intermediate CA that expires at `at`.
    pub(super) fn intermediate(&self, at: SystemTime) -> Self {
        let child = Self::new().until(at);
        Self { pem: self.pem.clone(), intermediates: self.sign(&child.params, &child.key), ..child }
    }

    fn sign(&self, params: &CertificateParams, key: &KeyPair) -> String {
        params.signed_by(key, &Issuer::from_params(&self.params, &self.key)).unwrap().pem() + &self.intermediates
    }

    pub(super) fn issue(&self, params: &CertificateParams) -> Identity {
        let key = KeyPair::generate().unwrap();
        Identity { chain: self.sign(params, &key), key: key.serialize_pem() }
    }

    pub(super) fn issue_to(&self, host: HostId) -> Identity {
        self.issue(&of(host))
    }

    /// A directory with the files of hosts 1 to 3.
    pub(crate) fn directory(&self) -> TempDir {
        self.directory_for(3, 0)
    }

    /// A directory with the files of hosts 1 to `hosts` of a deployment.
    pub(crate) fn directory_for(&self, hosts: u64, deployment_id: u64) -> TempDir {
        let dir = temp_dir();
        for host in (1..=hosts).map(HostId) {
            self.issue(&named(&certificate_name(host, deployment_id))).install(dir.path(), host, &[self]);
        }
        dir
    }
}

pub(super) fn trust(dir: &Path, trusted: &[&Authority]) {
    std::fs::write(dir.join("ca.pem"), trusted.iter().map(|ca| &*ca.pem).collect::<String>()).unwrap();
}

impl Identity {
    pub(super) fn install(&self, dir: &Path, host: HostId, trusted: &[&Authority]) -> TlsOptions {
        let options = TlsOptions::in_dir(dir, host);
        trust(dir, trusted);
        std::fs::write(&options.certificate_file, &self.chain).unwrap();
        std::fs::write(&options.key_file, &self.key).unwrap();
        options
    }
}
