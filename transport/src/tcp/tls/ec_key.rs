//! Adds the optional public part to an elliptic curve private key that lacks it, as keys from Java do. The ring crate
//! requires the public part, and checks it against the private part.

use rustls::pki_types::PrivateKeyDer;
use x509_cert::Certificate;
use x509_cert::der::asn1::AnyRef;
use x509_cert::der::{Decode, Encode, Tag, TagNumber, Tagged};
use x509_cert::spki::ObjectIdentifier;

/// The curves P-256 and P-384, each with the size of its private key in bytes.
const CURVES: [(ObjectIdentifier, usize); 2] =
    [(ObjectIdentifier::new_unwrap("1.2.840.10045.3.1.7"), 32), (ObjectIdentifier::new_unwrap("1.3.132.0.34"), 48)];
/// The tags of the optional fields of a SEC 1 key (RFC 5915).
const CURVE: Tag = Tag::ContextSpecific { constructed: true, number: TagNumber(0) };
const PUBLIC_KEY: Tag = Tag::ContextSpecific { constructed: true, number: TagNumber(1) };

/// Returns `key` with the public key of `certificate`, or `None` if it is not a key on a supported curve.
pub(super) fn with_public_key(key: &PrivateKeyDer<'_>, certificate: &[u8]) -> Option<PrivateKeyDer<'static>> {
    let (curve, secret) = curve_and_secret(key)?;
    let (_, secret_bytes) = CURVES.into_iter().find(|(known, _)| *known == curve)?;
    // Some tools omit the secret's leading zeros.
    let secret = [&vec![0; secret_bytes.checked_sub(secret.len())?], secret].concat();
    let certificate = Certificate::from_der(certificate).ok()?;
    let public = certificate.tbs_certificate().subject_public_key_info().subject_public_key.to_der().ok()?;
    let fields = [(Tag::Integer, &[1][..]), (Tag::OctetString, &secret), (PUBLIC_KEY, &public)];
    let fields = fields.into_iter().map(|(tag, value)| AnyRef::new(tag, value).ok()).collect::<Option<Vec<_>>>()?;
    Some(PrivateKeyDer::Sec1(fields.to_der().ok()?.into()))
}

fn curve_and_secret<'a>(key: &'a PrivateKeyDer<'_>) -> Option<(ObjectIdentifier, &'a [u8])> {
    let fields = Vec::<AnyRef<'_>>::from_der(key.secret_der()).ok()?;
    if let PrivateKeyDer::Pkcs8(_) = key {
        // A version, the algorithm with its curve, and a SEC 1 key.
        let curve = *fields.get(1)?.decode_as::<Vec<ObjectIdentifier>>().ok()?.get(1)?;
        Some((curve, Vec::<AnyRef<'_>>::from_der(fields.get(2)?.value()).ok()?.get(1)?.value()))
    } else {
        let curve = fields.iter().find(|field| field.tag() == CURVE)?;
        Some((ObjectIdentifier::from_der(curve.value()).ok()?, fields.get(1)?.value()))
    }
}
