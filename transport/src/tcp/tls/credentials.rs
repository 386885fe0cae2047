//! A host's certificate, key and trusted CAs, and the check that binds a certificate to a host. Reads no files.

mod roles;

pub use roles::{CertificateRole, EndpointSession, RoleCredentials};

use super::any_host::AnyHost;
use super::keys::unsupported_issuer;
use super::{Direction, Refusal, TlsMode, ec_key, pem};
use longboat_raft::HostId;
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::{self, cipher_suite};
use rustls::pki_types::{CertificateDer, ServerName, TrustAnchor, UnixTime};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConfig, ServerConnection};
use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use webpki::{EndEntityCert, KeyUsage};
use x509_cert::der::Decode;

/// The size limit of a host's certificates in DER. Peers accept no handshake message above 64 KiB.
const CHAIN_BYTES_MAX: usize = 32 << 10;

/// The cryptographic algorithms for TLS, with the cheapest cipher suite first.
#[allow(deprecated, reason = "ring has no post-quantum key exchange; docs/operate/security.md says so")]
static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    let cipher_suites = vec![
        cipher_suite::TLS13_AES_128_GCM_SHA256,
        cipher_suite::TLS13_AES_256_GCM_SHA384,
        cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
    ];
    Arc::new(CryptoProvider { cipher_suites, ..ring::default_provider() })
});

/// Returns the DNS name that a host's certificate must have as a subject alternative name.
///
/// For host 2 of deployment 7 it is `host-2.deployment-7.longboat.internal`. The name is never resolved.
pub fn certificate_name(host: HostId, deployment_id: u64) -> String {
    format!("host-{host}.deployment-{deployment_id}.longboat.internal")
}

/// The contents of a host's PEM files.
#[derive(Clone, Copy)]
pub struct Pem<'a> {
    /// The trusted CAs.
    pub ca: &'a [u8],
    /// The host's certificate, followed by intermediate certificates.
    pub certificate: &'a [u8],
    /// The host's private key.
    pub key: &'a [u8],
}

/// The part of a [`Pem`] that is unusable, and why.
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    /// The trusted CAs.
    #[error("{0}")]
    Ca(String),
    /// The host's certificates.
    #[error("{0}")]
    Certificate(String),
    /// The private key.
    #[error("{0}")]
    Key(String),
}

/// A host's validated TLS settings.
pub struct Credentials {
    mode: TlsMode,
    deployment_id: u64,
    loaded: Loaded,
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
}

/// The parsed contents of a [`Pem`].
struct Loaded {
    trust: Trust,
    identity: Arc<CertifiedKey>,
    validity: Validity,
}

/// The expiry time and the renewal time of a certificate. For a chain, each time is the earliest among its
/// certificates.
#[derive(Clone, Copy)]
struct Validity {
    expires: SystemTime,
    renewal_due: SystemTime,
}

/// Decides which certificates are valid.
struct Trust {
    /// Each CA with its validity, which rustls does not check.
    authorities: Vec<(TrustAnchor<'static>, Validity)>,
}

impl Credentials {
    /// Checks that the key belongs to the certificate, and that a peer with the same CAs would accept the certificate
    /// for `host`.
    ///
    /// # Errors
    /// Names the first part that is unusable.
    pub fn new(host: HostId, deployment_id: u64, mode: TlsMode, pem: Pem<'_>) -> Result<Self, CredentialsError> {
        let loaded = Loaded::new(pem, |trust, chain| {
            let verify = |way| trust.verify(chain, way, certificate_name(host, deployment_id));
            verify(Direction::Inbound).and(verify(Direction::Outbound))
        })?;
        let (client, server) = loaded.configure();
        Ok(Self { mode, deployment_id, loaded, client: Arc::new(client), server: Arc::new(server) })
    }

    /// When the certificate, or a CA certificate that it depends on, expires.
    pub fn expires(&self) -> SystemTime {
        self.loaded.validity.expires
    }

    /// When the certificate, or a CA certificate that it depends on, is due for renewal. That is 14 days before its
    /// expiry, or a quarter of its lifetime before the expiry if that is less.
    pub fn renewal_due(&self) -> SystemTime {
        self.loaded.validity.renewal_due
    }

    pub(super) fn mode(&self) -> TlsMode {
        self.mode
    }

    pub(super) fn chain(&self) -> &[CertificateDer<'static>] {
        &self.loaded.identity.cert
    }

