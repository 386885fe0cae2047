//! The TLS settings. They are the only part of `config` that a build without the feature `host` has, so this file
//! imports nothing from the crate.

use longboat_raft::HostId;
use longboat_transport::tcp::tls::TlsMode;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

/// The files and the mode for mutual TLS between hosts. Each file is in PEM format.
///
/// `longboat cert init` creates suitable files, and [`check`](Self::check) validates them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct TlsOptions {
    /// The certificates of the CAs to trust. The system's CAs are never used. Required. Without TLS settings, the host
    /// uses plaintext.
    pub ca_file: PathBuf,
    /// This host's certificate, followed by any intermediate certificates. It must have the host's
    /// [`certificate_name`](crate::certificate_name). Required.
    pub certificate_file: PathBuf,
    /// The certificate's private key, without a passphrase. Required.
    pub key_file: PathBuf,
    /// Which connections use TLS: `require`, `accept` or `dial`. The last two are steps of a migration from plaintext.
    /// Default: [`require`](TlsMode::Require).
    #[serde(default)]
    pub mode: TlsMode,
    /// How often the host reads the TLS files. The host loads changed files once two reads agree and the files are
    /// valid together. With 0, only [`reload_tls`](crate::NodeHost::reload_tls) loads them. Default: 1,000 ms. Range: 0
    /// to 86,400,000 ms.
    #[serde(default = "tls_reload_interval_ms")]
    pub reload_interval_ms: u64,
}

const fn tls_reload_interval_ms() -> u64 {
    1_000
}

impl TlsOptions {
    /// Requires TLS with these files.
    pub fn new(
        ca_file: impl Into<PathBuf>,
        certificate_file: impl Into<PathBuf>,
        key_file: impl Into<PathBuf>,
    ) -> Self {
        let (ca_file, certificate_file, key_file) = (ca_file.into(), certificate_file.into(), key_file.into());
        Self {
            ca_file,
            certificate_file,
            key_file,
            mode: TlsMode::default(),
            reload_interval_ms: tls_reload_interval_ms(),
        }
    }

    /// Requires TLS with the files `ca.pem`, `host-ID.pem` and `host-ID.key` in `dir`.
    pub fn in_dir(dir: impl AsRef<Path>, host: HostId) -> Self {
        let dir = dir.as_ref();
        Self::new(dir.join("ca.pem"), dir.join(format!("host-{host}.pem")), dir.join(format!("host-{host}.key")))
    }

    /// Sets the mode.
    #[must_use]
    pub fn with_mode(self, mode: TlsMode) -> Self {
        Self { mode, ..self }
    }
}
