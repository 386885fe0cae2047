//! `longboat top`, on a pseudo-terminal and as JSON.

use crate::cluster::{config, json, json_lines, open, refusal, spec, three_hosts};
use crate::terminal::{Terminal, svg};
use longboat::*;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use testkit::*;

fn top(dir: &Path, interval: &str) -> Terminal {
    Terminal::run(&["top", "--data-dir", dir.to_str().unwrap(), "--interval", interval], 28, 110)
}

/// Proposes and reads until the result is dropped. Each group gets half as many proposals as the previous group.
fn load(host: &NodeHost, groups: &[u64]) -> Arc<()> {
    let groups: Vec<Group<Sum>> = groups.iter().map(|group| host.group(GroupId(*group)).unwrap()).collect();
    let running = Arc::new(());
    let watched = Arc::downgrade(&running);
    std::thread::spawn(move || {
        while watched.strong_count() > 0 {
            let each = groups.iter().enumerate().flat_map(|(rank, group)| std::iter::repeat_n(group, 64 >> rank));
            let pending: Vec<_> = each.filter_map(|group| group.propose(1, TIMEOUT).ok()).collect();
            pending.into_iter().chain(groups[0].read((), TIMEOUT)).for_each(|pending| drop(pending.wait()));
            std::thread::sleep(Duration::from_millis(5));
        }
    });
    running
}

/// With `LONGBOAT_TOP_SVG=FILE`, this also saves the screen for the manual.
#[test]
fn top_shows_load_and_a_lost_peer_and_follows_keys_and_size() {
    let cluster = three_hosts(12);
    let _load = load(&cluster[1], &[7, 3, 11, 1, 9, 4]);
    let picture = std::env::var_os("LONGBOAT_TOP_SVG");
    let mut terminal = top(cluster.dir(1), "500ms");
    terminal.wait_for(&["host 1 at 127.0.0.1", "12 running", "proposals", "Peers (2)", "Snapshot transfers (0)"]);
    wait_for("hottest group", || {
        terminal
            .screen()
            .contents()
            .lines()
            .skip_while(|line| !line.contains("COMMITS/S"))
            .nth(1)
            .is_some_and(|line| line.starts_with("│7 "))
    });
    assert!(terminal.is_raw() && terminal.screen().alternate_screen());

    let led = cluster[1].replica(GroupId(7)).unwrap();
    wait_for("transfer", || led.transfer_leader(ReplicaId(11), TIMEOUT).unwrap().wait().is_ok());
    cluster[3].close(TIMEOUT).unwrap();
    terminal.wait_for(&["suspected", "member_"]);
    if let Some(path) = picture {
        // Fills the chart.
        std::thread::sleep(Duration::from_secs(35));
        std::fs::write(path, svg(&terminal.screen())).unwrap();
    }

    terminal.press("p");
    terminal.wait_for(&["PAUSED"]);
    terminal.resize(24, 80);
    wait_for("redraw", || terminal.screen().contents().lines().nth(23).is_some_and(|line| line.contains("PAUSED")));
    terminal.press("p");
    terminal.wait_for(&["p pause", "Hottest groups"]);
    terminal.press("q");
    assert!(terminal.exit_restored().success());
}

#[test]
fn top_survives_a_restart_and_restores_the_terminal_on_every_exit() {
    let dir = temp_dir();
    let mut terminal = top(dir.path(), "100ms");
    assert!(!terminal.exit_restored().success());
    terminal.wait_for(&["no host listens"]);

    let host = open(dir.path(), 1);
    assert_has(&refusal(dir.path(), "top"), "needs a terminal");
    // A sample of `top` is in progress when the host is dropped, and must not keep the host open.
    let mut terminal = top(dir.path(), "1m");
    terminal.wait_for(&["serving"]);
    drop(host);
    terminal.wait_for(&["not answering", "retrying"]);
    let host = open(dir.path(), 1);
    terminal.press("\x03");
    assert!(terminal.exit_restored().success());

    let mut terminal = top(dir.path(), "100ms");
    terminal.wait_for(&["serving"]);
    drop(host);
    terminal.wait_for(&["not answering"]);
    let _host = open(dir.path(), 1);
    terminal.wait_for(&["serving"]);
    terminal.terminate();
    assert!(terminal.exit_restored().success());
}

/// `LONGBOAT_TOP_GROUPS` sets the number of groups. The test prints the time of each command.
#[test]
fn the_host_ranks_many_groups_and_lists_them_all() {
    let groups: u64 = std::env::var("LONGBOAT_TOP_GROUPS").map_or(2_500, |groups| groups.parse().unwrap());
    let dir = temp_dir();
    let host = open(dir.path(), 1);
    host.start_replicas((1..=groups).map(|group| spec(group, 1, 1, Sum::default()))).unwrap();
    host.wait_ready(5 * TIMEOUT).unwrap();
    let _load = load(&host, &[groups, 5, 1000]);
    wait_for("ranking", || {
        let start = Instant::now();
        let sample = json(dir.path(), "top --rows 2 --interval 500ms");
        println!("top: {:?} beyond its interval", start.elapsed() - Duration::from_millis(500));
        assert!(sample.to_string().len() < 4096 && sample["status"]["groups"] == groups, "{sample}");
        let hottest: Vec<_> = sample["hottest"].as_array().unwrap().iter().map(|row| row["group"].as_u64()).collect();
        hottest == [Some(groups), Some(5)] && sample["proposals"]["p99_us"].is_u64()
    });
    let start = Instant::now();
    let listed = json_lines(dir.path(), "groups");
    println!("groups: {:?}", start.elapsed());
    assert!(listed.iter().map(|row| row["group"].as_u64().unwrap()).eq(1..=groups));
}

struct NoNames;

impl Resolver for NoNames {
    fn resolve(&self, _name: &str, _port: u16) -> std::io::Result<Vec<std::net::SocketAddr>> {
        Err(std::io::ErrorKind::NotFound.into())
    }
}

#[test]
fn top_cuts_nothing_silently() {
    let dir = temp_dir();
    let mut options = HostOptions::default();
    options.admin.enabled = true;
    let host = NodeHost::builder(config(dir.path(), 1))
        .options(options)
        .resolver(Arc::new(NoNames))
        .waive_catalog()
        .open()
        .unwrap();
    let address = |id: u64| format!("longboat-{id}.longboat.default.svc.test:2670{id}");
    (2..=5).for_each(|id| host.set_peer(HostId(id), address(id).parse().unwrap()));
    let terminal = Terminal::run(&["top", "--data-dir", dir.path().to_str().unwrap()], 24, 80);
    (2..=5).for_each(|id| terminal.wait_for(&["not connected", &address(id), "READS/S", "PROBLEM"]));
    terminal.resize(24, 50);
    terminal.wait_for(&["not connected", "longboat-5.longb…"]);
    (6..=13).for_each(|id| host.set_peer(HostId(id), address(id % 10).parse().unwrap()));
    terminal.wait_for(&["Peers (12)", "… 5 more"]);
}
