//! The files in `deploy/`. The commands of the Kubernetes manifest run as processes on loopback.
//!
//! Each process has a mount namespace with its own `/etc/hosts`, which stands in for the cluster's DNS. The tests are
//! skipped where such namespaces are not permitted.

use longboat_drivers::client::{Client, Reply};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use tempfile::TempDir;
use testkit::process::{Process, free_addresses, tied};
use testkit::{TIMEOUT, assert_has, copy_dir, temp_dir, until, wait_for};

const DEPLOY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy");
const MANIFEST: &str = include_str!("../../../deploy/kubernetes/longboat.yaml");
const PASSWORD: &str = "oars";
const PODS: usize = 5;

fn programs() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_range_redis")).parent().unwrap()
}

/// The words of the manifest's list that begins with `first`.
fn manifest_list(first: &str) -> String {
    let list = MANIFEST[MANIFEST.find(&format!("[{first}")).unwrap() + 1..].split_once(']').unwrap().0;
    list.replace([',', '"'], "")
}

struct Pods {
    /// Each host and its front end. First, so that they are killed before their directory is deleted.
    running: BTreeMap<usize, [Process; 2]>,
    dir: TempDir,
    addresses: Vec<SocketAddr>,
    /// The flag of `unshare` that this user needs.
    unshare: &'static str,
}

impl Pods {
    fn new() -> Option<Self> {
        let works = |flag: &&str| Command::new("unshare").args([flag, "true"]).status().is_ok_and(|it| it.success());
        let Some(unshare) = ["-m", "-rm"].into_iter().find(works) else {
            eprintln!("skipped: cannot create a mount namespace");
            return None;
        };
        let pods =
            Self { running: BTreeMap::new(), dir: temp_dir(), addresses: free_addresses(4 * PODS).unwrap(), unshare };
        let dir = pods.dir.path();
        copy_dir(&Path::new(DEPLOY).join("kubernetes"), dir);
        fs::write(dir.join("password"), PASSWORD).unwrap();
        let names = |domain| String::from_iter((1..=PODS).map(|pod| format!("127.0.0.1 longboat-{pod}.{domain}\n")));
        fs::write(dir.join("names-in-db"), names("longboat") + &names("longboat.db.svc")).unwrap();
        fs::write(dir.join("names-in-web"), names("longboat.db.svc")).unwrap();
        pods.run("cert init --dir tls --hosts 1,2,3,4,5 --deployment-id 7");
        pods.run("cert issue --dir tls --role client --name redis --deployment-id 7");
        Some(pods)
    }

    /// The addresses for Raft, the endpoint, metrics and Redis clients.
    fn addresses(&self, pod: usize) -> [SocketAddr; 4] {
        self.addresses.as_chunks().0[pod - 1]
    }

    /// A command that resolves names as a pod in the Kubernetes `namespace` does. The hosts are in `db`.
    fn command(&self, namespace: &str, words: &str) -> Command {
        let mut command = tied("unshare");
        command.args([self.unshare, "sh", "-c", "mount --bind \"$0\" /etc/hosts && exec \"$@\""]);
        command.arg(format!("names-in-{namespace}")).args(words.split(' ')).current_dir(&self.dir);
        command.env("PATH", format!("{}:{}", programs().display(), std::env::var("PATH").unwrap()));
        command
    }

    /// Like `kubectl exec`.
    fn exec(&self, pod: usize, words: &str) -> Command {
        let mut command = self.command("db", words);
        command.env("LONGBOAT_DATA_DIR", format!("volume-{pod}/current"));
        command
    }

    fn longboat(&self, pod: usize, arguments: &str) -> Output {
        self.exec(pod, &format!("longboat {arguments}")).output().unwrap()
    }

    fn start(&mut self, pod: usize) {
        let (dir, [raft, endpoint, metrics, clients]) = (self.dir.path(), self.addresses(pod));
        let mut host = self.command("db", &manifest_list("sh").replace("/etc/longboat/", ""));
        host.env("POD", format!("longboat-{pod}")).env("NAMESPACE", "db");
        host.env("DATA", dir.join(format!("volume-{pod}"))).env("TLS", dir.join("tls"));
        let addresses = [("SEED", self.addresses[0]), ("RAFT", raft), ("ENDPOINT", endpoint), ("METRICS", metrics)];
        host.envs(addresses.map(|(name, address)| (name, address.to_string())));

        let words = format!("{} {} --timeout-ms 2000", manifest_list("range_redis"), manifest_list("--tls-ca"));
        let words =
            words.replace("127.0.0.1:7100", &endpoint.to_string()).replace("0.0.0.0:6379", &clients.to_string());
        let front_end = self.command("db", &words.replace("/password/", "").replace("/tls/", "tls/"));
        let log = || File::options().create(true).append(true).open(dir.join(format!("{pod}.log"))).unwrap();
        let processes = [host, front_end].map(|mut command| Process::spawn(command.stderr(log())));
        self.running.insert(pod, processes);
    }

    fn stop(&mut self, pod: usize) {
        let [host, _front_end] = self.running.remove(&pod).unwrap();
        assert!(host.terminate().unwrap().success());
    }

    /// Repeats a command at the first pod until it succeeds.
    fn run(&self, arguments: &str) {
        wait_for(arguments, || self.longboat(1, arguments).status.success());
    }

    fn await_output(&self, pod: usize, arguments: &str, expected: &str) {
        wait_for(expected, || String::from_utf8(self.longboat(pod, arguments).stdout).unwrap().contains(expected));
    }

