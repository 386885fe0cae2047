//! `longboat cert`: a CA for one cluster, and the certificates of its hosts and administrators.
//!
//! Files are written and validated in a temporary directory, and then moved into place.

use crate::live::{self, Running};
use crate::text::Out;
use clap::{Args, Subcommand, ValueEnum};
use longboat::{CertificateRole, HostId, TlsOptions, certificate_name};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use std::collections::BTreeSet;
use std::error::Error;
use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The lifetime of a CA, and so the longest lifetime of a host's certificate.
const CA_DAYS: u64 = 3_650;
/// Certificates start this early, for hosts whose clocks are behind.
const BACKDATING: Duration = Duration::from_secs(3_600);
const CA_FILE: &str = "ca.pem";
const CA_KEY_FILE: &str = "ca.key";
const PUBLIC: u32 = 0o644;
const PRIVATE: u32 = 0o600;

#[derive(Debug, Subcommand)]
pub(crate) enum Cert {
    /// Create a CA, and a certificate and key for each host.
    ///
    /// Give each host ca.pem, host-ID.pem and host-ID.key. Keep ca.key away from the hosts.
    Init {
        #[command(flatten)]
        request: Request,
        /// IDs of the hosts.
        #[arg(long, value_name = "ID,..", value_delimiter = ',', required = true)]
        #[arg(value_parser = clap::value_parser!(u64).range(1..))]
        hosts: Vec<u64>,
    },
    /// Issue further certificates from a CA that `init` created.
    Issue {
        #[command(flatten)]
        request: Request,
        /// IDs of the hosts.
        #[arg(long, value_name = "ID,..", value_delimiter = ',', required_unless_present = "role")]
        #[arg(value_parser = clap::value_parser!(u64).range(1..))]
        hosts: Vec<u64>,
        /// Issue ROLE-NAME.pem and ROLE-NAME.key, for use at the hosts' endpoints.
        #[arg(long, requires = "name", conflicts_with = "hosts")]
        role: Option<Role>,
        /// The holder of the role, whom hosts name in their logs: 1 to 63 lower-case letters, digits and inner hyphens.
        #[arg(long, requires = "role", conflicts_with = "hosts", value_parser = parse_holder)]
        name: Option<String>,
        /// Replace existing certificates and keys.
        #[arg(long)]
        renew: bool,
    },
    /// Make a running host read its TLS files now; fail if they are invalid, which changes nothing.
    ///
    /// A host also loads changed files by itself, unless its tls.reload_interval_ms is 0.
    Reload(Running),
}

#[derive(Debug, Args)]
pub(crate) struct Request {
    /// Directory of the CA and the certificates.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// The cluster's deployment ID. Required for `issue`. The default for `init` is 0, as for an unconfigured host.
    #[arg(long, value_name = "ID,..", value_delimiter = ',')]
    deployment_id: Vec<u64>,
    /// Lifetime of the certificates.
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u64).range(1..=CA_DAYS))]
    days: u64,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Role {
    /// May run every command for a running host, and do all that a client may.
    Admin,
    /// May write and read the application's data, as an external client.
    Client,
}

/// Whom a certificate is for.
enum Subject {
    Host(HostId),
    Role(CertificateRole, String),
}

fn parse_holder(name: &str) -> Result<String, &'static str> {
    let is_label = (1..=63).contains(&name.len())
        && name.trim_matches('-') == name
        && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'));
    if is_label { Ok(name.to_owned()) } else { Err("must have 1 to 63 lower-case letters, digits and inner hyphens") }
}

