//! Reads certificates and keys from PEM files.
//!
//! Invariant: no error quotes the input, which may be part of a key.

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

const MALFORMED: &str = "a PEM section is malformed, truncated or encrypted; each BEGIN and END marker must start its \
                         own line, and a TRUSTED CERTIFICATE must be converted with `openssl x509`";
const BINARY: &str = "found binary data or two encodings, which is not in PEM format; convert DER with `openssl x509` or \
                      `openssl pkey`";

/// Returns all certificates, and at least one. Keys, parameters and the like may share the file.
pub(super) fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, &'static str> {
    let text = decode(pem)?;
    let all = CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>().map_err(|_| MALFORMED)?;
    // Count the certificate markers as a cross-check. rustls skips a PEM section that it does not recognize, and a CA
    // must not be dropped silently.
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    let markers: usize = lines.map(|line| line.matches(" CERTIFICATE-").count()).sum();
    match all.len() {
        count if markers != 2 * count => Err(MALFORMED),
        0 => Err("found no certificate in PEM format"),
        _ => Ok(all),
    }
}

/// Returns the first private key.
pub(super) fn private_key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, &'static str> {
    PrivateKeyDer::from_pem_slice(decode(pem)?.as_bytes()).map_err(
        |_| "found no private key in PEM format without a passphrase; each BEGIN and END marker must start its own line",
    )
}

fn decode(pem: &[u8]) -> Result<String, &'static str> {
    // A byte order mark selects UTF-16. Concatenated files have one mark per file.
    let text = encoding_rs::UTF_8.decode(pem).0.replace('\u{feff}', "");
    if text.contains('\0') { Err(BINARY) } else { Ok(text) }
}
