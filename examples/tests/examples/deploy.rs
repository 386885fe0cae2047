//! The files in `deploy/`. The start script of the Kubernetes manifest runs as processes on loopback.

use longboat_drivers::client::{Client, Reply};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Output};
use tempfile::TempDir;
use testkit::process::{Servers, free_addresses};
use testkit::{TIMEOUT, assert_has, copy_dir, temp_dir, until, wait_for};

const DEPLOY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy");
const PASSWORD: &str = "oars";

fn programs() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_range_redis")).parent().unwrap()
}

/// Runs `longboat` in `dir`, for the host of the pod with this ordinal.
fn longboat(dir: &Path, pod: usize, arguments: &str) -> Output {
    let mut command = Command::new(programs().join("longboat"));
    command.env("LONGBOAT_DATA_DIR", dir.join(format!("volume-{pod}/current")));
    command.args(arguments.split(' ')).current_dir(dir).output().unwrap()
}

struct Pods {
    /// First, so that they are killed before their directory is deleted.
    servers: Servers<usize>,
    dir: TempDir,
    addresses: Vec<SocketAddr>,
}

impl Pods {
    fn new() -> Self {
        let pods = Self { servers: Servers::default(), dir: temp_dir(), addresses: free_addresses(12).unwrap() };
        copy_dir(&Path::new(DEPLOY).join("kubernetes"), pods.dir.path());
        std::fs::write(pods.dir.path().join("password"), PASSWORD).unwrap();
        pods.run("cert init --dir tls --hosts 1,2,3,4 --deployment-id 7");
        pods
    }

    /// The addresses for Raft, metrics and clients.
    fn addresses(&self, pod: usize) -> [SocketAddr; 3] {
        self.addresses.as_chunks().0[pod - 1]
    }

    fn start(&mut self, pod: usize) {
        let (dir, [raft, metrics, clients]) = (self.dir.path(), self.addresses(pod));
        let mut command = Command::new("sh");
        command.arg(dir.join("start.sh")).env("POD", format!("longboat-{pod}"));
        command.env("PATH", format!("{}:{}", programs().display(), std::env::var("PATH").unwrap()));
        command.env("DATA", dir.join(format!("volume-{pod}"))).env("TLS", dir.join("tls"));
        command.env("PASSWORD_FILE", dir.join("password"));
        let addresses = [
            ("SEED", self.addresses[0]),
            ("RAFT", raft),
            ("ADVERTISED", raft),
            ("METRICS", metrics),
            ("ENDPOINT", SocketAddr::new(raft.ip(), 0)),
            ("CLIENTS", clients),
        ];
        command.envs(addresses.map(|(name, address)| (name, address.to_string())));
        command.args(["--timeout-ms", "2000"]);
        self.servers.start(pod, &mut command, Some(&dir.join(format!("{pod}.log")))).unwrap();
    }

    fn stop(&mut self, pod: usize) {
        assert!(self.servers.terminate(pod).unwrap().success());
    }

    /// Repeats a command at the first pod until it succeeds.
    fn run(&self, arguments: &str) {
        wait_for(arguments, || longboat(self.dir.path(), 1, arguments).status.success());
    }

    fn await_output(&self, pod: usize, arguments: &str, expected: &str) {
        let output = || String::from_utf8(longboat(self.dir.path(), pod, arguments).stdout).unwrap();
        wait_for(expected, || output().contains(expected));
    }

    fn ask(&self, pod: usize, command: &str) -> Reply {
        let mut client = until("the server", || Client::connect(self.addresses(pod)[2], TIMEOUT).ok());
        assert!(matches!(client.ask(&[b"PING"]).unwrap(), Reply::Error(error) if error.starts_with("NOAUTH")));
        assert_eq!(client.ask(&[b"AUTH", PASSWORD.as_bytes()]).unwrap(), Reply::Simple("OK".into()));
        client.ask(&Vec::from_iter(command.split(' ').map(str::as_bytes))).unwrap()
    }

