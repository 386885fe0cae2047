//! Snapshot transfers over links of finite speed, and onto disks of finite size.

use crate::list::List;
use crate::single_host::{MILLI, SingleHost, spec};
use crate::three_hosts::{Frame, One, ThreeHosts};
use crate::transfers::{decoded, hold_chunks, led};
use longboat_engine::{ReplicaConfig, Start};
use longboat_io::Clock;
use longboat_io::sim::{SimDisk, SimDiskConfig};
use longboat_raft::{GroupId, HostId};
use longboat_transport::Lane;
use longboat_transport::wire::{Chunk, ChunkOutcome, SnapshotFrame};
use std::collections::VecDeque;
use std::path::Path;

const MIB: u64 = 1 << 20;

#[derive(Debug, Default)]
struct Traffic {
    sent: u64,
    size: u64,
    acked: u64,
    in_flight_max: u64,
}

/// Sends a state of `values` times 4 KiB over a link with a round trip of 150 simulated milliseconds.
fn transfer(values: u64, bytes_per_s: u64, is_released_receiver: bool) -> Traffic {
    let mut three = ThreeHosts::new(1, |_| {});
    three.put(0..values);
    three.save(1).unwrap();
    let taken = three.wires.hold(|frame| frame.lane == Lane::Snapshot);
    three.join(2);
    let (mut chunks, mut statuses) = (VecDeque::<(u64, Frame)>::new(), VecDeque::<(u64, Frame)>::new());
    let (mut traffic, mut busy_until) = (Traffic::default(), 0);
    three.until("a recovery", |three| {
        let now = three.clock.now().0;
        for frame in taken.lock().drain(..) {
            let Some(chunk) = decoded(&frame) else {
                statuses.push_back((now + 75 * MILLI, frame));
                continue;
            };
            traffic.sent += chunk.data.len() as u64;
            traffic.size = traffic.size.max(chunk.offset + chunk.data.len() as u64);
            traffic.in_flight_max = traffic.in_flight_max.max(traffic.size - traffic.acked);
            busy_until = now.max(busy_until) + frame.bytes.len() as u64 * 1000 * MILLI / bytes_per_s;
            chunks.push_back((busy_until + 75 * MILLI, frame));
        }
        while chunks.front().is_some_and(|(at, _)| *at <= now) {
            three.wires.inject(chunks.pop_front().unwrap().1);
        }
        while statuses.front().is_some_and(|(at, _)| *at <= now) {
            let frame = statuses.pop_front().unwrap().1;
            let mut bytes = frame.bytes.to_vec();
            traffic.acked = traffic.acked.max(u64::from_le_bytes(bytes[56..].try_into().unwrap()));
            if is_released_receiver {
                bytes[3..8].fill(0);
            }
            three.wires.inject(Frame { bytes: bytes.into(), ..frame });
        }
        three.one(2).storage.lock().recovered == 1
    });
    three.until_values(2, 0..values);
    assert_eq!(traffic.sent, traffic.size, "chunks were repeated");
    traffic
}

#[test]
fn the_window_grows_to_fill_a_long_link() {
    let traffic = transfer(4000, 47 * MIB, false);
    assert!(traffic.in_flight_max >= 47 * MIB * 150 / 1000, "{traffic:?}");
}

#[test]
fn a_receiver_that_advertises_no_window_is_sent_less_than_it_can_queue() {
    let traffic = transfer(2000, 47 * MIB, true);
    assert!((MIB..2 * MIB).contains(&traffic.in_flight_max), "{traffic:?}");
}

#[test]
fn a_slow_link_carries_no_chunk_twice() {
    for (values, bytes_per_s) in [(200, 128 << 10), (40, 16 << 10)] {
        let traffic = transfer(values, bytes_per_s, false);
        assert!(traffic.in_flight_max <= MIB / 4, "{traffic:?}");
    }
}

#[test]
fn a_lost_final_response_is_requested_again() {
    let (mut three, _) = led(1);
    let responses = three.wires.hold(|frame| {
matches!(SnapshotFrame::decode(frame.bytes.clone()), Ok(SnapshotFrame::Status(s)) if s.outcome == ChunkOutcome::Done) });
    three.join(2);
    three.until("a second final response", |_| responses.lock().len() == 2);
}

/// Host 2 is cut off and needs a snapshot of over 2 MiB. It has 1 MiB of space beyond its reserve.
fn short_of_space() -> ThreeHosts {
    let mut three = ThreeHosts::down(2, |_| {});
    three.engine = |config| (config.disk_reserve_bytes, config.snapshot_receives_max) = (MIB, 8);
    three.disks = (0..2).map(|seed| SimDisk::new(seed, SimDiskConfig::default())).collect();
    three.disks.iter().for_each(|disk| disk.process().create_dir_all(Path::new("/data")).unwrap());
    three.begin();
    three.put(0..600);
    three.save(1).unwrap();
    three.wires.filter(|_| None);
    three.join(2);
    three.pass(200);
    three.disks[1].fill_to(2 * MIB);
    three
}

#[test]
fn snapshots_of_known_size_are_admitted_only_if_they_fit_together() {
    let mut three = short_of_space();
    let held = hold_chunks(&three, 0);
    three.until("a chunk", |_| !held.lock().is_empty());
    let first = decoded(&held.lock()[0]).unwrap();
    let One { host, jobs, .. } = three.one(2);
    for (id, total, is_admitted) in [(101, MIB, false), (102, MIB / 2, true), (103, MIB / 2, false), (104, 1000, true)]
    {
        let group = GroupId(id);
        let config = ReplicaConfig { group, ..SingleHost::config(2) };
        host.starter.start(vec![spec(config, Start::Join, List::default())]).unwrap();
        let chunk = Chunk { group, total, stream_id: id, data: Default::default(), ..first.clone() };
        host.snapshots.frame(HostId(1), chunk.encode().concat().into());
        jobs.step_all();
        assert_eq!(host.shared.transfers.list().iter().any(|info| info.group == group), is_admitted, "group {id}");
    }
}

#[test]
fn a_stream_larger_than_the_free_space_spares_the_reserve_and_backs_off() {
    let mut three = short_of_space();
    three.wires.open();
    for _ in 0..5000 {
        three.pass(1);
        let free = three.one(2).host.snapshots.store().free_bytes().unwrap();
        assert!(free >= MIB, "{free} bytes are free, so other groups' proposals are refused");
    }
    assert_eq!(three.one(1).storage.lock().views, 3, "attempts after 0, 1 and 3 seconds");
    three.disks[1].lift_limits();
    three.until_values(2, 0..600);
}
