//! `longboat cert`, and `longboat config check` with its files.

use crate::cluster::{config, json_lines, refusal, text};
use crate::run;
use longboat::{HostId, HostOptions, NodeHost, TlsOptions};
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use testkit::*;

/// Runs `longboat cert` in `dir`, and returns what it printed to stderr if it failed.
pub(crate) fn cert(dir: &Path, args: &str) -> Result<(), String> {
    let args: Vec<_> = ["cert"].into_iter().chain(args.split(' ')).chain(["--dir", dir.to_str().unwrap()]).collect();
    let output = run(&args);
    if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
}

fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths.map(|path| (path.clone(), fs::read(path).unwrap())).collect()
}

fn days_left(dir: &Path, host: u64, deployment_id: u64) -> Option<u64> {
    let expires = TlsOptions::in_dir(dir, HostId(host)).check(HostId(host), deployment_id).ok()?;
    Some(expires.duration_since(SystemTime::now()).unwrap().as_secs().div_ceil(86_400))
}

#[test]
fn init_creates_private_keys_and_certificates_for_the_deployment() {
    let temp = temp_dir();
    let dir = temp.path().join("new/tls");
    cert(&dir, "init --hosts 1,2,3").unwrap();
    assert_eq!(contents(&dir).len(), 8);
    for key in ["ca.key", "host-1.key", "host-2.key", "host-3.key"] {
        assert_eq!(fs::metadata(dir.join(key)).unwrap().permissions().mode() & 0o777, 0o600);
    }
    assert_eq!([0, 7].map(|deployment| days_left(&dir, 3, deployment)), [Some(365), None]);
    cert(&dir, "issue --hosts 4 --deployment-id 7 --days 30").unwrap();
    assert_eq!([0, 7].map(|deployment| days_left(&dir, 4, deployment)), [None, Some(30)]);
    cert(&dir, "issue --hosts 1 --deployment-id 0 --days 10 --renew").unwrap();
    assert_eq!(days_left(&dir, 1, 0), Some(10));
}

#[test]
fn a_refused_command_changes_nothing() {
    let (dir, other) = (temp_dir(), temp_dir());
    assert!(cert(other.path(), "issue --hosts 1 --deployment-id 0").unwrap_err().contains("ca.key"));
    [&dir, &other].iter().for_each(|dir| cert(dir.path(), "init --hosts 1").unwrap());
    fs::copy(dir.path().join("ca.key"), other.path().join("ca.key")).unwrap();
    for (dir, args, reason) in [
        (&dir, "init --hosts 2", "ca.key exists"),
        (&dir, "issue --hosts 2,1 --deployment-id 0", "host-1.key exists"),
        (&dir, "issue --hosts 1 --renew", "needs --deployment-id"),
        (&dir, "issue --hosts 0", "invalid value"),
        (&dir, "issue --hosts 2 --days 0", "invalid value"),
        (&other, "issue --hosts 2 --deployment-id 0", "must be an unexpired pair"),
    ] {
        let before = contents(dir.path());
        let error = cert(dir.path(), args).unwrap_err();
        assert!(error.contains(reason) && contents(dir.path()) == before, "{args}: {error}");
    }
}

#[test]
fn config_check_validates_the_tls_files_and_refuses_plaintext() {
    let dir = temp_dir();
    cert(dir.path(), "init --hosts 1").unwrap();
    let tls = "[tls]\nca_file = 'ca.pem'\ncertificate_file = 'host-1.pem'\nkey_file = 'host-1.key'\n";
    for (host, tls, code, expected) in [
        (1, tls, 0, ""),
        (1, "", 1, "192.0.2.1:7000: beyond loopback it needs [tls]"),
        (1, &format!("{tls}mode = 'dial'"), 1, "in the mode `require`"),
        (1, &format!("{tls}mode = 'on'"), 1, ":6: tls.mode: unknown variant `on`"),
        (1, "[tls]\nca_file = 'ca.pem'", 1, ":2: missing field `certificate_file`"),
        (2, tls, 1, "lacks the DNS name host-2.deployment-0.longboat.internal"),
    ] {
        let (path, more) = (dir.path().join("host.toml"), "data_dir = 'data', listen_address = '192.0.2.1:7000'");
        fs::write(&path, format!("host = {{ host_id = {host}, {more} }}\n{tls}")).unwrap();
        let output = run(&["config", "check", path.to_str().unwrap()]);
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(said.contains(expected) && said.is_empty() == expected.is_empty(), "{said}");
        assert_eq!(output.status.code(), Some(code));
    }
}

#[test]
fn reload_loads_a_renewed_certificate_and_refuses_a_bad_one() {
    let (files, data) = (temp_dir(), temp_dir());
    cert(files.path(), "init --hosts 1").unwrap();
    let (mut options, mut tls) = (HostOptions::default(), TlsOptions::in_dir(files.path(), HostId(1)));
    options.admin.enabled = true;
    let host = NodeHost::builder(config(data.path(), 1)).options(options).open().unwrap();
    assert!(refusal(data.path(), "cert reload").contains("TLS is off"));

    tls.reload_interval_ms = 0;
    host.set_tls(Some(tls.clone())).unwrap();
    cert(files.path(), "issue --hosts 1 --deployment-id 0 --days 10 --renew").unwrap();
    let expires = tls.check(HostId(1), 0).unwrap();
    let shown = humantime::format_rfc3339_seconds(expires).to_string();
    assert!(!text(data.path(), "status").contains(&format!("certificate expires {shown}")));
    assert!(text(data.path(), "cert reload").contains(&shown));
    assert_eq!(json_lines(data.path(), "cert reload")[0]["tls"]["expires"], shown);

    tls.reload_interval_ms = 10;
    host.set_tls(Some(tls.clone())).unwrap();
    let key = fs::read(&tls.key_file).unwrap();
    fs::write(&tls.key_file, "").unwrap();
    assert!(refusal(data.path(), "cert reload").contains("host-1.key: found no private key"));
    wait_for("the error", || text(data.path(), "status").contains("not reloaded: cannot use"));
    assert_eq!(host.tls_status().unwrap().expires, expires);
    fs::write(&tls.key_file, key).unwrap();
    wait_for("no error", || host.tls_reload_error().is_none());
}

#[test]
fn a_large_file_in_the_place_of_the_key_is_refused() {
    let dir = temp_dir();
    fs::File::create(dir.path().join("ca.key")).unwrap().set_len(2 << 30).unwrap();
    assert_has(&cert(dir.path(), "issue --hosts 1 --deployment-id 0").unwrap_err(), "larger than 1048576 bytes");
}

#[test]
fn the_shipped_configuration_passes_without_a_warning() {
    let dir = temp_dir();
    cert(&dir.path().join("tls"), "init --hosts 1 --deployment-id 7").unwrap();
    let path = dir.path().join("host.toml");
    fs::write(&path, include_str!("../../../deploy/host.toml")).unwrap();
    let output = run(&["config", "check", path.to_str().unwrap()]);
    assert_eq!((output.status.code(), String::from_utf8_lossy(&output.stderr).as_ref()), (Some(0), ""));
}
