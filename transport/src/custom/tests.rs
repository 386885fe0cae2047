//! Finalization over a custom transport, against peers of other builds.

use super::*;
use crate::StaticRegistry;

#[derive(Default)]
struct Recorder(Mutex<Vec<Envelope>>);

impl CustomTransport for Recorder {
    fn start(&self, _: TransportInbox) -> io::Result<()> {
        Ok(())
    }

    fn send(&self, _: HostId, _: TrafficClass, frame: Bytes) -> Result<(), SendError> {
        self.0.lock().push(Envelope::open(frame).expect("valid").0);
        Ok(())
    }

    fn knows(&self, _: HostId) -> bool {
        true
    }

    fn close(&self) {}
}

struct Discard;

impl FrameSink for Discard {
    fn frame(&mut self, _: HostId, _: Lane, _: Bytes) {}
    fn disconnected(&mut self, _: HostId) {}
}

fn identity(host: u64, incarnation: u64) -> Identity {
    Identity { deployment_id: 0, host: HostId(host), store: StoreId(host.into()), incarnation }
}

fn start() -> (Adapter, Arc<Recorder>) {
    let sent = Arc::new(Recorder::default());
    let adapter = Adapter::start(sent.clone(), identity(1, 1), Arc::new(StaticRegistry::default()), 1 << 20);
    (adapter.expect("starts"), sent)
}

/// Delivers a frame of host 2, and returns whether it was accepted.
fn deliver(adapter: &Adapter, incarnation: u64, level: u32, finalized: u32) -> bool {
    let envelope = Envelope {
        from: identity(2, incarnation),
        to: HostId(1),
        lane: Lane::Control,
        finalized,
        level,
        cluster: None,
    };
    adapter.receive(envelope, Bytes::from("body"), &mut Discard)
}

#[test]
fn a_level_needs_every_peer_at_that_level_and_then_refuses_older_builds() {
    let (adapter, _) = start();
    let finalize = || adapter.finalize_level(5, Finalizer::Caller, &[HostId(2)], &[].into());
    assert!(!deliver(&adapter, 1, 3, 3), "the peer runs release 0.1.3");
    assert!(matches!(finalize(), Err(UpgradeError::Unreachable(HostId(2)))));
    assert!(deliver(&adapter, 2, 4, 0), "the peer runs release 0.1.4, and has finalized nothing");
    assert!(matches!(finalize(), Err(UpgradeError::OlderBuild(HostId(2)))));
    assert_eq!(adapter.finalized_level(), 4);
    assert!(deliver(&adapter, 3, 5, 4));
    finalize().expect("the peer was upgraded");
    assert!(!deliver(&adapter, 4, 4, 4), "the peer was rolled back");
    assert!(deliver(&adapter, 5, 5, 4));
    assert_eq!(adapter.finalized_level(), 5);
}

#[test]
fn a_host_probes_a_peer_of_unknown_level_and_answers_a_probe() {
    let (adapter, sent) = start();
    let take_lanes = || sent.0.lock().drain(..).map(|envelope| envelope.lane).collect::<Vec<_>>();
    adapter.finalize_level(5, Finalizer::Caller, &[HostId(2)], &[].into()).expect_err("the peer is not connected");
    assert_eq!(take_lanes(), [PROBE_LANE]);
    for (lane, replies) in [(Lane::Control, 1), (Lane::Control, 0), (PROBE_LANE, 1)] {
        let envelope = Envelope { from: identity(2, 1), to: HostId(1), lane, finalized: 4, level: 5, cluster: None };
        adapter.receive(envelope, Bytes::new(), &mut Discard);
        assert_eq!(take_lanes(), vec![Lane::Control; replies]);
    }
}
