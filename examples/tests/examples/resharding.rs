//! `sharded_kv` processes that join, split, merge and stream changes, in memory and on disk.

use crate::cluster::until;
use crate::processes::{Cluster, Keys, is_error, items, pipeline, send, word, words};
use longboat_examples::client::Reply;
use longboat_examples::slots::slot;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use testkit::SetOnDrop;

/// Rebuilds the keys of some groups and their descendants from the cursor `copy`.
struct Consumer {
    groups: BTreeMap<u64, Keys>,
}

impl Consumer {
    fn catch_up(&mut self, cluster: &Cluster, host: u64) -> Keys {
        let mut unread: Vec<_> = self.groups.keys().copied().collect();
        while let Some(group) = unread.pop() {
            let page = items(cluster.done(host, &format!("LONGBOAT CHANGES {group} copy COUNT 500")));
            let [position, at_end, changes] = page.try_into().unwrap();
            items(changes).into_iter().for_each(|change| unread.extend(self.apply(group, &words(change))));
            let acked = cluster.done(host, &format!("LONGBOAT CURSOR ACK {group} copy {}", word(position)));
            assert_eq!(acked, Reply::Simple("OK".into()));
            unread.extend((at_end == Reply::Integer(0)).then_some(group));
        }
        self.groups.values().flatten().map(|(key, value)| (key.clone(), value.clone())).collect()
    }

    /// Returns the child of a split.
    fn apply(&mut self, group: u64, change: &[String]) -> Option<u64> {
        let (keys, number) = (self.groups.get_mut(&group).unwrap(), |text: &str| text.parse::<i64>().unwrap());
        match change[1..].iter().map(String::as_str).collect::<Vec<_>>()[..] {
            ["SET", key, value] => _ = keys.insert(key.into(), value.into()),
            ["DEL", key] => _ = keys.remove(key),
            ["INCRBY", key, by] => {
                let sum = keys.get(key).map_or(0, |value| number(value)) + number(by);
                keys.insert(key.into(), sum.to_string());
            }
            ["SPLIT", child, first, last] => {
                let moves = |key: &String| (number(first)..=number(last)).contains(&slot(key.as_bytes()).into());
                let moved;
                (moved, *keys) = std::mem::take(keys).into_iter().partition(|(key, _)| moves(key));
                self.groups.insert(child.parse().unwrap(), moved);
                return child.parse().ok();
            }
            ref other => panic!("unexpected change {other:?}"),
        }
        None
    }
}

/// Pipelines increments and transactions until `stop`, and checks their order and atomicity. Returns the keys.
fn count_in_pipelines(cluster: &Cluster, host: u64, stop: &AtomicBool) -> Keys {
    let (mut client, counters) = (cluster.connect(host), (0..8).map(|n| format!("{{{n}}}at{host}")));
    // The last value that each counter is known to have reached, and the increments with an unknown outcome.
    let mut state: BTreeMap<_, _> = counters.map(|key| (key, (0, 0))).collect();
    for round in (0..).take_while(|round| *round < 2 || !stop.load(Ordering::Relaxed)) {
        let commands = |key: &String| {
            let (incr, pair) = (format!("INCR {key}"), [format!("INCRBY {key}a 3"), format!("INCRBY {key}b 3")]);
            [[incr.clone(), incr.clone(), incr, "MULTI".into()].as_slice(), &pair, &["EXEC".into()]].concat()
        };
        let replies = pipeline(&mut client, &state.keys().flat_map(commands).collect::<Vec<_>>());
        for ((key, (known, unknown)), replies) in state.iter_mut().zip(replies.chunks(7)) {
            for reply in &replies[..3] {
                match reply {
                    Reply::Integer(value) => {
                        assert!((1..=1 + *unknown).contains(&(value - *known)), "{key}, round {round}: {replies:?}");
                        (*unknown, *known) = (*unknown + 1 - (value - *known), *value);
                    }
                    reply if is_error(reply, "UNKNOWN") => *unknown += 1,
                    reply => assert!(is_error(reply, "TRYAGAIN"), "{reply:?}"),
                }
            }
            match &replies[6] {
                Reply::Array(pair) => assert_eq!(pair[0], pair[1]),
                reply => assert!(is_error(reply, "TRYAGAIN") || is_error(reply, "UNKNOWN"), "{reply:?}"),
            }
        }
    }
    let keys = state.keys().flat_map(|key| ["", "a", "b"].map(|suffix| format!("{key}{suffix}")));
    keys.map(|key| (key.clone(), word(cluster.done(host, &format!("INCRBY {key} 0"))))).collect()
}

