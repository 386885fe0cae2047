//! Finds the sections of PEM files as people and tools join them.
//!
//! rustls sees a marker only at the start of a line, and skips everything else without a word.
//!
//! Invariants:
//! - A section is found wherever it starts, or the file is refused. Only lines that start with `#` hide one.
//! - No error quotes the input, which may be part of a key.

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

const DASHES: &str = "-----";
const MALFORMED: &str = "a PEM section is malformed or encrypted";
const NO_BEGIN: &str = "a PEM section is malformed: it has no BEGIN line";
const NO_END: &str = "a PEM section has no END line; the file may be truncated";
const BINARY: &str = "found binary data, which is not in PEM format; convert DER with `openssl x509` or `openssl pkey`";

struct Section {
    label: String,
    base64: String,
}

impl Section {
    fn decode<T: PemObject>(&self, label: &str) -> Result<T, &'static str> {
        let pem = format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", self.base64);
        T::from_pem_slice(pem.as_bytes()).map_err(|_| MALFORMED)
    }
}

/// Returns all certificates, and at least one. Keys, parameters and the like may share the file.
pub(super) fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, &'static str> {
    let certificate = |section: &Section| match &*section.label {
        "CERTIFICATE" | "X509 CERTIFICATE" | "X.509 CERTIFICATE" => Some(section.decode("CERTIFICATE")),
        // Its trust settings may forbid what reading it as a certificate would allow.
        "TRUSTED CERTIFICATE" => Some(Err("a TRUSTED CERTIFICATE is not supported; convert it with `openssl x509`")),
        "PKCS7" | "CMS" => Some(Err("PKCS #7 is not supported; convert it with `openssl pkcs7 -print_certs`")),
        label if label.contains("CERT") && !label.ends_with("REQUEST") => Some(Err(MALFORMED)),
        _ => None,
    };
    let all = sections(pem)?.iter().filter_map(certificate).collect::<Result<Vec<_>, _>>()?;
    if all.is_empty() { Err("found no certificate in PEM format") } else { Ok(all) }
}

/// Returns the first private key.
pub(super) fn private_key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, &'static str> {
    let is_key = |section: &Section| matches!(&*section.label, "PRIVATE KEY" | "RSA PRIVATE KEY" | "EC PRIVATE KEY");
    let key = sections(pem)?.into_iter().find(is_key);
    let key = key.ok_or("found no private key in PEM format without a passphrase")?;
    key.decode(&key.label)
}

fn sections(pem: &[u8]) -> Result<Vec<Section>, &'static str> {
    // Joined files have a byte order mark each. Without its zeros, UTF-16 is ASCII here.
    let text = String::from_utf8_lossy(pem).replace(['\u{feff}', '\0'], "");
    let lines = text.split(['\r', '\n']).filter(|line| !line.trim_start().starts_with('#'));
    let text = lines.collect::<Vec<_>>().join("\n");
    let mut parts = text.split("-----BEGIN ");
    check_gap(parts.next().unwrap_or_default())?;
    parts
        .map(|part| {
            let (label, rest) = part.split_once(DASHES).ok_or(MALFORMED)?;
            let (body, rest) = rest.split_once("-----END ").ok_or(NO_END)?;
            let (_, gap) = rest.split_once(DASHES).filter(|(end, _)| *end == label).ok_or(MALFORMED)?;
            check_gap(gap)?;
            Ok(Section { label: label.to_ascii_uppercase(), base64: body.split_whitespace().collect() })
        })
        .collect()
}

/// Text between sections is allowed, unless it is what remains of a certificate.
fn check_gap(text: &str) -> Result<(), &'static str> {
    let upper = text.to_ascii_uppercase();
    let has_marker = |word: &str| upper.match_indices(word).any(|(at, _)| upper[..at].ends_with(['-', '–', '—']));
    // All DER has these tags, of an integer and of an object identifier.
    if text.contains('\u{2}') && text.contains('\u{6}') {
        Err(BINARY)
    } else if has_marker("BEGIN CERTIFICATE") {
        Err(MALFORMED)
    } else if has_marker("END CERTIFICATE") {
        Err(NO_BEGIN)
    } else {
        Ok(())
    }
}