    fn ask(&self, pod: usize, command: &str) -> Reply {
        let mut client = until("the server", || Client::connect(self.addresses(pod)[3], TIMEOUT).ok());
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

    /// Runs `longboat kv` in another namespace, through a pod's endpoint.
    fn kv(&self, pod: usize, arguments: &str) -> Output {
        let (tls, endpoint) = (manifest_list("--tls-ca").replace("/tls/", "tls/"), self.addresses(pod)[1]);
        let words = format!("longboat kv {arguments} --space redis --endpoint {endpoint} {tls}");
        self.command("web", &words).output().unwrap()
    }

    fn founded(count: usize) -> Option<Self> {
        let mut pods = Self::new()?;
        (1..=count).for_each(|pod| pods.start(pod));
        (2..=count).for_each(|pod| pods.await_output(1, "cluster hosts", &format!("longboat-{pod}.longboat")));
        pods.run("cluster init --new");
        wait_for("a write", || pods.ask(2, "SET boat long") == Reply::Simple("OK".into()));
        Some(pods)
    }
}

#[test]
fn pods_without_their_volumes_serve_nothing_and_say_why() {
    let Some(mut pods) = Pods::founded(3) else { return };
    let volume = |name: &str, pod| format!("{}/{name}-{pod}", pods.dir.path().display());
    let moves = Vec::from_iter((1..=3).map(|pod| (volume("volume", pod), volume("unmounted", pod))));
    pods.running.clear();
    moves.iter().for_each(|(mounted, unmounted)| fs::rename(mounted, unmounted).unwrap());
    (1..=3).for_each(|pod| pods.start(pod));
    for (pod, command) in [(1, "get boat"), (2, "put boat short"), (3, "scan")] {
        pods.await_output(pod, "status", "check that the volumes");
        assert_eq!(pods.kv(pod, &format!("{command} --timeout 1s")).status.code(), Some(1), "{command}");
        for command in ["status --check", "cluster health", "cluster backup --to backup"] {
            assert!(!pods.longboat(pod, command).status.success(), "{command}");
        }
    }

    pods.running.clear();
    for (mounted, unmounted) in moves {
        fs::remove_dir_all(&mounted).unwrap();
        fs::rename(unmounted, mounted).unwrap();
    }
    (1..=3).for_each(|pod| pods.start(pod));
    pods.await_value(3);
    pods.run("cluster health");
}

#[test]
fn a_pod_that_was_removed_returns_at_its_address_with_a_new_host_id() {
    let Some(mut pods) = Pods::founded(3) else { return };
    pods.start(4);
    pods.await_value(4);
    pods.run("decommission 4");
    pods.stop(4);
    pods.start(4);
    pods.await_output(4, "status", "retired");
    pods.stop(4);

    let ids = pods.dir.path().join("host-ids");
    fs::write(&ids, fs::read_to_string(&ids).unwrap() + "longboat-4 104").unwrap();
    pods.run("cert issue --dir tls --hosts 104 --deployment-id 7");
    pods.start(4);
    pods.await_value(4);
    pods.await_output(4, "status", "serving");
    pods.run("decommission 3");
    pods.stop(3);
    pods.await_output(1, "cluster health --json", r#""findings":[]"#);
    pods.await_value(4);
}

#[test]
fn a_stopping_pod_waits_until_a_pod_that_is_down_has_returned() {
    let Some(mut pods) = Pods::founded(3) else { return };
    pods.running.remove(&3);
    pods.await_output(1, "drain --timeout 1s", "without a quorum if this host stops");
    pods.run("drain --undo");

    let mut pre_stop = Process::spawn(pods.exec(1, &manifest_list("longboat, drain")).stdout(Stdio::null()));
    pods.await_output(1, "status --json", r#""draining":true"#);
    // A drain without the wait begins later, and ends first.
    pods.await_output(1, "drain", "without a quorum if this host stops");
    assert_eq!(pre_stop.exit_status().unwrap(), None);
    pods.start(3);
    assert!(until("the drain", || pre_stop.exit_status().unwrap()).success());
    pods.stop(1);
    pods.await_value(3);
}

#[test]
fn a_front_end_in_another_namespace_is_served_through_each_of_five_pods() {
    let Some(pods) = Pods::founded(PODS) else { return };
    // Two of these pods have no replica of the range, so the front end must resolve the name of another pod.
    for pod in 1..=PODS {
        wait_for("a read", || pods.kv(pod, "get boat").stdout == b"long");
    }
}

#[test]
fn the_programs_take_the_flags_of_their_units_and_the_configuration_is_valid() {
    let dir = temp_dir();
    fs::copy(Path::new(DEPLOY).join("host.toml"), dir.path().join("host.toml")).unwrap();
    for command in ["cert init --dir tls --hosts 1 --deployment-id 7", "config check host.toml"] {
        let output = crate::longboat(dir.path(), command);
        assert!(output.status.success(), "{output:?}");
    }
    // Each program stops at the first file that it reads, before it uses an address.
    for unit in ["longboat.service", "range-redis.service"] {
        let unit = fs::read_to_string(Path::new(DEPLOY).join(unit)).unwrap().replace("\\\n", "");
        let line = unit.lines().find_map(|line| line.strip_prefix("ExecStart=/usr/local/bin/")).unwrap();
        let line = line.replace("/etc/", "absent/");
        let (program, flags) = line.split_once(' ').unwrap();
        let output = Command::new(programs().join(program)).args(flags.split_whitespace()).current_dir(&dir).output();
        assert_has(&String::from_utf8_lossy(&output.unwrap().stderr), "absent/");
    }
}
