//! TLS files as openssl and other systems write them, and files that are unusable.

use super::pki::{Authority, expiring, of};
use super::{Single, start_tls};
use longboat::*;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime};
use testkit::*;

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
        let files = temp_dir();
        let (dir, is_ca) = (files.path(), "basicConstraints=critical,CA:TRUE\nkeyUsage=keyCertSign");
        issue(dir, "ca", ca, "ca", is_ca);
        issue(dir, "intermediate", intermediate, "ca", is_ca);
        for (host, key) in (1..).map(HostId).zip(hosts) {
            let extensions =
                format!("subjectAltName=DNS:{}\nextendedKeyUsage=serverAuth,clientAuth", certificate_name(host, 0));
            issue(dir, &format!("host-{host}"), key, "intermediate", &extensions);
            let options = TlsOptions::in_dir(dir, host);
            assert!(options.check(host, 0).unwrap_err().to_string().contains("intermediate certificates"));
            // Build the chain from files as Windows saves them, with a byte order mark and CRLF line endings.
            let read = |path| format!("\u{feff}{}", fs::read_to_string(path).unwrap().replace('\n', "\r\n"));
            let chain = read(options.certificate_file.clone()) + &read(dir.join("intermediate.pem"));
            fs::write(&options.certificate_file, chain).unwrap();
        }
        let cluster = start_tls(dir);
        (1..=3).for_each(|host| write(&cluster.group(host, 1), 1));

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
        (ca_file, Some(ca.pem.clone() + &ca.pem[..100]), "truncated"),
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
        let data = temp_dir();
        let errors = [
            host.host.reload_tls().unwrap_err().to_string(),
            host.host.set_tls(Some(options.clone().with_mode(TlsMode::Accept))).unwrap_err().to_string(),
            NodeHost::builder(host_config(&data, host.id.0)).tls(options.clone()).open().unwrap_err().to_string(),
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
    wait_for("connections", || host.has_connected());
    host.host.reload_tls().unwrap();
    assert_eq!(until("the reload", || host.host.tls_status().filter(|status| !status.reconnecting)), status);
}

#[test]
fn no_certificate_of_a_joined_file_is_dropped_silently() {
    let (first, second, dir) = (Authority::new(), Authority::new(), temp_dir());
    let options = second.issue_to(HostId(1)).install(dir.path(), HostId(1), &[]);
    let check = |ca: &[u8]| {
        fs::write(&options.ca_file, ca).unwrap();
        options.check(HostId(1), 0).map(drop).map_err(|error| error.to_string())
    };
    let (a, b) = (first.pem.trim_end(), second.pem.trim_end());
    for joined in [
        format!("{a}\n{b}"),
        format!("{b}\n{a}"),
        format!("\u{feff}{a}\n\u{feff}{b}").replace('\n', "\r\n"),
        format!("{a}\n{b}").replace('\n', "\r"),
        format!("{a}\nsubject=CN = CA\n---\nissuer=CN = CA\n{b}"),
        format!("{a}\n{}{b}", second.issue_to(HostId(2)).key),
    ] {
        assert_eq!(check(joined.as_bytes()), Ok(()), "{joined}");
    }
    // As PowerShell's `>` writes it, and as its `>>` appends it.
    let utf16 = |text: &str| Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
    assert_eq!(check(&utf16(&format!("\u{feff}{a}\n{b}").replace('\n', "\r\n"))), Ok(()));
    assert_has(&check(&[a.as_bytes(), &utf16(b)].concat()).unwrap_err(), "two encodings");

    let commented = format!("{a}\n# {}", b.replace('\n', "\n# "));
    assert!(check(commented.as_bytes()).unwrap_err().contains("not signed by a trusted"));
    for joined in [format!("{a}{b}"), format!("{b} {a}"), format!("{a}\n{b}").replace('\n', "\n  ")] {
        assert_has(&check(joined.as_bytes()).expect_err(&joined), "must start its own line");
    }
    for (appended, reason) in [
        (a[5..].to_owned(), "malformed"),
        (a.split_once('\n').unwrap().1.to_owned(), "malformed"),
        (format!("{}\n{a}", &a[..200]), "truncated"),
        (a.replace("CERTIFICATE", "TRUSTED CERTIFICATE"), "openssl x509"),
        ("0\u{1}\u{2}\u{6}\0".to_owned(), "binary data"),
    ] {
        let error = check(format!("{b}\n{appended}").as_bytes()).expect_err(&appended);
        assert!(error.contains("ca.pem") && error.contains(reason), "{error}");
    }
}