/// Runs `work` while clients of these hosts write, and returns their keys.
fn under_load(cluster: &Cluster, hosts: [u64; 2], work: impl FnOnce()) -> Keys {
    let stop = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        let clients = hosts.map(|host| scope.spawn(move || count_in_pipelines(cluster, host, stop)));
        let guard = SetOnDrop(stop);
        work();
        drop(guard);
        clients.into_iter().flat_map(|client| client.join().unwrap()).collect()
    })
}

fn join_split_stream_and_restart(flags: &'static str) {
    let mut cluster = Cluster::new(3, flags);
    cluster.start(4);
    assert_eq!(cluster.slots(4), ["0 8191 1 stable", "8192 16383 2 stable"]);
    for group in [1, 2] {
        assert!(matches!(cluster.done(4, &format!("LONGBOAT CURSOR CREATE {group} copy")), Reply::Integer(_)));
    }
    let mut keys = cluster.fill(4, 1);
    assert!(word(cluster.ask(4, "INFO longboat")).contains("groups:0\r"), "host 4 serves without replicas");

    keys.extend(under_load(&cluster, [2, 4], || {
        for (host, at) in [(4, 4096), (1, 12_288), (3, 2048)] {
            let child = cluster.done(host, &format!("LONGBOAT SPLIT {at}"));
            assert!(matches!(child, Reply::Integer(1_000_001..)), "{child:?}");
            assert_eq!(cluster.done(2, &format!("LONGBOAT SPLIT {at}")), child, "a repeat changes nothing");
        }
    }));
    let slots = cluster.slots(2);
    assert!(slots.iter().map(|range| range.split(' ').next().unwrap()).eq(["0", "2048", "4096", "8192", "12288"]));
    // `b` and `c` are in slots 3300 and 7365, which group 1 used to own.
    let across = pipeline(&mut cluster.connect(2), &["MULTI", "SET b 1", "SET c 1", "EXEC"].map(String::from));
    assert!(is_error(&across[3], "CROSSSLOT"), "{across:?}");
    let mut consumer = Consumer { groups: [1, 2].map(|group| (group, Keys::new())).into() };
    assert_eq!(consumer.catch_up(&cluster, 4), keys);

    let child = word(cluster.done(1, "LONGBOAT SPLIT 4096"));
    let moved = format!("LONGBOAT MOVE {child} 1 4");
    let is_on_four = |members: &Reply| {
        let members = words(members.clone()).join(",");
        members.contains("on host 4 voter") && !members.contains("on host 1")
    };
    let move_and_list = || (cluster.ask(2, &moved), cluster.done(2, &format!("LONGBOAT MEMBERS {child}"))).1;
    until(&moved, move_and_list, is_on_four);

    cluster.kill_all();
    (2..=4).for_each(|id| cluster.start(id));
    assert_eq!(cluster.slots(4), slots);
    cluster.done(3, "DEL key7");
    keys.remove("key7");
    (2..=4).for_each(|id| cluster.assert_has(id, &keys));
    assert_eq!(consumer.catch_up(&cluster, 2), keys);
}

#[test]
fn a_cluster_joins_splits_streams_and_restarts_in_memory() {
    join_split_stream_and_restart("");
}

#[test]
fn a_cluster_joins_splits_streams_and_restarts_on_disk() {
    join_split_stream_and_restart("--on-disk");
}

/// Kills host 3 once the slot map shows that it runs `command`, unless that is over too soon to see.
fn interrupt(cluster: &mut Cluster, command: &str) {
    let (before, mut client) = (cluster.slots(1), cluster.connect(3));
    let begin = || {
        send(&mut client, &[command.to_owned()]);
        cluster.slots(1)
    };
    until(command, begin, |slots| *slots != before);
    cluster.kill(3);
}

fn finish_interrupted_operations(flags: &'static str) {
    let mut cluster = Cluster::new(3, flags);
    let mut keys = cluster.fill(1, 8_000);
    cluster.done(1, "LONGBOAT SPLIT 12288");
    let await_ranges = |cluster: &Cluster, count| {
        let is_finished =
            |slots: &Vec<String>| slots.len() == count && slots.iter().all(|range| range.ends_with("stable"));
        until("the operation to finish", || cluster.slots(2), is_finished)
    };

    interrupt(&mut cluster, "LONGBOAT SPLIT 4096");
    await_ranges(&cluster, 4);
    cluster.assert_has(2, &keys);
    cluster.start(3);
    cluster.assert_has(3, &keys);

    interrupt(&mut cluster, "LONGBOAT MERGE 8192");
    let advice = format!("{:?}", cluster.ask(1, "LONGBOAT RECREATE 9000"));
    assert!(!advice.contains("delete-group") || advice.contains("does not answer"), "{advice}");
    await_ranges(&cluster, 3);
    cluster.assert_has(1, &keys);
    cluster.start(3);
    until("group 2 to be deleted", || cluster.ask(3, "LONGBOAT INFO 2"), |reply| is_error(reply, "ERR"));

    let start = word(cluster.done(1, "LONGBOAT CURSOR CREATE 1 late"));
    keys.extend(under_load(&cluster, [1, 3], || {
        for at in [4096, 12_288, 4096] {
            assert_eq!(cluster.done(2, &format!("LONGBOAT MERGE {at}")), Reply::Integer(1));
        }
    }));
    let (mut after, mut merged) = (start, Vec::new());
    loop {
        let page = items(cluster.done(2, &format!("LONGBOAT CHANGES 1 late AFTER {after}")));
        let [position, at_end, changes] = page.try_into().unwrap();
        let merges = items(changes).into_iter().map(words).filter(|change| change[1] == "MERGE");
        merged.extend(merges.map(|change| change[3..].join(" ")));
        if at_end == Reply::Integer(1) {
            break;
        }
        after = word(position);
    }
    assert_eq!(merged, ["4096 12287", "12288 16383"]);

    // A restarted member must not bootstrap the deleted group again.
    cluster.kill_all();
    (1..=3).for_each(|id| cluster.start(id));
    assert_eq!(cluster.slots(3), ["0 16383 1 stable"]);
    (1..=3).for_each(|id| cluster.assert_has(id, &keys));
}