pub(crate) fn run(cert: Cert) -> Result<(), Box<dyn Error>> {
    let of_hosts = |ids: Vec<u64>| Vec::from_iter(BTreeSet::from_iter(ids).into_iter().map(HostId).map(Subject::Host));
    let (mut request, subjects, is_new, renew) = match cert {
        Cert::Init { request, hosts } => (request, of_hosts(hosts), true, false),
        Cert::Issue { request, role: Some(role), name: Some(name), renew, .. } => {
            let role = match role {
                Role::Admin => CertificateRole::Admin,
                Role::Client => CertificateRole::Client,
            };
            (request, vec![Subject::Role(role, name)], false, renew)
        }
        Cert::Issue { request, hosts, renew, .. } => (request, of_hosts(hosts), false, renew),
        Cert::Reload(host) => return live::reload_tls(&host),
    };
    if request.deployment_id.is_empty() {
        // A default could replace working certificates with the certificates of another deployment.
        if !is_new {
            return Err("`cert issue` needs --deployment-id; without it, `cert init` used 0".into());
        }
        request.deployment_id = vec![0];
    }
    let dir = &request.dir;
    let ca_key = if is_new {
        fs::create_dir_all(dir).map_err(|error| failed("create", dir, error))?;
        KeyPair::generate()?
    } else {
        let path = dir.join(CA_KEY_FILE);
        let pem = longboat::read_short_text(&path).map_err(|error| failed("read", &path, error))?;
        KeyPair::from_pem(&pem).map_err(|error| failed("use", &path, error))?
    };
    let staging = tempfile::tempdir_in(dir).map_err(|error| failed("write to", dir, error))?;
    let ca = authority(&ca_key)?;
    if is_new {
        write(&staging.path().join(CA_KEY_FILE), &ca_key.serialize_pem(), PRIVATE)?;
        write(&staging.path().join(CA_FILE), &ca.self_signed(&ca_key)?.pem(), PUBLIC)?;
    }
    let issuer = Issuer::new(ca, ca_key);
    for subject in subjects {
        let mut files = request.issue(&subject, &issuer, staging.path())?;
        if !is_new {
            files.ca_file = dir.join(CA_FILE);
        }
        let mismatch =
            |error| format!("{CA_FILE} and {CA_KEY_FILE} must be an unexpired pair from `cert init`: {error}");
        let checked = match subject {
            Subject::Host(host) => files.check(host, request.deployment_id[0]),
            Subject::Role(role, _) => files.check_role(role),
        };
        checked.map_err(mismatch)?;
    }
    publish(staging.path(), dir, renew)
}

impl Request {
    /// Writes a certificate and its key to `dir`.
    fn issue(&self, subject: &Subject, issuer: &Issuer<'_, KeyPair>, dir: &Path) -> Result<TlsOptions, Box<dyn Error>> {
        let ids = self.deployment_id.iter().copied();
        let (mut params, files) = match subject {
            Subject::Host(host) => {
                let names = ids.map(|id| certificate_name(*host, id)).collect();
                let mut params = params(format!("Longboat host {host}"), names, self.days)?;
                params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
                (params, TlsOptions::in_dir(dir, *host))
            }
            Subject::Role(role, holder) => {
                let names = ids.map(|id| role.certificate_name(holder, id)).collect();
                let file = |extension: &str| dir.join(format!("{role}-{holder}.{extension}"));
                (
                    params(holder.clone(), names, self.days)?,
                    TlsOptions::new(dir.join(CA_FILE), file("pem"), file("key")),
                )
            }
        };
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth);
        params.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate()?;
        write(&files.key_file, &key.serialize_pem(), PRIVATE)?;
        write(&files.certificate_file, &params.signed_by(&key, issuer)?.pem(), PUBLIC)?;
        Ok(files)
    }
}

/// The CA's name follows from its key, so it differs between CAs and `issue` need not parse the certificate.
fn authority(key: &KeyPair) -> Result<CertificateParams, Box<dyn Error>> {
    let id = CertificateParams::default().key_identifier(key);
    let mut params = params(format!("Longboat CA {}", hex::encode(&id[..8])), Vec::new(), CA_DAYS)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    Ok(params)
}

fn params(common_name: String, dns_names: Vec<String>, days: u64) -> Result<CertificateParams, Box<dyn Error>> {
    let now = rcgen::date_time_ymd(1970, 1, 1) + SystemTime::now().duration_since(UNIX_EPOCH)?;
    let mut params = CertificateParams::new(dns_names)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    (params.not_before, params.not_after) = (now - BACKDATING, now + Duration::from_secs(days * 86_400));
    Ok(params)
}

fn write(path: &Path, text: &str, mode: u32) -> Result<(), Box<dyn Error>> {
    let file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path);
    let written = file.and_then(|mut file| file.write_all(text.as_bytes()).and_then(|()| file.sync_all()));
    written.map_err(|error| failed("write", path, error))
}

/// Moves all files of `staging` to `dir`, or no file if any file already exists there and may not be replaced.
fn publish(staging: &Path, dir: &Path, replace: bool) -> Result<(), Box<dyn Error>> {
    let names = fs::read_dir(staging)?.map(|entry| entry.map(|entry| entry.file_name()));
    let names = names.collect::<Result<BTreeSet<_>, _>>()?;
    if let Some(path) = names.iter().map(|name| dir.join(name)).find(|path| !replace && path.symlink_metadata().is_ok())
    {
        let remedy = "use another directory, `cert issue` for a new host, or `cert issue --renew`";
        return Err(format!("{} exists; {remedy}", path.display()).into());
    }
    for name in &names {
        let path = dir.join(name);
        fs::rename(staging.join(name), &path).map_err(|error| failed("write", &path, error))?;
    }
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(|error| failed("sync", dir, error))?;
    Out::with(|out| names.iter().try_for_each(|name| out.line(dir.join(name).display())))
}

fn failed(verb: &str, path: &Path, error: impl Error) -> Box<dyn Error> {
    format!("cannot {verb} {}: {error}", path.display()).into()
}
