//! Hosts with a registry or a transport of the application's own.

use crossbeam_channel::{Receiver, Sender};
use longboat::bytes::Bytes;
use longboat::*;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use testkit::*;

/// A service catalog that all hosts share.
#[derive(Default)]
struct Catalog {
    addresses: Mutex<BTreeMap<HostId, SocketAddr>>,
    watchers: Mutex<Vec<AddressWatcher>>,
}

impl Catalog {
    fn update(&self, host: HostId, address: Option<SocketAddr>) {
        self.addresses.lock().retain(|known, _| *known != host);
        self.addresses.lock().extend(address.map(|address| (host, address)));
        self.watchers.lock().retain(|watcher| watcher(host));
    }
}

impl Registry for Catalog {
    fn resolve(&self, host: HostId) -> Option<SocketAddr> {
        self.addresses.lock().get(&host).copied()
    }

    fn hosts(&self) -> Vec<HostId> {
        self.addresses.lock().keys().copied().collect()
    }

    fn watch(&self, watcher: AddressWatcher) {
        self.watchers.lock().push(watcher);
    }
}

type Queues = BTreeMap<(HostId, TrafficClass), Sender<Bytes>>;

/// Length-prefixed frames over Unix sockets, with a connection and a thread per peer and class.
struct UnixTransport {
    host: HostId,
    dir: PathBuf,
    /// `None` once closed.
    queues: Mutex<Option<Queues>>,
}

impl UnixTransport {
    fn new(dir: &Path, host: u64) -> Arc<Self> {
        Arc::new(Self { host: HostId(host), dir: dir.to_owned(), queues: Mutex::new(Some(Queues::new())) })
    }

    fn path(&self, host: HostId) -> PathBuf {
        self.dir.join(host.to_string())
    }
}

fn read_word(stream: &mut UnixStream) -> io::Result<u64> {
    let mut word = [0; 8];
    stream.read_exact(&mut word).map(|()| u64::from_le_bytes(word))
}

fn read_frames(mut stream: UnixStream, from: HostId, inbox: &TransportInbox) -> io::Result<()> {
    loop {
        let mut frame = vec![0; read_word(&mut stream)? as usize];
        stream.read_exact(&mut frame)?;
        match inbox.deliver(from, frame.into()) {
            Ok(()) | Err(DeliverError::Full) => {}
            Err(error) => return Err(io::Error::other(error)),
        }
    }
}

fn write_frames(from: HostId, path: &Path, queue: &Receiver<Bytes>) -> io::Result<()> {
    let mut stream = UnixStream::connect(path)?;
    stream.write_all(&from.0.to_le_bytes())?;
    queue.iter().try_for_each(|frame| stream.write_all(&[&(frame.len() as u64).to_le_bytes()[..], &frame].concat()))
}

impl CustomTransport for UnixTransport {
    fn start(&self, inbox: TransportInbox) -> io::Result<()> {
        let listener = UnixListener::bind(self.path(self.host))?;
        std::thread::spawn(move || -> io::Result<()> {
            loop {
                let mut stream = listener.accept()?.0;
                // `close` ends this loop with an empty connection.
                let (from, inbox) = (HostId(read_word(&mut stream)?), inbox.clone());
                std::thread::spawn(move || read_frames(stream, from, &inbox).inspect_err(|_| inbox.disconnected(from)));
            }
        });
        Ok(())
    }

    fn send(&self, to: HostId, class: TrafficClass, frame: Bytes) -> Result<(), SendError> {
        let mut queues = self.queues.lock();
        let queues = queues.as_mut().ok_or(SendError::Unreachable)?;
        let queue = queues.entry((to, class)).or_insert_with(|| {
            let ((sender, receiver), from, path) = (crossbeam_channel::bounded(256), self.host, self.path(to));
            std::thread::spawn(move || write_frames(from, &path, &receiver));
            sender
        });
        queue.try_send(frame).map_err(|error| {
            if error.is_full() {
                return SendError::Full;
            }
            queues.remove(&(to, class));
            SendError::Unreachable
        })
    }

    fn knows(&self, host: HostId) -> bool {
        (1..=3).contains(&host.0)
    }

    fn close(&self) {
        self.queues.lock().take().expect("closed once");
        UnixStream::connect(self.path(self.host)).unwrap();
        std::fs::remove_file(self.path(self.host)).unwrap();
    }
}

/// Keeps what a host sends, for the test to deliver.
#[derive(Default)]
struct Manual {
    inbox: Mutex<Option<TransportInbox>>,
    sent: Mutex<Vec<Bytes>>,
}

impl CustomTransport for Manual {
    fn start(&self, inbox: TransportInbox) -> io::Result<()> {
        *self.inbox.lock() = Some(inbox);
        Ok(())
    }

    fn send(&self, to: HostId, _: TrafficClass, frame: Bytes) -> Result<(), SendError> {
        self.sent.lock().extend((to == HostId(1)).then_some(frame));
        Ok(())
    }

    fn knows(&self, host: HostId) -> bool {
        host.0 <= 3
    }

    fn close(&self) {}
}

fn start(host: &NodeHost, start: ReplicaStart, replica: u64) -> Group<List> {
    let config = GroupConfig { compaction_overhead: 1, ..group_config(1, replica) };
    host.start_replica(start, config, List::default).unwrap()
}

