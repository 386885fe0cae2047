//! TLS files as openssl and other systems write them, and files that are unusable.

use super::pki::{Authority, expiring, of};
use super::{Single, write};
use crate::cluster::{Cluster, config, until};
use longboat::*;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime};
use tempfile::TempDir;

fn openssl(dir: &Path, args: &str) {
    let output = Command::new("openssl").current_dir(dir).args(args.split(' ')).output().expect("openssl is installed");
    assert!(output.status.success(), "openssl {args}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Creates `NAME.key` and `NAME.pem`, signed by `issuer`.
fn issue(dir: &Path, name: &str, generate: &str, issuer: &str, extensions: &str) {
    openssl(dir, &generate.replace("KEY", &format!("{name}.key")));
    fs::write(dir.join("extensions"), extensions).unwrap();
    openssl(dir, &format!("req -new -key {name}.key -subj /CN={name} -out request"));
    let signer =
        if issuer == name { format!("-signkey {name}.key") } else { format!("-CA {issuer}.pem -CAkey {issuer}.key") };
    openssl(
        dir,
        &format!("x509 -req -in request {signer} -CAcreateserial -days 30 -extfile extensions -out {name}.pem"),
    );
}

const RSA: &str = "genpkey -algorithm RSA -pkeyopt rsa_keygen_bits:2048 -out KEY";
const RSA_PKCS1: &str = "genrsa -traditional -out KEY 2048";
const P384: &str = "genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-384 -out KEY";
const P256_SEC1: &str = "ecparam -name prime256v1 -genkey -out KEY";
const ED25519: &str = "genpkey -algorithm ED25519 -out KEY";

#[test]
fn certificates_from_openssl_work_with_rsa_ec_and_an_intermediate_ca() {
    for (ca, intermediate, hosts) in
        [(RSA, RSA, [RSA, RSA_PKCS1, P256_SEC1]), (P384, P256_SEC1, [P256_SEC1, P384, ED25519])]
    {
        let files = TempDir::new().unwrap();
        let (dir, is_ca) = (files.path(), "basicConstraints=critical,CA:TRUE\nkeyUsage=keyCertSign");
        issue(dir, "ca", ca, "ca", is_ca);
        issue(dir, "intermediate", intermediate, "ca", is_ca);
        for (host, key) in (1..).map(HostId).zip(hosts) {
            let extensions =
                format!("subjectAltName=DNS:{}\nextendedKeyUsage=serverAuth,clientAuth", certificate_name(host, 0));
            issue(dir, &format!("host-{host}"), key, "intermediate", &extensions);
            let options = TlsOptions::in_dir(dir, host);
            assert!(options.check(host, 0).unwrap_err().to_string().contains("intermediate certificates"));
            // Joined from files that were saved on Windows.
            let read = |path| format!("\u{feff}{}", fs::read_to_string(path).unwrap().replace('\n', "\r\n"));
            let chain = read(options.certificate_file.clone()) + &read(dir.join("intermediate.pem"));
            fs::write(&options.certificate_file, chain).unwrap();
        }
        let cluster = Cluster::start_tls(dir);
        (0..3).for_each(|host| write(&cluster, host));

        for (convert, reason) in [
            ("pkey -in host-1.key -aes128 -passout pass:secret -out bad.key", "without a passphrase"),
            ("pkey -in host-1.key -outform DER -out bad.key", "PEM format"),
            ("genrsa -out bad.key 1024", "2,048 to 4,096 bits"),
        ] {
            openssl(dir, convert);
            let options = TlsOptions::new(dir.join("ca.pem"), dir.join("host-1.pem"), dir.join("bad.key"));
            let error = options.check(HostId(1), 0).unwrap_err().to_string();
            assert!(error.contains("bad.key") && error.contains(reason), "{error}");
        }
    }
}

#[test]
fn a_bad_file_is_named_and_changes_nothing() {
    let ca = Authority::new();
    let host = Single::plaintext().secure(&[&ca], TlsMode::Require);
    let options = TlsOptions::in_dir(host.files.path(), host.id);
    let (ca_file, certificate, key) = (&options.ca_file, &options.certificate_file, &options.key_file);
    let status = until("the settings", || host.host.tls_status().filter(|status| !status.reconnecting));
    let expired = ca.issue(&expiring(of(host.id), SystemTime::now() - Duration::from_secs(86_400)));
    let garbage = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    for (path, contents, reason) in [
        (ca_file, None, "cannot read"),
        (ca_file, Some(String::new()), "found no certificate"),
        (ca_file, Some(ca.pem.clone() + garbage), "is invalid"),
        (ca_file, Some(ca.pem.clone() + &ca.pem[..100]), "may be truncated"),
        (ca_file, Some(" ".repeat((1 << 20) + 1)), "larger than 1048576 bytes"),
        (certificate, Some(expired.chain), "has expired"),
        (certificate, Some(ca.issue_to(HostId(7)).chain), "lacks the DNS name"),
        (certificate, Some(Authority::new().issue_to(host.id).chain), "not signed by a trusted"),
        (certificate, Some(ca.pem.repeat(200)), "larger than 32768 bytes"),
        (key, Some(expired.key), "does not belong to the certificate"),
        (key, Some(ca.pem.clone()), "found no private key"),
    ] {
        let good = fs::read(path).unwrap();
        contents.map_or_else(|| fs::remove_file(path), |contents| fs::write(path, contents)).unwrap();
        let data = TempDir::new().unwrap();
        let errors = [
            host.host.reload_tls().unwrap_err().to_string(),
            host.host.set_tls(Some(options.clone().with_mode(TlsMode::Accept))).unwrap_err().to_string(),
            NodeHost::builder(config(&data, host.id.0)).tls(options.clone()).open().unwrap_err().to_string(),
        ];
        assert!(
            errors.iter().all(|e| e.contains(path.to_str().unwrap()) && e.contains(reason)),
            "{reason}: {errors:?}"
        );
        assert_eq!((host.host.tls_status(), fs::read_dir(data.path()).unwrap().count()), (Some(status), 0));
        fs::write(path, good).unwrap();
    }
    let peer = Single::plaintext().secure(&[&ca], TlsMode::Require);
    host.introduce(&peer);
    until("connections", || host.has_connected().then_some(()));
    host.host.reload_tls().unwrap();
    assert_eq!(until("the reload", || host.host.tls_status().filter(|status| !status.reconnecting)), status);
}