    fn await_value(&self, pod: usize) {
        wait_for("the value", || match self.ask(pod, "GET boat") {
            Reply::Error(_) => false,
            reply => reply == Reply::Bulk(Some("long".into())) || panic!("{reply:?}"),
        });
    }

    fn found(&mut self) {
        (1..=3).for_each(|pod| self.start(pod));
        (2..=3).for_each(|pod| self.await_output(1, "cluster hosts", &self.addresses(pod)[0].to_string()));
        self.run("cluster init --new");
        wait_for("a write", || self.ask(2, "SET boat long") == Reply::Simple("OK".into()));
    }
}

#[test]
fn pods_without_their_volumes_serve_nothing_and_say_why() {
    let mut pods = Pods::new();
    pods.found();
    let volume = |name: &str, pod| format!("{}/{name}-{pod}", pods.dir.path().display());
    let moves = Vec::from_iter((1..=3).map(|pod| (volume("volume", pod), volume("unmounted", pod))));
    pods.servers.kill(1..=3);
    moves.iter().for_each(|(mounted, unmounted)| std::fs::rename(mounted, unmounted).unwrap());
    (1..=3).for_each(|pod| pods.start(pod));
    for (pod, command) in [(1, "GET boat"), (2, "SET boat short"), (3, "DBSIZE")] {
        assert!(matches!(pods.ask(pod, command), Reply::Error(error) if error.starts_with("TRYAGAIN")), "{command}");
        pods.await_output(pod, "status", "check that the volumes");
        for command in ["status --check", "cluster health", "cluster backup --to backup"] {
            assert!(!longboat(pods.dir.path(), pod, command).status.success(), "{command}");
        }
    }

    pods.servers.kill(1..=3);
    for (mounted, unmounted) in moves {
        std::fs::remove_dir_all(&mounted).unwrap();
        std::fs::rename(unmounted, mounted).unwrap();
    }
    (1..=3).for_each(|pod| pods.start(pod));
    pods.await_value(3);
    pods.run("cluster health");
}

#[test]
fn a_pod_that_was_removed_returns_at_its_address_with_a_new_host_id() {
    let mut pods = Pods::new();
    pods.found();
    pods.start(4);
    pods.await_value(4);
    pods.run("decommission 4");
    pods.stop(4);
    pods.start(4);
    pods.await_output(4, "status", "retired");
    pods.stop(4);

    let ids = pods.dir.path().join("host-ids");
    std::fs::write(&ids, std::fs::read_to_string(&ids).unwrap() + "longboat-4 104").unwrap();
    pods.run("cert issue --dir tls --hosts 104 --deployment-id 7");
    pods.start(4);
    pods.await_value(4);
    pods.await_output(4, "status", "serving");
    pods.run("decommission 3");
    pods.stop(3);
    pods.await_output(1, "cluster health --json", r#""findings":[]"#);
    assert_ne!(pods.ask(4, "REPLICAS"), Reply::Array(Vec::new()));
}

#[test]
fn the_server_takes_the_flags_of_the_unit_and_its_configuration_is_valid() {
    let dir = temp_dir();
    std::fs::copy(Path::new(DEPLOY).join("host.toml"), dir.path().join("host.toml")).unwrap();
    for command in ["cert init --dir tls --hosts 1 --deployment-id 7", "config check host.toml"] {
        let output = longboat(dir.path(), 1, command);
        assert!(output.status.success(), "{output:?}");
    }
    let unit = std::fs::read_to_string(Path::new(DEPLOY).join("longboat.service")).unwrap();
    let flags = unit.lines().find_map(|line| line.strip_prefix("ExecStart=/usr/local/bin/range_redis ")).unwrap();
    let flags = flags.replace("/etc/longboat/host.toml", "absent.toml");
    let output = Command::new(env!("CARGO_BIN_EXE_range_redis")).args(flags.split(' ')).current_dir(&dir).output();
    assert_has(&String::from_utf8_lossy(&output.unwrap().stderr), "absent.toml");
}