#[test]
fn a_split_and_a_merge_outlive_their_host_in_memory() {
    finish_interrupted_operations("");
}

#[test]
fn a_split_and_a_merge_outlive_their_host_on_disk() {
    finish_interrupted_operations("--on-disk");
}

#[test]
fn a_host_that_joins_a_single_one_can_split() {
    let mut cluster = Cluster::start_members(1, "");
    cluster.start(2);
    until("a split", || cluster.ask(2, "LONGBOAT SPLIT 1"), |reply| matches!(reply, Reply::Integer(_)));
    cluster.assert_has(2, &cluster.fill(1, 1));
}

#[test]
fn groups_start_on_some_members_and_a_directory_keeps_its_layout() {
    let mut cluster = Cluster::new(2, "--replicas 1");
    let keys = cluster.fill(1, 1);
    cluster.assert_has(2, &keys);
    let large = "x".repeat(1 << 20);
    cluster.done(1, &format!("SET foo {large}"));
    let values = words(cluster.done(1, &format!("MGET{}", " foo".repeat(20))));
    assert!(values == vec![large; 20], "more than one reply from host 2 can hold");
    cluster.done(1, "DEL foo");
    for (asked, group) in [(2, 1), (1, 2)] {
        let members = words(cluster.done(asked, &format!("LONGBOAT MEMBERS {group}")));
        assert_eq!(members[1..], [format!("replica {group} on host {group} voter leader")]);
    }
    for (command, expected) in [
        ("LONGBOAT CHANGES 1 none", "none"),
        ("LONGBOAT CURSOR CREATE 9 name", "group 9"),
        ("LONGBOAT CURSOR CREATE 1 a/b", "a/b"),
        ("LONGBOAT MOVE 1 1 9", "host 9"),
    ] {
        let reply = cluster.done(1, command);
        assert!(is_error(&reply, "ERR") && format!("{reply:?}").contains(expected), "{command}: {reply:?}");
    }
    cluster.kill(1);
    for (flags, expected) in [
        ("", "was created with --replicas 1"),
        ("--replicas 1 --on-disk", "was created without --on-disk"),
        ("--replicas 3", "must be from 1 to 2"),
    ] {
        let output = cluster.command(1, flags).output().unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && said.contains(expected), "{said}");
    }
    cluster.start(1);
    cluster.assert_has(1, &keys);
}

#[test]
fn a_merge_is_refused_while_the_hosts_of_the_slot_map_are_down() {
    let mut cluster = Cluster::new(1, "");
    cluster.start(2);
    let keys = cluster.fill(1, 1);
    cluster.done(1, "LONGBOAT SPLIT 4096");
    for group in [1, 2, 1_000_001] {
        let moved = format!("LONGBOAT MOVE {group} 1 2");
        until(&moved, || cluster.ask(1, &moved), |reply| matches!(reply, Reply::Integer(_)));
    }
    cluster.assert_has(2, &keys);
    cluster.kill(1);
    // First with a cached map, then without one.
    for _ in 0..2 {
        for command in ["LONGBOAT MERGE 8192", "LONGBOAT SPLIT 12288"] {
            cluster.assert_postponed(2, command, "");
        }
        cluster.kill(2);
        cluster.start(2);
    }
    cluster.start(1);
    assert_eq!(cluster.slots(2), ["0 4095 1 stable", "4096 8191 1000001 stable", "8192 16383 2 stable"]);
    assert_eq!(cluster.done(2, "LONGBOAT MERGE 8192"), Reply::Integer(1_000_001));
    cluster.assert_has(2, &keys);
}
