//! Requests and handles of a deleted cursor do not affect the one that replaces it.

use super::machines::Plain;
use super::{GROUP, created, expect, kinds, next, put, single};
use crate::cluster::{PATIENCE, config, members, until};
use crate::machine::List;
use crate::older_store::older_store;
use longboat::bytes::Bytes;
use longboat::*;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;

const NAME: &str = "stalled-feed";
/// The host without a replica.
const CONSUMER: HostId = HostId(4);

#[derive(Default)]
struct Links {
    inboxes: BTreeMap<HostId, TransportInbox>,
    /// The consumer's next frame that names the cursor stalls its link.
    is_armed: bool,
    /// The other end of the stalled link, and the frames that wait on it.
    stalled: Option<(HostId, Vec<Bytes>)>,
}

struct Port(HostId, Arc<Mutex<Links>>);

impl CustomTransport for Port {
    fn start(&self, inbox: TransportInbox) -> std::io::Result<()> {
        self.1.lock().inboxes.insert(self.0, inbox);
        Ok(())
    }

    fn send(&self, to: HostId, _: TrafficClass, frame: Bytes) -> Result<(), SendError> {
        let links = &mut *self.1.lock();
        if self.0 == CONSUMER && links.is_armed && frame.windows(NAME.len()).any(|bytes| bytes == NAME.as_bytes()) {
            (links.is_armed, links.stalled) = (false, Some((to, Vec::new())));
        }
        match &mut links.stalled {
            Some((end, frames)) if (self.0, to) == (CONSUMER, *end) => frames.push(frame),
            _ => drop(links.inboxes.get(&to).ok_or(SendError::Unreachable)?.deliver(self.0, frame)),
        }
        Ok(())
    }

    fn knows(&self, host: HostId) -> bool {
        (1..=CONSUMER.0).contains(&host.0)
    }

    fn close(&self) {
        self.1.lock().inboxes.remove(&self.0);
    }
}

/// A group on three hosts, and a consumer's host.
struct Stalling {
    hosts: Vec<NodeHost>,
    links: Arc<Mutex<Links>>,
    _dirs: [TempDir; 4],
}

impl Stalling {
    fn start() -> Self {
        Self::start_on(|_| {})
    }

    fn start_on(prepare_store: fn(&NodeHostConfig)) -> Self {
        let (links, dirs) = (Arc::<Mutex<Links>>::default(), [(); 4].map(|()| TempDir::new().unwrap()));
        let open = |(dir, id)| {
            prepare_store(&config(dir, id));
            let port = Arc::new(Port(HostId(id), Arc::clone(&links)));
            NodeHost::builder(config(dir, id)).transport(port).open().unwrap()
        };
        let hosts: Vec<NodeHost> = dirs.iter().zip(1..).map(open).collect();
        // Only makes the hosts known: a custom transport uses no addresses.
        members().into_values().for_each(|peer| hosts[3].set_peer_address(peer, hosts[3].local_address()));
        for (host, replica) in hosts.iter().zip(members().into_keys()) {
            let config = GroupConfig { group: GROUP, replica, ..GroupConfig::default() };
            host.start_replica(ReplicaStart::bootstrap(members()), config, List::default).unwrap();
        }
        let cluster = Self { hosts, links, _dirs: dirs };
        put(&cluster.group(), 100);
        cluster
    }

    fn group(&self) -> Group<List> {
        self.hosts[0].group(GROUP).unwrap()
    }

    fn cursor(&self) -> Cursor {
        self.hosts[3].cursor(GROUP, NAME).unwrap()
    }

    /// Delivers the stalled request, and waits until its entry is applied.
    fn release(&self) {
        let before = until("a read index", || self.group().read_index(PATIENCE).unwrap().wait().ok());
        let mut links = self.links.lock();
        let (to, frames) = links.stalled.take().expect("a request has stalled");
        frames.into_iter().for_each(|frame| links.inboxes[&to].deliver(CONSUMER, frame).unwrap());
        drop(links);
        until("the late entry", || (self.group().info().applied > before).then_some(()));
    }
}

