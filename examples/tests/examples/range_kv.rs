//! `range_kv` as a process: bad requests, lack of file descriptors, signals, and the pairing of its two directories.

use rustix::process::{Resource, Rlimit, getrlimit, prlimit};
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;
use testkit::process::{Process, free_addresses};
use testkit::{TIMEOUT, assert_has, copy_dir, temp_dir, until, wait_for};

const DONE: &str = "\"Done\"\n";

/// The directories `host-ID` and `store-ID` of some hosts, with their configuration files and logs.
struct Site {
    dir: TempDir,
    addresses: Vec<SocketAddr>,
}

impl Site {
    fn new(hosts: usize) -> Self {
        let (dir, raft) = (temp_dir(), free_addresses(hosts).unwrap());
        let peers = String::from_iter((1..).zip(&raft).map(|(id, address)| format!("{id} = '{address}'\n")));
        for (id, address) in (1..).zip(&raft) {
            let host = format!("host_id = {id}\ndata_dir = 'host-{id}'\nlisten_address = '{address}'\n");
            let sizes = "journal_segment_bytes = '4MiB'\npayload_bytes_max = '1MiB'\ndisk_reserve_bytes = 0\n";
            let config = format!("[admin]\nenabled = true\n[host]\n{host}{sizes}[host.peers]\n{peers}");
            fs::write(dir.path().join(format!("host-{id}.toml")), config).unwrap();
        }
        Self { dir, addresses: free_addresses(hosts).unwrap() }
    }