    /// Checks that a peer's chain is valid for `host` now, and returns its expiry.
    pub(super) fn verify(
        &self,
        chain: &[CertificateDer<'_>],
        way: Direction,
        host: HostId,
    ) -> Result<SystemTime, Refusal> {
        Ok(self.loaded.trust.verify(chain, way, certificate_name(host, self.deployment_id))?.expires)
    }

    pub(super) fn client(&self, host: HostId) -> Result<ClientConnection, Refusal> {
        let name = ServerName::try_from(certificate_name(host, self.deployment_id));
        Ok(ClientConnection::new(Arc::clone(&self.client), name.expect("numbers make valid labels"))?)
    }

    /// A client for a seed, whose certificate must be matched to its host ID afterwards.
    pub(super) fn seed_client(&self, ip: IpAddr) -> Result<ClientConnection, Refusal> {
        Ok(ClientConnection::new(Arc::new(any_host_client(&self.loaded.trust, &self.client)), ip.into())?)
    }

    pub(super) fn server(&self) -> ServerConnection {
        ServerConnection::new(Arc::clone(&self.server)).expect("only a custom fragment size can be refused")
    }
}

impl Trust {
    fn new(roots: &[CertificateDer<'_>]) -> Result<Self, Refusal> {
        let authority = |der| Ok((webpki::anchor_from_trusted_cert(der)?.to_owned(), Validity::of(der)?));
        Ok(Self { authorities: roots.iter().map(authority).collect::<Result<_, Refusal>>()? })
    }

    fn verify(&self, chain: &[CertificateDer<'_>], way: Direction, expected: String) -> Result<Validity, Refusal> {
        let (validity, found) = (self.validity(chain, way)?, dns_names(chain)?);
        // Compare the names literally, because a wildcard certificate would let one host impersonate all hosts.
        if found.contains(&expected) { Ok(validity) } else { Err(Refusal::Name { expected, found }) }
    }

    /// Validates a certificate chain without checking the names in it, and returns its expiry and renewal times.
    fn validity(&self, chain: &[CertificateDer<'_>], way: Direction) -> Result<Validity, Refusal> {
        let (leaf, intermediates) = chain.split_first().ok_or(Refusal::Missing)?;
        let (certificate, now) = (EndEntityCert::try_from(leaf)?, SystemTime::now());
        let unexpired = self.authorities.iter().filter(|(_, validity)| now < validity.expires);
        let anchors: Vec<_> = unexpired.clone().map(|(anchor, _)| anchor.clone()).collect();
        let usage = if way == Direction::Inbound { KeyUsage::client_auth() } else { KeyUsage::server_auth() };
        let time = UnixTime::since_unix_epoch(now.duration_since(UNIX_EPOCH).unwrap_or_default());
        let algorithms = PROVIDER.signature_verification_algorithms.all;
        let path = certificate.verify_for_usage(algorithms, &anchors, intermediates, time, usage, None, None)?;

        // The CA file may list a renewed CA certificate beside its predecessor, so use the one that expires last.
        let authorities = unexpired.filter(|(anchor, _)| anchor == path.anchor()).map(|(_, validity)| *validity);
        let authority =
            authorities.max_by_key(|validity| validity.expires).expect("the path ends at one of the anchors");
        let mut validity = authority.and(Validity::of(leaf)?);
        for intermediate in path.intermediate_certificates() {
            validity = validity.and(Validity::of(&intermediate.der())?);
        }
        // webpki counts in whole seconds, and so accepts a certificate for up to one second after its expiry.
        if now < validity.expires { Ok(validity) } else { Err(Refusal::Expired) }
    }
}

/// The DNS names of a chain's first certificate, in lower case.
fn dns_names(chain: &[CertificateDer<'_>]) -> Result<Vec<String>, Refusal> {
    let certificate = EndEntityCert::try_from(chain.first().ok_or(Refusal::Missing)?)?;
    Ok(certificate.valid_dns_names().map(str::to_ascii_lowercase).collect())
}

/// Like `client`, but leaves the check of the server's name to the caller.
fn any_host_client(trust: &Trust, client: &ClientConfig) -> ClientConfig {
    let roots = trust.authorities.iter().map(|(anchor, _)| anchor.clone()).collect();
    let verifier = AnyHost { roots, algorithms: PROVIDER.signature_verification_algorithms };
    let mut config = client.clone();
    config.dangerous().set_certificate_verifier(Arc::new(verifier));
    config
}

impl Loaded {
    /// Parses the PEM files. `verify` checks the chain in these files as a peer would.
    fn new(
        pem: Pem<'_>,
        verify: impl FnOnce(&Trust, &[CertificateDer<'_>]) -> Result<Validity, Refusal>,
    ) -> Result<Self, CredentialsError> {
        let roots = pem::certificates(pem.ca).map_err(|why| CredentialsError::Ca(why.to_owned()))?;
        let trust = Trust::new(&roots).map_err(|why| CredentialsError::Ca(why.to_string()))?;
        let chain = pem::certificates(pem.certificate).map_err(|why| CredentialsError::Certificate(why.to_owned()))?;
        if chain.iter().map(|der| der.len()).sum::<usize>() > CHAIN_BYTES_MAX {
            return Err(CredentialsError::Certificate(format!("the chain is larger than {CHAIN_BYTES_MAX} bytes")));
        }
        let validity = verify(&trust, &chain).map_err(|refusal| explain(&refusal, &roots, &chain))?;
        let identity = Arc::new(certified_key(chain, pem.key).map_err(CredentialsError::Key)?);
        Ok(Self { trust, identity, validity })
    }

    /// TLS 1.3 with a certificate on both sides. Resumption is off, because it would skip the certificates.
    fn configure(&self) -> (ClientConfig, ServerConfig) {
        let Self { trust, identity, .. } = self;
        let roots: Arc<RootCertStore> = Arc::new(trust.authorities.iter().map(|(anchor, _)| anchor.clone()).collect());
        let identity = Arc::new(SingleCertAndKey::from(Arc::clone(identity)));
        let versions = [&rustls::version::TLS13];
        let mut client = ClientConfig::builder_with_provider(Arc::clone(&PROVIDER))
            .with_protocol_versions(&versions)
            .expect("the provider supports TLS 1.3")
            .with_root_certificates(Arc::clone(&roots))
            .with_client_cert_resolver(identity.clone());
        client.resumption = Resumption::disabled();
        let verifier =
            WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(&PROVIDER)).clear_root_hint_subjects();
        let mut server = ServerConfig::builder_with_provider(Arc::clone(&PROVIDER))
            .with_protocol_versions(&versions)
            .expect("the provider supports TLS 1.3")
            .with_client_cert_verifier(verifier.build().expect("there is at least one CA"))
            .with_cert_resolver(identity);
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        (client, server)
    }
}

impl Validity {
    /// The longest warning period before a certificate's expiry. Short-lived certificates get a shorter period, because
    /// tools renew a certificate only after half or two thirds of its lifetime, which may be just hours.
    const NOTICE_MAX: Duration = Duration::from_secs(14 * 86_400);
    const LIFETIME_PER_NOTICE: u32 = 4;

    fn of(der: &[u8]) -> Result<Self, Refusal> {
        let certificate = x509_cert::Certificate::from_der(der).map_err(|error| Refusal::Invalid(error.to_string()))?;
        let dates = certificate.tbs_certificate().validity();
        let (start, end) = (dates.not_before.to_unix_duration(), dates.not_after.to_unix_duration());
        let notice = Self::NOTICE_MAX.min(end.saturating_sub(start) / Self::LIFETIME_PER_NOTICE);
        Ok(Self { expires: UNIX_EPOCH + end, renewal_due: UNIX_EPOCH + (end - notice) })
    }

    fn and(self, other: Self) -> Self {
        Self { expires: self.expires.min(other.expires), renewal_due: self.renewal_due.min(other.renewal_due) }
    }
}

/// Explains why a host's own chain was refused, and names the file that has to change.
fn explain(refusal: &Refusal, roots: &[CertificateDer<'_>], chain: &[CertificateDer<'_>]) -> CredentialsError {
    let unsupported = || {
        let root = unsupported_issuer(roots, chain).map(CredentialsError::Ca);
        root.or_else(|| unsupported_issuer(chain, chain).map(CredentialsError::Certificate))
    };
    let cause = matches!(refusal, Refusal::Untrusted | Refusal::Algorithm).then(unsupported).flatten();
    cause.unwrap_or_else(|| CredentialsError::Certificate(refusal.to_string()))
}

fn certified_key(chain: Vec<CertificateDer<'static>>, pem: &[u8]) -> Result<CertifiedKey, String> {
    let key = pem::private_key(pem)?;
    let mismatch = || "the key does not belong to the certificate".to_owned();
    match CertifiedKey::from_der(chain.clone(), key.clone_key(), &PROVIDER) {
        Ok(certified) => Ok(certified),
        Err(rustls::Error::InconsistentKeys(_)) => Err(mismatch()),
        Err(_) => match ec_key::with_public_key(&key, &chain[0]) {
            Some(key) => CertifiedKey::from_der(chain, key, &PROVIDER).map_err(|_| mismatch()),
            None => Err("the key must be RSA with 2,048 to 4,096 bits, ECDSA on P-256 or P-384, or Ed25519; convert an ECDSA key that \
                has explicit curve parameters with `openssl ec -param_enc named_curve`, and issue its certificate again".to_owned()),
        },
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("mode", &self.mode)
            .field("expires", &self.expires())
            .finish_non_exhaustive()
    }
}