#[test]
fn a_late_delete_spares_the_new_cursor() {
    let cluster = Stalling::start();
    let cursor = cluster.cursor();
    cursor.create(CursorOptions::default(), PATIENCE).wait().unwrap();
    cluster.links.lock().is_armed = true;
    cursor.delete(PATIENCE).wait().unwrap();
    cursor.create(CursorOptions::default(), PATIENCE).wait().unwrap();
    put(&cluster.group(), 1);
    cluster.release();
    put(&cluster.group(), 2);
    let page = cursor.read(None, 10, PATIENCE).wait();
    assert_eq!(page.map(kinds), Ok(vec![ChangeKind::Command(1), ChangeKind::Command(2)]));
}

#[test]
fn without_generations_a_delete_that_may_still_arrive_reports_no_success() {
    let cluster = Stalling::start_on(|config| older_store(config, 1));
    let cursor = cluster.cursor();
    cursor.create(CursorOptions::default(), PATIENCE).wait().unwrap();
    cluster.links.lock().is_armed = true;
    until("a stalled request", || {
        let deleted = cursor.delete(Duration::from_secs(3)).wait();
        assert!(matches!(deleted, Err(StreamError::Timeout { .. })), "{deleted:?}");
        cluster.links.lock().stalled.is_some().then_some(())
    });
    cluster.release();
    assert_eq!(cluster.hosts[0].cursors(GROUP, PATIENCE).wait(), Ok(Vec::new()));
}

#[test]
fn a_late_create_does_not_bring_back_a_deleted_cursor() {
    let cluster = Stalling::start();
    let cursor = cluster.cursor();
    cluster.links.lock().is_armed = true;
    cursor.create(CursorOptions::default(), PATIENCE).wait().unwrap();
    cursor.delete(PATIENCE).wait().unwrap();
    cluster.release();
    assert_eq!(cluster.hosts[0].cursors(GROUP, PATIENCE).wait(), Ok(Vec::new()));
    cursor.create(CursorOptions::default(), PATIENCE).wait().unwrap();
}

#[test]
fn a_handle_of_the_old_cursor_reports_the_gap_once() {
    let (host, group, _dir) = single::<Plain>();
    let [reader, streamer, acker] = [(); 3].map(|()| created(&host, NAME, CursorOptions::default()));
    let old = reader.info(PATIENCE).wait().unwrap().position;
    put(&group, 1);
    let other = host.cursor(GROUP, NAME).unwrap();
    other.delete(PATIENCE).wait().unwrap();
    let new = other.create(CursorOptions::default(), PATIENCE).wait().unwrap().position;
    put(&group, 2);
    let is_gap = |error| matches!(error, Some(StreamError::Gap(gap)) if (gap.after, gap.resume) == (old, Some(new)));

    assert!(is_gap(reader.read::<u64>(None, 10, PATIENCE).wait().err()));
    let page = reader.read(None, 10, PATIENCE).wait().unwrap();
    assert!(is_gap(acker.ack(page.next, PATIENCE).wait().err()));
    assert_eq!(kinds(page), [ChangeKind::Command(2)]);
    let mut stream = streamer.changes(PATIENCE);
    assert!(is_gap(next(&mut stream).err()));
    expect(&mut stream, 2..3);
    stream.ack().wait().unwrap();
}

#[test]
fn a_stream_reports_one_gap_if_another_handle_recreates_its_cursor() {
    let (host, group, _dir) = single::<Plain>();
    let mut stream = created(&host, NAME, CursorOptions::default()).changes(PATIENCE);
    put(&group, 0);
    expect(&mut stream, 0..1);
    host.cursor(GROUP, NAME).unwrap().delete(PATIENCE).wait().unwrap();
    created(&host, NAME, CursorOptions::default());
    put(&group, 1);
    assert!(matches!(next(&mut stream), Err(StreamError::Gap(Gap { resume: Some(_), .. }))));
    expect(&mut stream, 1..2);
}