#[test]
fn a_chain_and_its_key_may_share_a_file() {
    let (ca, dir) = (Authority::new(), temp_dir());
    let identity = ca.intermediate(SystemTime::now() + Duration::from_secs(86_400)).issue_to(HostId(1));
    let options = identity.install(dir.path(), HostId(1), &[&ca]);
    let joined = identity.chain + &identity.key;
    [&options.certificate_file, &options.key_file].iter().for_each(|path| fs::write(path, &joined).unwrap());
    options.check(HostId(1), 0).unwrap();
}

#[test]
fn an_unsupported_key_or_signature_is_named_in_a_short_message() {
    let curve = |name| format!("ecparam -name {name} -genkey -out KEY");
    let (p521, k256, ed448) = (curve("secp521r1"), curve("secp256k1"), "genpkey -algorithm ED448 -out KEY");
    let files = temp_dir();
    let (dir, name) = (files.path(), format!("subjectAltName=DNS:{}", certificate_name(HostId(1), 0)));
    let expect = |file: &str, reason: &str| {
        let error = TlsOptions::in_dir(dir, HostId(1)).check(HostId(1), 0).unwrap_err().to_string();
        let error = error.replace(dir.to_str().unwrap(), "");
        assert!(error.contains(file) && error.contains(reason) && error.len() < 250, "{error}");
    };
    for (ca, host, file, reason) in [
        (&*p521, P384, "ca.pem", "CN=ca has an unsupported key (ECDSA on P-521)"),
        (&k256, P384, "ca.pem", "ECDSA on secp256k1"),
        (ed448, P384, "ca.pem", "Ed448"),
        ("genrsa -out KEY 1024", P384, "ca.pem", "RSA with 1024 bits"),
        (P384, &p521, "host-1.key", "P-256 or P-384"),
    ] {
        issue(dir, "ca", ca, "ca", "basicConstraints=critical,CA:TRUE");
        issue(dir, "host-1", host, "ca", &name);
        expect(file, reason);
    }
    issue(dir, "host-1", P384, "ca", &name);
    openssl(dir, "x509 -req -in request -CA ca.pem -CAkey ca.key -sha224 -extfile extensions -out host-1.pem");
    expect("host-1.pem", "unsupported algorithm");
}

#[test]
fn an_ec_key_without_its_public_part_is_completed_from_its_certificate() {
    let files = temp_dir();
    let dir = files.path();
    issue(dir, "ca", P384, "ca", "basicConstraints=critical,CA:TRUE");
    for (host, key) in (1..).map(HostId).zip([P256_SEC1, P384, P256_SEC1]) {
        issue(dir, &format!("host-{host}"), key, "ca", &format!("subjectAltName=DNS:{}", certificate_name(host, 0)));
        openssl(dir, &format!("ec -in host-{host}.key -no_public -out bare.key"));
        let format = if host.0 == 1 { "ec -no_public" } else { "pkcs8 -topk8 -nocrypt" };
        openssl(dir, &format!("{format} -in bare.key -out host-{host}.key"));
        TlsOptions::in_dir(dir, host).check(host, 0).unwrap();
    }
    let cluster = start_tls(dir);
    (1..=3).for_each(|host| write(&cluster.group(host, 1), 1));

    openssl(dir, "ecparam -name secp256k1 -genkey -out other.key");
    openssl(dir, "ec -in other.key -no_public -out other.key");
    for (key, reason) in
        [("host-2.key", "does not belong"), ("host-3.key", "does not belong"), ("other.key", "must be")]
    {
        let options = TlsOptions::new(dir.join("ca.pem"), dir.join("host-1.pem"), dir.join(key));
        assert_has(&options.check(HostId(1), 0).unwrap_err().to_string(), reason);
    }
}
