//! Requests and handles of a deleted cursor do not affect the cursor that replaces it.
use super::{GROUP, created, expect, kinds, next, put, single};
use longboat::bytes::Bytes;
use longboat::*;
use parking_lot::Mutex;
use std::sync::Arc;
use testkit::*;

const NAME: &str = "stalled-feed";
/// The host without a replica.
const CONSUMER: u64 = 4;

#[derive(Default)]
struct Link {
    /// If set, the consumer's link stalls at the next frame that contains the cursor's name.
    is_armed: bool,
    /// The other end of the stalled link, and the frames that wait on it.
    stalled: Option<(u64, Vec<Bytes>)>,
}

/// A group on three hosts, and a consumer's host.
struct Stalling {
    hosts: Hosts,
    link: Arc<Mutex<Link>>,
}

impl Stalling {
    fn start() -> Self {
        let hosts = Hosts::in_memory(4, |host| host.is_introduced = false);
        let link = Arc::<Mutex<Link>>::default();
        let cluster = Self { hosts, link: Arc::clone(&link) };
        cluster.hosts.network().intercept(move |from, to, frame| {
            let link = &mut *link.lock();
            if from == CONSUMER && link.is_armed && frame.windows(NAME.len()).any(|bytes| bytes == NAME.as_bytes()) {
                (link.is_armed, link.stalled) = (false, Some((to, Vec::new())));
            }
            let stalled = link.stalled.as_mut().filter(|(end, _)| (from, to) == (CONSUMER, *end));
            stalled.map(|(_, frames)| frames.push(frame.clone())).is_some()
        });
        for id in 1..=3 {
            // Only makes the host known: a custom transport uses no addresses.
            add_absent_peer(&cluster.hosts[CONSUMER], id);
            let config = GroupConfig { group: GROUP, replica: ReplicaId(id), ..GroupConfig::default() };
            cluster.hosts[id].start_replica(bootstrap(1..=3), config, List::default).unwrap();
        }
        put(&cluster.group(), 100);
        cluster
    }

    fn group(&self) -> Group<List> {
        self.hosts[1].group(GROUP).unwrap()
    }

    fn cursor(&self) -> Cursor {
        self.hosts[CONSUMER].cursor(GROUP, NAME).unwrap()
    }

    /// Delivers the stalled request, and waits until its entry is applied.
    fn release(&self) {
        let before = until("a read index", || self.group().read_index(TIMEOUT).unwrap().wait().ok());
        // The lock keeps later frames behind the stalled frames.
        let mut link = self.link.lock();
        let (to, frames) = link.stalled.take().expect("a request has stalled");
        frames.into_iter().for_each(|frame| self.hosts.network().deliver(CONSUMER, to, frame));
        drop(link);
        wait_for("the late entry", || self.group().info().applied > before);
    }
}

#[test]
fn a_late_delete_spares_the_new_cursor() {
    let cluster = Stalling::start();
    let cursor = cluster.cursor();
    cursor.create(CursorOptions::default(), TIMEOUT).wait().unwrap();
    cluster.link.lock().is_armed = true;
    cursor.delete(TIMEOUT).wait().unwrap();
    cursor.create(CursorOptions::default(), TIMEOUT).wait().unwrap();
    put(&cluster.group(), 1);
    cluster.release();
    put(&cluster.group(), 2);
    let page = cursor.read(None, 10, TIMEOUT).wait();
    assert_eq!(page.map(kinds), Ok(vec![ChangeKind::Command(1), ChangeKind::Command(2)]));
}

#[test]
fn a_late_create_does_not_bring_back_a_deleted_cursor() {
    let cluster = Stalling::start();
    let cursor = cluster.cursor();
    cluster.link.lock().is_armed = true;
    cursor.create(CursorOptions::default(), TIMEOUT).wait().unwrap();
    cursor.delete(TIMEOUT).wait().unwrap();
    cluster.release();
    assert_eq!(cluster.hosts[1].cursors(GROUP, TIMEOUT).wait(), Ok(Vec::new()));
    cursor.create(CursorOptions::default(), TIMEOUT).wait().unwrap();
}

#[test]
fn a_handle_of_the_old_cursor_reports_the_gap_once() {
    let (host, group, _dir) = single::<List>();
    let [reader, streamer, acker] = [(); 3].map(|()| created(&host, NAME, CursorOptions::default()));
    let old = reader.info(TIMEOUT).wait().unwrap().position;
    put(&group, 1);
    let other = host.cursor(GROUP, NAME).unwrap();
    other.delete(TIMEOUT).wait().unwrap();
    let new = other.create(CursorOptions::default(), TIMEOUT).wait().unwrap().position;
    put(&group, 2);
    let is_gap = |error| matches!(error, Some(StreamError::Gap(gap)) if (gap.after, gap.resume) == (old, Some(new)));

    assert!(is_gap(reader.read::<u64>(None, 10, TIMEOUT).wait().err()));
    let page = reader.read(None, 10, TIMEOUT).wait().unwrap();
    assert!(is_gap(acker.ack(page.next, TIMEOUT).wait().err()));
    assert_eq!(kinds(page), [ChangeKind::Command(2)]);
    let mut stream = streamer.changes(TIMEOUT);
    assert!(is_gap(next(&mut stream).err()));
    expect(&mut stream, 2..3);
    stream.ack().wait().unwrap();
}

#[test]
fn a_stream_reports_one_gap_if_another_handle_recreates_its_cursor() {
    let (host, group, _dir) = single::<List>();
    let mut stream = created(&host, NAME, CursorOptions::default()).changes(TIMEOUT);
    put(&group, 0);
    expect(&mut stream, 0..1);
    host.cursor(GROUP, NAME).unwrap().delete(TIMEOUT).wait().unwrap();
    created(&host, NAME, CursorOptions::default());
    put(&group, 1);
    assert!(matches!(next(&mut stream), Err(StreamError::Gap(Gap { resume: Some(_), .. }))));
    expect(&mut stream, 1..2);
}