#[test]
fn hosts_follow_a_registry_of_the_application() {
    let (catalog, dirs) = (Arc::new(Catalog::default()), [(); 3].map(|()| temp_dir()));
    let open = |id: u64| {
        let host = NodeHost::builder(host_config(&dirs[id as usize - 1], id))
            .registry(catalog.clone())
            .waive_catalog()
            .open()
            .unwrap();
        catalog.update(HostId(id), Some(host.local_address()));
        (start(&host, bootstrap(1..=3), id), host)
    };
    let [(first, one), _two, (_, three)] = [1, 2, 3].map(open);
    write(&first, 10);
    catalog.update(HostId(3), None);
    wait_for("refusal of the removed host", || three.hosts().iter().filter(|h| h.connected).count() == 1);
    assert_eq!(one.hosts().len(), 2);
    three.close(TIMEOUT).unwrap();
    write(&first, 11);
    let (third, three) = open(3);
    assert!(read(&third).contains(&11));
    let listed = |host: &NodeHost| (host.hosts()[2].address.clone(), host.hosts()[2].source);
    assert_eq!(listed(&one), (Some(three.local_address().into()), Some(AddressSource::Registry)));
    one.set_peer_address(HostId(3), one.local_address());
    assert_eq!(listed(&one), (Some(one.local_address().into()), Some(AddressSource::Static)));
}

#[test]
fn a_transport_of_the_application_carries_entries_and_snapshots_and_keeps_fencing() {
    let (sockets, dirs) = (temp_dir(), [(); 4].map(|()| temp_dir()));
    let open = |id: u64, dir: usize| {
        NodeHost::builder(host_config(&dirs[dir], id))
            .transport(UnixTransport::new(sockets.path(), id))
            .waive_catalog()
            .open()
            .unwrap()
    };
    let hosts = [1, 2, 3].map(|id| open(id, id as usize - 1));
    let groups = [1, 2, 3].map(|id| start(&hosts[id as usize - 1], bootstrap(1..=3), id));
    groups.iter().for_each(|group| write(group, 1));
    wait_for("finalization", || hosts.iter().all(|host| host.finalized_level() == FEATURE_LEVEL));
    wait_for("list of hosts", || hosts[0].hosts().iter().filter(|host| host.connected).count() == 3);
    assert!(groups[0].add_voter(ReplicaId(9), HostId(9), TIMEOUT).and_then(Pending::wait).is_err());

    // Host 3 loses its directory, and the log is compacted.
    hosts[2].close(TIMEOUT).unwrap();
    (2..20).for_each(|value| write(&groups[0], value));
    for group in &groups[..2] {
        read(group);
        group.request_snapshot(SnapshotOptions::default(), TIMEOUT).unwrap().wait().unwrap();
    }
    let wiped = open(3, 3);
    for host in &hosts[..2] {
        wait_for("new store", || host.peer_store(HostId(3)) == Some(wiped.info().store));
    }
    let joined = start(&wiped, ReplicaStart::Join, 4);
    groups[0].replace_replica(ReplicaId(3), ReplicaId(4), HostId(3), TIMEOUT).unwrap().wait().unwrap();
    assert_eq!(read(&joined), read(&groups[0]));
    assert!(joined.info().snapshots_installed > 0);
}

#[test]
fn corrupt_misrouted_and_superseded_frames_are_dropped() {
    // The first frame that a new store of this host sends to host 1.
    let first_frame = |id, deployment_id| {
        let (dir, transport) = (temp_dir(), Arc::new(Manual::default()));
        let config = NodeHostConfig { deployment_id, ..host_config(&dir, id) };
        let host = NodeHost::builder(config).transport(transport.clone()).waive_catalog().open().unwrap();
        let members = ReplicaStart::bootstrap([(ReplicaId(1), HostId(1)), (ReplicaId(id), HostId(id))]);
        start(&host, members, id);
        (until("frame", || transport.sent.lock().first().cloned()), host.info().store)
    };
    let [(old, _), (new, store), (other, _), (unknown, _), (foreign, _)] =
        [(2, 0), (2, 0), (3, 0), (4, 0), (2, 7)].map(|(id, deployment_id)| first_frame(id, deployment_id));
    let (dir, transport) = (temp_dir(), Arc::new(Manual::default()));
    let host = NodeHost::builder(host_config(&dir, 1)).transport(transport.clone()).open().unwrap();
    let inbox = transport.inbox.lock().clone().unwrap();
    assert_eq!(inbox.deliver(HostId(2), old.slice(..old.len() - 1)), Err(DeliverError::Corrupt));
    assert!(matches!(inbox.deliver(HostId(3), old.clone()), Err(DeliverError::Misrouted { from: HostId(2), .. })));
    assert!(matches!(inbox.deliver(HostId(2), foreign), Err(DeliverError::Misrouted { deployment_id: 7, .. })));
    for (from, frame) in [(2, &old), (2, &new), (2, &old), (4, &unknown), (3, &other)] {
        inbox.deliver(HostId(from), frame.clone()).unwrap();
    }
    until("last frame", || host.peer_store(HostId(3)));
    assert_eq!((host.peer_store(HostId(2)), host.peer_store(HostId(4))), (Some(store), None));
    host.close(TIMEOUT).unwrap();
    assert_eq!(inbox.deliver(HostId(2), new), Err(DeliverError::Closed));
}

#[test]
fn a_custom_transport_refuses_settings_that_it_would_ignore_and_reports_its_failure() {
    let dir = temp_dir();
    let builder = || NodeHost::builder(host_config(&dir, 1)).transport(Arc::new(Manual::default()));
    let tls = TlsOptions::in_dir(&dir, HostId(1));
    assert!(matches!(builder().tls(tls.clone()).open(), Err(OpenError::Config(error)) if error.field == "tls"));
    let missing = UnixTransport::new(&dir.path().join("missing"), 1);
    assert!(matches!(builder().transport(missing).open(), Err(OpenError::Transport(_))));
    assert!(matches!(builder().open().unwrap().set_tls(Some(tls)), Err(TlsError::CustomTransport)));
}