    /// One host, whose key "a" has the value "old".
    fn with_a_key() -> (Self, Process) {
        let site = Self::new(1);
        let process = site.start(1);
        site.expect(1, "init 1", DONE);
        site.expect(1, "put a old", DONE);
        (site, process)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn start(&self, id: usize) -> Process {
        self.start_after("true", id)
    }

    /// Starts a host from a shell, after a command of that shell.
    fn start_after(&self, shell: &str, id: usize) -> Process {
        let flags = format!("--config host-{id}.toml --store store-{id} --listen {}", self.addresses[id - 1]);
        let (mut command, log) = (Command::new("sh"), self.path(&format!("log-{id}")));
        command.args(["-c", &format!("{shell} && exec \"$@\""), "sh", env!("CARGO_BIN_EXE_range_kv")]);
        command.args(flags.split(' ')).args(["--split-bytes", "2000"]).current_dir(&self.dir);
        fs::write(&log, "").unwrap();
        Process::server(&mut command, Some(&log)).unwrap()
    }

    fn log(&self) -> String {
        fs::read_to_string(self.path("log-1")).unwrap()
    }

    /// Sends `input` on a new connection, and returns all replies.
    fn ask(&self, id: usize, input: &[u8]) -> std::io::Result<String> {
        let (mut stream, mut replies) = (TcpStream::connect(self.addresses[id - 1])?, String::new());
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(input)?;
        stream.shutdown(Shutdown::Write)?;
        stream.read_to_string(&mut replies).map(|_| replies)
    }

    /// Repeats a request until it succeeds, and checks the reply.
    #[track_caller]
    fn expect(&self, id: usize, request: &str, part: &str) {
        let ask = || self.ask(id, format!("{request}\n").as_bytes()).ok();
        assert_has(&until(request, || ask().filter(|reply| !reply.is_empty() && !reply.contains("Error"))), part);
    }

    /// Checks that host 1 does not start, and names both directories.
    #[track_caller]
    fn expect_refusal(&self, remedy: &str) {
        let mut process = self.start(1);
        let status = until("the refusal", || {
            assert!(self.ask(1, b"").is_err(), "the host has started");
            process.exit_status().unwrap()
        });
        assert_eq!(status.code(), Some(1));
        ["store store-1", "host-1", remedy].into_iter().for_each(|part| assert_has(&self.log(), part));
    }

    /// Fills the keys "a", "b" and "c" of host 1, and waits until each has a range of its own.
    fn split(&self) {
        for key in ["a", "b", "c"] {
            self.expect(1, &format!("put {key} {}", "v".repeat(1_500)), DONE);
        }
        let is_alone = |count: &[u8]| self.ask(1, count).unwrap().starts_with("{\"Count\":[1,");
        wait_for("the splits", || is_alone(b"count a\n") && is_alone(b"count b\n"));
    }

    /// Leaves a directory as release 0.1.2 does.
    fn unpair(&self, name: &str) {
        fs::remove_file(self.path(name).join("range-pairing")).unwrap();
    }

    fn wipe(&self, name: &str) {
        fs::remove_dir_all(self.path(name)).unwrap();
    }

    fn copy(&self, from: &str, to: &str) {
        fs::create_dir(self.path(to)).unwrap();
        copy_dir(&self.path(from), &self.path(to));
    }

    fn swap(&self, a: &str, b: &str) {
        for (from, to) in [(a, "aside"), (b, a), ("aside", b)] {
            fs::rename(self.path(from), self.path(to)).unwrap();
        }
    }

    /// Repeats a `longboat` command until it succeeds.
    fn longboat(&self, arguments: &str) {
        let mut command = Command::new(Path::new(env!("CARGO_BIN_EXE_range_kv")).with_file_name("longboat"));
        command.args(arguments.split(' ')).current_dir(&self.dir);
        wait_for(arguments, || {
            let output = command.output().unwrap();
            eprint!("{}", String::from_utf8_lossy(&output.stderr));
            output.status.success()
        });
    }
}

fn stop(process: Process) {
    assert!(process.terminate().unwrap().success());
}

#[test]
fn each_bad_line_gets_an_error_and_the_connection_goes_on() {
    let (site, _process) = Site::with_a_key();
    let line = |bytes: usize| format!("get a{}\n", " ".repeat(bytes - 6)).into_bytes();
    let input =
        [line(1 << 20), line((1 << 20) + 1), line(3 << 20), b"put a \xff\n\nget a\nput a cut".to_vec()].concat();
    let replies = site.ask(1, &input).unwrap();
    let expected = ["old", "longer than", "longer than", "not UTF-8", "expected put", "old", "no line feed"];
    assert_eq!(replies.lines().count(), expected.len(), "{replies}");
    replies.lines().zip(expected).for_each(|(reply, part)| assert_has(reply, part));
    site.expect(1, "get a", "old");
}

#[cfg(target_os = "linux")]
#[test]
fn a_connection_waits_while_there_are_no_descriptors() {
    let (site, mut process) = Site::with_a_key();
    let (pid, maximum) = (process.pid(), getrlimit(Resource::Nofile).maximum);
    prlimit(Some(pid), Resource::Nofile, Rlimit { current: Some(3), maximum }).unwrap();
    let mut stream = TcpStream::connect(site.addresses[0]).unwrap();
    stream.write_all(b"get a\n").unwrap();
    wait_for("a failed accept", || {
        assert_eq!(process.exit_status().unwrap(), None, "{}", site.log());
        site.log().contains("cannot accept")
    });
    prlimit(Some(pid), Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
    assert_has(&BufReader::new(stream).lines().next().unwrap().unwrap(), "old");
}

#[test]
fn idle_clients_leave_descriptors_for_the_host() {
    let site = Site::new(1);
    let _process = site.start_after("ulimit -n 160", 1);
    site.expect(1, "init 1", DONE);
    let clients = Vec::from_iter((0..160).map(|_| TcpStream::connect(site.addresses[0]).unwrap()));
    site.longboat("backup --data-dir host-1 --to backup");
    drop(clients);
    site.expect(1, "put a new", DONE);
    assert!(!site.log().contains("cannot accept"), "{}", site.log());
}

#[test]
fn sigterm_closes_the_host_beside_an_idle_client() {
    let (site, process) = Site::with_a_key();
    let _idle = TcpStream::connect(site.addresses[0]).unwrap();
    stop(process);
    let _process = site.start(1);
    site.expect(1, "get a", "old");
}

#[test]
fn a_wiped_directory_is_refused_and_nothing_is_lost() {
    let (site, process) = Site::with_a_key();
    drop(process);
    for (name, remedy) in
        [("host-1", "move the store aside"), ("store-1", "move both aside"), ("store-1/db", "move both aside")]
    {
        fs::rename(site.path(name), site.path("aside")).unwrap();
        (0..2).for_each(|_| site.expect_refusal(remedy));
        fs::rename(site.path("aside"), site.path(name)).unwrap();
    }
    let _process = site.start(1);
    site.expect(1, "get a", "old");
}

#[test]
fn an_older_copy_of_either_directory_is_refused() {
    let (site, process) = Site::with_a_key();
    stop(process);
    let copies = [("host-1", "old-host"), ("store-1", "old-store")];
    copies.into_iter().for_each(|(name, copy)| site.copy(name, copy));
    let process = site.start(1);
    site.expect(1, "put a new", DONE);
    drop(process);
    for ((name, copy), cause) in copies.into_iter().zip(["ahead of its log", "not last used together"]) {
        site.swap(name, copy);
        site.expect_refusal(cause);
        site.swap(name, copy);
    }
    let _process = site.start(1);
    site.expect(1, "get a", "new");
}

#[test]
fn an_unpaired_store_is_adopted_only_if_its_contents_agree() {
    let (site, process) = Site::with_a_key();
    stop(process);
    ["host-1", "store-1/db"].into_iter().for_each(|name| site.unpair(name));
    let refuse = |other: &Site, cause| {
        fs::create_dir(site.path("other")).unwrap();
        copy_dir(&other.path("store-1"), &site.path("other"));
        site.unpair("other/db");
        site.swap("store-1", "other");
        site.expect_refusal(cause);
        site.swap("store-1", "other");
        site.wipe("other");
    };
    let other = Site::new(1);
    let process = other.start(1);
    other.expect(1, "init 1", DONE);
    other.expect(1, "put a foreign", DONE);
    stop(process);
    refuse(&other, "the range of group 1");
    let process = other.start(1);
    (0..20).for_each(|_| other.expect(1, "put a foreign", DONE));
    stop(process);
    refuse(&other, "ahead of its log");

    let process = site.start(1);
    site.expect(1, "get a", "old");
    assert_has(&site.log(), "adopting");
    site.split();
    stop(process);
    let empty = Site::new(1);
    let process = empty.start(1);
    empty.expect(1, "replicas", "[]");
    stop(process);
    refuse(&empty, "is missing");
}

#[test]
fn the_unpaired_store_that_a_range_has_moved_to_is_refused() {
    let site = Site::new(2);
    let processes = [1, 2].map(|id| site.start(id));
    site.expect(1, "init 1", DONE);
    ["a", "b"].into_iter().for_each(|key| site.expect(1, &format!("put {key} {}", "v".repeat(1_500)), DONE));
    let replicas = |id| serde_json::from_str::<Vec<[u64; 2]>>(&site.ask(id, b"replicas\n").unwrap()).unwrap();
    let [child, replica] = until("a split", || replicas(1).into_iter().find(|ids| ids[0] != 1));
    site.expect(1, &format!("move {child} {replica} 2"), DONE);
    wait_for("the removal", || replicas(1).len() == 1);
    processes.into_iter().for_each(stop);
    ["host-1", "store-2/db"].into_iter().for_each(|name| site.unpair(name));
    site.swap("store-1", "store-2");
    site.expect_refusal("have left this host");
}

/// Release 0.1.2 leaves the token in a data directory that it restores, and gives the new store none.
#[test]
fn an_unpaired_store_is_adopted_by_a_paired_data_directory() {
    let (site, process) = Site::with_a_key();
    site.split();
    drop(process);
    site.unpair("store-1/db");
    let _process = site.start(1);
    site.expect(1, "get c", "vvv");
    assert_has(&site.log(), "adopting");
}

/// Copies a store as if during the host's next run, and returns the function that gives the copy that run's token.
fn copy_in_next_run(site: &Site) -> impl Fn() {
    site.copy("store-1", "copy");
    || _ = fs::copy(site.path("store-1/db/range-pairing"), site.path("copy/db/range-pairing")).unwrap()
}

#[test]
fn a_copy_from_the_same_run_is_refused_if_it_lacks_a_range() {
    let (site, process) = Site::with_a_key();
    stop(process);
    let share_token = copy_in_next_run(&site);
    let process = site.start(1);
    site.split();
    drop(process);
    share_token();
    site.swap("store-1", "copy");
    site.expect_refusal("the range of group");
    site.swap("store-1", "copy");
    let _process = site.start(1);
    site.expect(1, "get c", "vvv");
}

#[test]
fn a_copy_that_the_log_completes_does_not_lock_out_the_original() {
    let (site, process) = Site::with_a_key();
    stop(process);
    let share_token = copy_in_next_run(&site);
    let process = site.start(1);
    site.expect(1, "put a new", DONE);
    drop(process);
    share_token();
    site.swap("store-1", "copy");
    let process = site.start(1);
    site.expect(1, "get a", "new");
    stop(process);
    site.swap("store-1", "copy");
    site.expect_refusal("remove the file store-1/db/range-pairing");
    site.unpair("store-1/db");
    let _process = site.start(1);
    site.expect(1, "get a", "new");
}

#[test]
fn a_restored_host_starts_once_its_store_is_deleted() {
    let (site, mut process) = Site::with_a_key();
    site.longboat("backup --data-dir host-1 --to host-backup");
    site.longboat("cluster init --data-dir host-1");
    site.longboat("cluster backup --data-dir host-1 --to backup");
    for (is_in_place, from) in [(true, "backup --remove-unknown-groups"), (false, "backup"), (false, "host-backup")] {
        site.split();
        drop(process);
        if !is_in_place {
            site.wipe("host-1");
        }
        site.longboat(&format!("restore --data-dir host-1 --host-id 1 --from {from}"));
        site.expect_refusal("move the store aside");
        site.wipe("store-1");
        process = site.start(1);
        site.expect(1, "get a", "old");
        site.expect(1, "get c", "null");
    }
}

#[test]
fn a_restored_parent_serves_the_keys_of_its_deleted_children_without_a_restart() {
    let (site, _process) = Site::with_a_key();
    site.expect(1, "put c old", DONE);
    site.longboat("cluster init --data-dir host-1");
    site.longboat("cluster backup --data-dir host-1 --to backup");
    site.split();
    site.expect(1, "get c", "vvv");
    let replicas = || serde_json::from_str::<Vec<[u64; 2]>>(&site.ask(1, b"replicas\n").unwrap()).unwrap();
    while let Some([group, _]) = replicas().pop() {
        site.longboat(&format!("cluster delete-group {group} --yes --data-dir host-1"));
    }
    site.longboat("cluster restore --data-dir host-1 --from backup");
    site.expect(1, "get c", "old");
}

#[test]
fn a_deleted_range_hides_no_other() {
    let (site, process) = Site::with_a_key();
    site.split();
    site.longboat("cluster init --data-dir host-1");
    site.longboat("cluster delete-group 1 --yes --data-dir host-1");
    // It forgets its routes.
    stop(process);
    let _process = site.start(1);
    site.expect(1, "get c", "vvv");
    site.expect(1, "put b new", DONE);
    site.expect(1, "get b", "new");
    assert_has(&site.ask(1, b"get a\n").unwrap(), "Error");
    assert_has(&site.ask(1, "get \u{10FFFF}\n".as_bytes()).unwrap(), "out of range");
}

#[test]
fn a_host_that_lost_both_directories_is_repaired() {
    let site = Site::new(3);
    let [_first, second, third] = [1, 2, 3].map(|id| site.start(id));
    site.expect(1, "init 1 2 3", DONE);
    site.expect(3, "put a old", DONE);
    drop(third);
    ["host-3", "store-3"].into_iter().for_each(|name| site.wipe(name));
    let _third = site.start(3);
    wait_for("the new replica", || {
        site.longboat("repair 3 --data-dir host-1");
        site.ask(3, b"replicas\n").is_ok_and(|replicas| replicas.starts_with("[[1,"))
    });
    drop(second);
    site.expect(3, "put b new", DONE);
    site.expect(3, "get a", "old");
}
