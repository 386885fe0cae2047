//! Describes a CA's unsupported key type, for error messages. webpki reports only a bad signature, or a list of object
//! identifiers.

use rustls::pki_types::CertificateDer;
use x509_cert::Certificate;
use x509_cert::der::Decode;
use x509_cert::der::asn1::UintRef;
use x509_cert::spki::{ObjectIdentifier, SubjectPublicKeyInfoOwned};

/// The RSA keys whose signatures ring verifies.
const RSA_BITS: std::ops::RangeInclusive<usize> = 2048..=8192;

/// Describes the first of `candidates` that issued a certificate of `chain` with an unsupported key.
pub(super) fn unsupported_issuer(candidates: &[CertificateDer<'_>], chain: &[CertificateDer<'_>]) -> Option<String> {
    let parse = |all: &[CertificateDer<'_>]| -> Vec<Certificate> {
        all.iter().filter_map(|der| Certificate::from_der(der).ok()).collect()
    };
    let chain = parse(chain);
    parse(candidates).iter().map(Certificate::tbs_certificate).find_map(|ca| {
        chain.iter().find(|issued| issued.tbs_certificate().issuer() == ca.subject())?;
        let (name, key) = (ca.subject(), unsupported(ca.subject_public_key_info())?);
        Some(format!(
            "the CA {name} has an unsupported key ({key}); use RSA with 2,048 to 8,192 bits, ECDSA on P-256 or P-384, or Ed25519"
        ))
    })
}

fn unsupported(key: &SubjectPublicKeyInfoOwned) -> Option<String> {
    // The parameter of an elliptic curve key is its curve.
    let curve = key.algorithm.parameters.as_ref().and_then(|curve| curve.decode_as::<ObjectIdentifier>().ok());
    let name = match &*curve.unwrap_or(key.algorithm.oid).to_string() {
        // P-256, P-384 and Ed25519.
        "1.2.840.10045.3.1.7" | "1.3.132.0.34" | "1.3.101.112" => return None,
        "1.2.840.113549.1.1.1" => {
            let modulus = *Vec::<UintRef<'_>>::from_der(key.subject_public_key.raw_bytes()).ok()?.first()?;
            let bits = modulus.as_bytes().len() * 8;
            return (!RSA_BITS.contains(&bits)).then(|| format!("RSA with {bits} bits"));
        }
        "1.3.132.0.35" => "ECDSA on P-521",
        "1.3.132.0.10" => "ECDSA on secp256k1",
        "1.2.840.10045.2.1" => "ECDSA with explicit curve parameters",
        "1.3.101.113" => "Ed448",
        "1.2.840.113549.1.1.10" => "RSA-PSS",
        "1.2.840.10040.4.1" => "DSA",
        other => return Some(format!("algorithm {other}")),
    };
    Some(name.to_owned())
}
