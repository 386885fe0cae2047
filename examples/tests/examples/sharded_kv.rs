//! `sharded_kv` as processes, configured by files and flags.

use crate::cluster::{TIMEOUT, free_addresses, until};
use longboat::{HostId, TlsOptions, certificate_name};
use longboat_examples::client::{Client, Reply};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};
use tempfile::TempDir;

struct Process {
    _child: testkit::Process,
    client: Client,
}

fn sharded_kv(dir: &Path, args: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sharded_kv"));
    command.current_dir(dir).args("--resp 127.0.0.1:0 --groups 2 --die-with-parent".split(' ')).args(args.split(' '));
    command
}

impl Process {
    fn start(dir: &Path, args: &str) -> Self {
        let mut child = testkit::Process::spawn(sharded_kv(dir, args).stdout(Stdio::piped()));
        let line = child.read_line().expect("it starts");
        let address = line.rsplit(' ').next().unwrap().parse().unwrap();
        Self { _child: child, client: Client::connect(address, TIMEOUT).unwrap() }
    }

    fn ask(&mut self, command: &str) -> Reply {
        self.client.ask(&command.split(' ').map(str::as_bytes).collect::<Vec<_>>()).unwrap()
    }
}

/// Writes `ID.toml` for a host of the deployment that the flags use.
fn write_config(dir: &Path, id: u64, peers: &BTreeMap<u64, SocketAddr>, more: &str) {
    let mut text = format!("[host]\nhost_id = {id}\ndeployment_id = 27510\ndata_dir = 'data-{id}'\n");
    text += &format!("listen_address = '{}'\n", peers[&id]);
    text.extend(peers.iter().map(|(id, address)| format!("peers.{id} = '{address}'\n")));
    std::fs::write(dir.join(format!("{id}.toml")), text + more).unwrap();
}

fn flags(id: u64, peers: &BTreeMap<u64, SocketAddr>) -> String {
    let peers: Vec<_> = peers.iter().map(|(id, address)| format!("{id}={address}")).collect();
    format!("--host-id {id} --data data-{id} --peers {}", peers.join(","))
}

fn replicate(from: &mut Process, to: &mut Process, value: &str) {
    until("a write", || from.ask(&format!("SET key {value}")), |reply| *reply == Reply::Simple("OK".into()));
    until("a read", || to.ask("GET key"), |reply| *reply == Reply::Bulk(Some(value.into())));
}

#[test]
fn a_host_from_a_file_works_with_one_from_flags() {
    let (dir, peers) = (TempDir::new().unwrap(), free_addresses(2));
    write_config(dir.path(), 1, &peers, "[group]\nelection_timeout_ms = '0.5s'\n");
    let mut one = Process::start(dir.path(), "--config 1.toml");
    let mut two = Process::start(dir.path(), &flags(2, &peers));
    replicate(&mut one, &mut two, "value");
}

#[test]
fn an_invalid_file_and_a_flag_that_the_file_replaces_are_refused() {
    let dir = TempDir::new().unwrap();
    write_config(dir.path(), 1, &free_addresses(1), "[group]\nsnapshots_kept = 0\n");
    for (args, expected) in [
        ("--config 1.toml", "1.toml:8: group.snapshots_kept is 0: must be from 1 to 64"),
        ("--config 1.toml --election-timeout 900", "cannot be used with"),
        ("--host-id 1", "required arguments"),
    ] {
        let output = sharded_kv(dir.path(), args).output().unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && said.contains(expected), "{said}");
    }
    assert!(!dir.path().join("data-1").exists());
}

/// Writes the files of hosts 1 to 3, each with a certificate that is its own CA.
fn write_certificates(dir: &Path, deployment_id: u64) {
    let mut trusted = String::new();
    for host in [1, 2, 3].map(HostId) {
        let (files, key) = (TlsOptions::in_dir(dir, host), rcgen::KeyPair::generate().unwrap());
        let mut params = rcgen::CertificateParams::new([certificate_name(host, deployment_id)]).unwrap();
        params.distinguished_name.push(rcgen::DnType::CommonName, host.to_string());
        let certificate = params.self_signed(&key).unwrap().pem();
        trusted += &certificate;
        std::fs::write(files.ca_file, &trusted).unwrap();
        std::fs::write(files.certificate_file, certificate).unwrap();
        std::fs::write(files.key_file, key.serialize_pem()).unwrap();
    }
}

