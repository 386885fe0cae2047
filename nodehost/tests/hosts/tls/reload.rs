//! A running host loads changed TLS files by itself.

use super::pki::{Authority, Identity, expiring, of, trust};
use super::{Single, is_logged, settle, start_tls, under_load};
use longboat::*;
use std::fs;
use std::os::unix::fs::symlink;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use testkit::*;

/// A certificate that the host's status identifies by its expiry.
fn lasting(ca: &Authority, host: HostId, days: u64) -> (Identity, SystemTime) {
    let at = UNIX_EPOCH + Duration::from_secs((UNIX_EPOCH.elapsed().unwrap().as_secs() / 86_400 + days) * 86_400);
    (ca.issue(&expiring(of(host), at)), at)
}

fn await_expiry(host: &NodeHost, at: SystemTime) {
    wait_for("the reload", || host.tls_status().unwrap().expires == at);
}

#[test]
fn a_renewal_is_loaded_only_when_both_of_its_files_are_in_place() {
    let ca = Authority::new();
    let host = Single::plaintext().secure(&[&ca], TlsMode::Require);
    let (options, before) = (TlsOptions::in_dir(host.files.path(), host.id), host.host.tls_status().unwrap().expires);
    let (renewed, at) = lasting(&ca, host.id, 30);
    fs::write(&options.certificate_file, &renewed.chain).unwrap();
    host.expect_warning(&["cannot reload", "the key does not belong to the certificate"]);
    assert_eq!(host.host.tls_status().unwrap().expires, before);
    fs::remove_file(&options.key_file).unwrap();
    host.expect_warning(&["cannot reload", "cannot read"]);

    let peer = Single::plaintext().secure(&[&ca], TlsMode::Require);
    host.introduce(&peer);
    wait_for("connections with the old certificate", || host.has_connected());
    fs::write(&options.key_file, &renewed.key).unwrap();
    await_expiry(&host.host, at);
}

/// Kubernetes writes a new directory and renames the link `..data`, through which each file's own link leads.
#[test]
fn files_behind_a_swapped_link_are_loaded() {
    let (ca, id, files, data) = (Authority::new(), super::unique_id(), temp_dir(), temp_dir());
    let publish = |days: u64| {
        let (version, (identity, at)) = (files.path().join(format!("..{days}")), lasting(&ca, id, days));
        fs::create_dir(&version).unwrap();
        identity.install(&version, id, &[&ca]);
        symlink(&version, files.path().join("..new")).unwrap();
        fs::rename(files.path().join("..new"), files.path().join("..data")).unwrap();
        at
    };
    publish(10);
    let options = TlsOptions::in_dir(files.path(), id);
    for link in [&options.ca_file, &options.certificate_file, &options.key_file] {
        symlink(std::path::Path::new("..data").join(link.file_name().unwrap()), link).unwrap();
    }
    let host = NodeHost::builder(host_config(&data, id.0)).tls(options).waive_catalog().open().unwrap();
    await_expiry(&host, publish(20));
    await_expiry(&host, publish(30));
    assert!(!is_logged(&["cannot reload", &format!("lb{id}-")]));
}

#[test]
fn the_ca_is_rotated_under_load_by_replacing_files_alone() {
    let (old, new) = (Authority::new(), Authority::new());
    let files = old.directory();
    let cluster = start_tls(files.path());
    under_load(&cluster, |await_writes| {
        // Each step also renews the certificates, so that the status shows when it has been loaded.
        for (days, issuer, trusted) in [(10, &old, &[&old, &new][..]), (20, &new, &[&old, &new]), (30, &new, &[&new])] {
            trust(files.path(), trusted);
            let renew = |host: &NodeHost| {
                let (identity, at) = lasting(issuer, host.info().host, days);
                identity.install(files.path(), host.info().host, trusted);
                at
            };
            let renewed: Vec<_> = cluster.iter().map(|host| (host, renew(host))).collect();
            renewed.into_iter().for_each(|(host, at)| await_expiry(host, at));
            settle(&cluster);
            await_writes();
        }
    });
}
