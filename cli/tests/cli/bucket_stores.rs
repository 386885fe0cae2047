//! Backups in stores that answer as Amazon S3, Ceph and others do, and the advice in their errors.

use crate::bucket_speed::{URL, back_up, cluster};
use crate::said;
use longboat::*;
use std::collections::BTreeMap;
use std::net::TcpListener;
use std::ops::ControlFlow;
use std::process::Command;
use std::sync::Arc;
use testkit::s3::{CREDENTIAL_MARK, Fault, with_s3, with_s3_and};
use testkit::*;

/// A group that is uploaded in one request, and a group that is uploaded in two parts.
const SIZES: [u64; 2] = [1000, 9 << 20];

fn assert_backs_up(hosts: &Hosts, url: &str) {
    assert!(back_up(hosts, url).unwrap().manifest.is_complete());
    assert!(verify_backup(url, |_| ControlFlow::Continue(())).unwrap().corrupt.is_empty());
}

/// The output of `backup inspect` with these further variables.
fn inspect_with(variables: &[(&str, &str)]) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_longboat"));
    command.args(["backup", "inspect", URL]).env_remove("SSL_CERT_DIR").envs(variables.iter().copied());
    let text = said(&command.output().unwrap());
    assert!(!text.contains(CREDENTIAL_MARK), "{text}");
    text
}

#[test]
fn every_kind_of_request_is_repeated_after_a_request_timeout_or_a_broken_reply() {
    with_s3(|s3| {
        let hosts = cluster(&SIZES);
        for (prefix, fault) in [("timeout", Fault::Refuse(400, "RequestTimeout")), ("broken", Fault::CutReply)] {
            let mut counts = BTreeMap::new();
            s3.inject(move |request| {
                // Upload IDs and the names of exports vary.
                let kind = request.split("uploadId=").next().unwrap().replace(|c: char| c.is_ascii_digit(), "");
                if *counts.entry(kind).and_modify(|count| *count += 1).or_insert(0) == 0 { fault } else { Fault::None }
            });
            assert_backs_up(&hosts, &format!("s3://backups/{prefix}"));
        }
    });
}

#[test]
fn an_error_advises_only_what_its_cause_supports() {
    with_s3(|s3| {
        for (status, code, expected) in [
            (400, "InvalidRequest", "the S3 server has refused the request (HTTP 400, InvalidRequest)"),
            (403, "RequestTimeTooSkewed", "clocks"),
            (403, "InvalidObjectState", "archived"),
            (400, "KMS.DisabledException", "AWS_SSE_KMS_KEY_ID"),
            (501, "NotImplemented", "does not support"),
        ] {
            s3.inject(move |_| Fault::Refuse(status, code));
            let text = inspect_with(&[]);
            assert_has(&text, expected);
            assert!(!["AWS_REGION", "credentials", "try again"].iter().any(|advice| text.contains(advice)), "{text}");
        }
        for (status, code) in [(301, "PermanentRedirect"), (400, "AuthorizationHeaderMalformed")] {
            s3.inject(move |_| Fault::Refuse(status, code));
            let text = inspect_with(&[]);
            assert!(text.contains("AWS_REGION") && text.contains(code), "{text}");
        }
        for (variables, expected) in [
            (&[("AWS_SERVER_SIDE_ENCRYPTION", "sse:kms")][..], "must be AES256, aws:kms, aws:kms:dsse or sse-c"),
            (&[("AWS_SERVER_SIDE_ENCRYPTION", "AES256"), ("AWS_SSE_KMS_KEY_ID", "key")], "AWS_SSE_KMS_KEY_ID needs"),
            (&[("AWS_SSE_CUSTOMER_KEY_BASE64", CREDENTIAL_MARK)], "need each other"),
        ] {
            assert_has(&inspect_with(variables), expected);
        }
    });
}