#[test]
fn one_host_moves_to_tls_by_reloads_and_the_other_by_restarts() {
    let (temp, peers, ok) = (TempDir::new().unwrap(), free_addresses(2), Reply::Simple("OK".into()));
    let dir = temp.path();
    write_certificates(dir, 27_510);
    write_config(dir, 1, &peers, "");
    let mut one = Process::start(dir, "--config 1.toml");
    assert_eq!(one.ask("LONGBOAT TLS"), Reply::Simple("mode=off".into()));
    let tls = "[tls]\nca_file = 'ca.pem'\ncertificate_file = 'host-1.pem'\nkey_file = 'host-1.key'\n";
    for (mode, flag) in [("accept", " --tls-mode accept"), ("dial", " --tls-mode dial"), ("require", "")] {
        write_config(dir, 1, &peers, &format!("{tls}mode = '{mode}'"));
        assert_eq!(one.ask("LONGBOAT TLS RELOAD"), ok);
        let mut two = Process::start(dir, &format!("{} --tls-dir .{flag}", flags(2, &peers)));
        assert_eq!(two.ask("longboat tls reload"), ok);
        replicate(&mut one, &mut two, mode);
        for host in [&mut one, &mut two] {
            let is_done = |line: &str| {
                line.starts_with(&format!("mode={mode} "))
                    && line.ends_with("plaintext=0 reconnecting=false") == (mode != "accept")
            };
            until(
                "the mode",
                || host.ask("LONGBOAT TLS"),
                |reply| matches!(reply, Reply::Simple(line) if is_done(line)),
            );
        }
    }
    std::fs::remove_file(dir.join("ca.pem")).unwrap();
    assert!(matches!(one.ask("LONGBOAT TLS RELOAD"), Reply::Error(error) if error.contains("ca.pem")));
}

#[test]
fn the_tls_example_ends_without_plaintext() {
    let dir = TempDir::new().unwrap();
    write_certificates(dir.path(), 0);
    let output = Command::new(env!("CARGO_BIN_EXE_tls")).arg(dir.path()).output().unwrap();
    let said = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success() && said.contains("Require: the counter is 4; connection ends in plaintext: 0"),
        "{said}"
    );
}

#[test]
fn the_version_includes_the_feature_level() {
    let output = Command::new(env!("CARGO_BIN_EXE_sharded_kv")).arg("--version").output().unwrap();
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(said.starts_with(concat!("sharded_kv ", env!("CARGO_PKG_VERSION"), " (feature level ")), "{said}");
}

#[cfg(target_os = "linux")]
#[test]
fn a_connection_that_cannot_be_accepted_does_not_delay_the_others() {
    use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
    let dir = TempDir::new().unwrap();
    let log = dir.path().join("log");
    let mut command = sharded_kv(dir.path(), &flags(1, &free_addresses(1)));
    let mut child =
        testkit::Process::spawn(command.stdout(Stdio::piped()).stderr(std::fs::File::create(&log).unwrap()));
    let address = child.read_line().unwrap().rsplit(' ').next().unwrap().parse().unwrap();
    let connect = || Client::connect(address, TIMEOUT).unwrap();
    let ping = |client: &mut Client| assert_eq!(client.ask(&[b"PING"]).unwrap(), Reply::Simple("PONG".into()));
    let failures = || std::fs::read_to_string(&log).unwrap().matches("could not be accepted").count() as u128;
    let (pid, maximum) = (Pid::from_child(&child.0), getrlimit(Resource::Nofile).maximum);
    let limit = |current| prlimit(Some(pid), Resource::Nofile, Rlimit { current, maximum }).unwrap();

    let (mut first, began) = (connect(), std::time::Instant::now());
    ping(&mut first);
    limit(Some(3));
    let mut second = connect();
    until("a failed accept", failures, |count| *count > 0);
    (0..100).for_each(|_| ping(&mut first));
    // The server backs off for 100 ms, however many commands it serves meanwhile.
    assert!(failures() <= 1 + began.elapsed().as_millis() / 100, "{} attempts", failures());
    limit(maximum);
    ping(&mut second);

    limit(Some(160));
    let mut clients = Vec::from_iter((0..160).map(|_| connect()));
    let failed = failures();
    assert!(!matches!(clients[159].ask(&[b"PING"]), Ok(Reply::Simple(_))), "clients leave descriptors for the host");
    assert_eq!(failures(), failed);
}
