//! The flags that name a running host: its data directory on this machine, or its endpoint.

use crate::{DATA_DIR_VARIABLE, Outcome};
use clap::error::ErrorKind;
use longboat::{AdminClient, CertificateRole, TlsOptions};
use std::path::{Path, PathBuf};

pub(crate) const ENDPOINT_VARIABLE: &str = "LONGBOAT_ENDPOINT";
const HEADING: &str = "The running host";

#[derive(Debug, clap::Args)]
pub(crate) struct RunningHost {
    /// The host's data directory on this machine, which contains its admin socket.
    #[arg(long, value_name = "DIR", env = DATA_DIR_VARIABLE, help_heading = HEADING)]
    data_dir: Option<PathBuf>,
    /// The host's endpoint, in place of --data-dir.
    #[arg(long, value_name = "NAME:PORT", env = ENDPOINT_VARIABLE, help_heading = HEADING)]
    endpoint: Option<String>,
    /// For --endpoint: the certificate of the cluster's CA.
    #[arg(long, value_name = "FILE", env = "LONGBOAT_TLS_CA", help_heading = HEADING)]
    tls_ca: Option<PathBuf>,
    /// For --endpoint: a certificate with the role admin.
    #[arg(long, value_name = "FILE", env = "LONGBOAT_TLS_CERT", help_heading = HEADING)]
    tls_cert: Option<PathBuf>,
    /// For --endpoint: the key of that certificate.
    #[arg(long, value_name = "FILE", env = "LONGBOAT_TLS_KEY", help_heading = HEADING)]
    tls_key: Option<PathBuf>,
}

impl RunningHost {
    /// Reads the TLS files. Exits, as for any invalid argument, unless the flags name exactly one host.
    pub(crate) fn client(&self) -> Outcome<AdminClient> {
        let endpoint = match (&self.data_dir, &self.endpoint) {
            (Some(dir), None) => return Ok(AdminClient::new(dir)),
            (None, Some(endpoint)) => endpoint,
            (Some(_), Some(_)) => exit(&format!(
                "both --data-dir and --endpoint name a host, or both {DATA_DIR_VARIABLE} and {ENDPOINT_VARIABLE}; pass \
                 either flag alone, or unset either variable"
            )),
            (None, None) => exit(&format!(
                "name a running host with either --data-dir <DIR> or --endpoint <NAME:PORT>, or else with either \
                 {DATA_DIR_VARIABLE} or {ENDPOINT_VARIABLE}"
            )),
        };
        let tls = match (&self.tls_ca, &self.tls_cert, &self.tls_key) {
            (Some(ca), Some(certificate), Some(key)) => Some(TlsOptions::new(ca, certificate, key)),
            (None, None, None) => None,
            _ => exit("pass all of --tls-ca, --tls-cert and --tls-key, or none of them"),
        };
        let has_role = |role| tls.as_ref().is_some_and(|tls| tls.check_role(role).is_ok());
        if has_role(CertificateRole::Client) && !has_role(CertificateRole::Admin) {
            let remedy = "issue a certificate with `longboat cert issue` and --role admin, or use --data-dir on a host's machine";
            return Err(format!("the certificate has the role client, but this command needs admin; {remedy}").into());
        }
        Ok(AdminClient::at_endpoint(endpoint, tls.as_ref())?)
    }

    /// The data directory, if the host is on this machine.
    pub(crate) fn data_dir(&self) -> Option<&Path> {
        self.data_dir.as_deref()
    }

    /// Like [`Self::absolute`], for a cluster backup, which may be at a URL. A URL with credentials never reaches the
    /// host's log.
    pub(crate) fn backup_location(&self, path: &Path) -> Outcome<String> {
        match longboat::BackupLocation::of(path)? {
            longboat::BackupLocation::Directory => self.absolute(path),
            _ => Ok(path.to_string_lossy().into_owned()),
        }
    }

    /// Returns a path for the host's process, which has another working directory, and may be on another machine.
    pub(crate) fn absolute(&self, path: &Path) -> Outcome<String> {
        longboat::check_local_path(path)?;
        if self.endpoint.is_some() && path.is_relative() {
            return Err(format!("with --endpoint, {path:?} is on the host's machine; give its absolute path").into());
        }
        let dir = std::path::absolute(path).map_err(|error| format!("invalid path {path:?}: {error}"))?;
        Ok(dir.to_str().ok_or_else(|| format!("the path {dir:?} is not UTF-8; use another directory"))?.to_owned())
    }
}

/// Whether the command line overrides the environment `variable`. It does so if one names the host by its data
/// directory, and the other by its endpoint.
pub(crate) fn is_overridden(variable: &std::ffi::OsStr) -> bool {
    let has = |flag| std::env::args_os().any(|argument| argument.to_string_lossy().split('=').next() == Some(flag));
    (variable == DATA_DIR_VARIABLE && has("--endpoint")) || (variable == ENDPOINT_VARIABLE && has("--data-dir"))
}

fn exit(message: &str) -> ! {
    crate::cluster::exit_with_usage(&clap::Error::raw(ErrorKind::MissingRequiredArgument, format!("{message}\n")))
}