#[test]
fn a_missing_or_wrong_ca_is_named() {
    with_s3(|_| {
        let certify = || rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let own = certify();
        let key = rustls::pki_types::PrivateKeyDer::Pkcs8(own.signing_key.serialize_der().into());
        #[allow(deprecated, reason = "the product uses this provider too")]
        let config = rustls::ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let config = Arc::new(config.with_single_cert(vec![own.cert.der().clone()], key).unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("https://{}", listener.local_addr().unwrap());
        std::thread::spawn(move || {
            for mut client in listener.incoming().flatten() {
                _ = rustls::ServerConnection::new(Arc::clone(&config)).unwrap().complete_io(&mut client);
            }
        });
        let mut other = rcgen::CertificateParams::default();
        other.distinguished_name.push(rcgen::DnType::CommonName, "another CA");
        let other = other.self_signed(&certify().signing_key).unwrap().pem();
        let dir = temp_dir();
        let file = dir.path().join("ca.pem");
        for (contents, expected) in [("", "names no readable CA"), (&*other, "put its CA into SSL_CERT_FILE")] {
            std::fs::write(&file, contents).unwrap();
            let variables = [("AWS_ENDPOINT_URL", &*endpoint), ("SSL_CERT_FILE", file.to_str().unwrap())];
            assert_has(&inspect_with(&variables), expected);
        }
    });
}

#[test]
fn a_kms_key_alone_encrypts_every_object() {
    with_s3_and(&[("AWS_SSE_KMS_KEY_ID", "my-key")], |s3| {
        s3.inject_by_head(|head| {
            let is_creation = (head.starts_with("PUT") && !head.contains("partNumber=")) || head.contains("?uploads");
            let has_key = head.contains("encryption: aws:kms\r\n") && head.contains("aws-kms-key-id: my-key\r\n");
            match (is_creation, has_key) {
                (false, _) => Fault::None,
                (true, false) => Fault::Refuse(403, "AccessDenied"),
                // The server has no KMS.
                (true, true) => Fault::Ignore("x-amz-server-side-encryption"),
            }
        });
        assert_backs_up(&cluster(&SIZES), URL);
    });
}

#[test]
fn a_store_that_refuses_quoted_etags_takes_a_backup_and_still_keeps_two_apart() {
    with_s3(|s3| {
        let hosts = cluster(&SIZES);
        // An earlier attempt leaves such an empty lock.
        s3.put("p/LOCK", b"");
        let refused = Fault::Refuse(412, "PreconditionFailed");
        s3.inject_by_head(move |head| if head.contains("if-match: \"") { refused } else { Fault::None });
        assert_backs_up(&hosts, URL);
        assert_eq!(s3.get("p/LOCK"), b"");

        let (paused, hold) = crate::bucket::held_backup(&hosts[1], "s3://backups/q");
        assert!(matches!(back_up(&hosts, "s3://backups/q"), Err(BackupError::InUse(_))));
        s3.put("q/manifest", b"of another backup");
        drop(hold);
        assert!(matches!(paused.wait(), Err(BackupError::InUse(_))));
        assert_eq!(s3.get("q/manifest"), b"of another backup");
    });
}

#[test]
fn a_store_without_working_conditions_is_refused_with_the_cause() {
    with_s3(|s3| {
        let hosts = cluster(&[1000]);
        for (prefix, header, fault, expected) in [
            ("a", "if-match:", Fault::Ignore("if-match"), "ignores conditional writes (If-Match)"),
            ("b", "if-none-match:", Fault::Ignore("if-none-match"), "ignores conditional writes (If-None-Match)"),
            ("c", "if-match:", Fault::Refuse(412, "PreconditionFailed"), "although their condition holds"),
            ("d", "if-match:", Fault::Refuse(501, "NotImplemented"), "does not support conditional writes"),
        ] {
            s3.inject_by_head(move |head| if head.contains(header) { fault } else { Fault::None });
            assert_has(&back_up(&hosts, &format!("s3://backups/{prefix}")).unwrap_err().to_string(), expected);
            assert_eq!(s3.keys(prefix), [format!("{prefix}/LOCK")]);
        }
    });
}

#[test]
fn a_bucket_with_object_lock_gets_a_checksum_with_every_upload() {
    with_s3(|s3| {
        s3.inject_by_head(|head| {
            let is_upload = head.starts_with("PUT") || head.contains("?uploads");
            if is_upload && !head.contains("x-amz-checksum-") {
                Fault::Refuse(400, "InvalidRequest")
            } else {
                Fault::None
            }
        });
        assert_backs_up(&cluster(&SIZES), URL);
        assert!(s3.keys("p").iter().all(|key| !key.contains("probe")) && s3.open_uploads().is_empty());
    });
}

#[test]
fn a_store_that_rejects_checksums_of_any_or_of_multipart_uploads_takes_backups() {
    with_s3(|s3| {
        let hosts = cluster(&SIZES);
        for (prefix, requests, fault) in [
            ("a", "HTTP", Fault::Refuse(501, "NotImplemented")),
            ("b", "HTTP", Fault::Refuse(400, "InvalidArgument")),
            ("c", "?uploads", Fault::Refuse(400, "InvalidArgument")),
            ("d", "partNumber=", Fault::Refuse(501, "NotImplemented")),
        ] {
            let is_rejected = move |head: &str| head.contains(requests) && head.contains("x-amz-checksum-");
            s3.inject_by_head(move |head| if is_rejected(head) { fault } else { Fault::None });
            assert_backs_up(&hosts, &format!("s3://backups/{prefix}"));
        }
        assert_eq!(s3.open_uploads(), [""; 0]);
    });
}
