//! Frames over TLS when sockets and queues fill, and when the settings change.

use crate::support::{DEPLOYMENT, Host, deliver, pair, until};
use longboat_raft::HostId;
use longboat_transport::tcp::tls::{Credentials, Pem, TlsMode, certificate_name};
use longboat_transport::{Lane, Sent, Transport};

/// A function that gives a host a certificate, which is valid for hosts 1 and 2 and is its own CA.
fn securing() -> impl Fn(&Host, TlsMode) {
    let made = rcgen::generate_simple_self_signed([1, 2].map(|id| certificate_name(HostId(id), DEPLOYMENT))).unwrap();
    let (certificate, key) = (made.cert.pem(), made.signing_key.serialize_pem());
    move |host, mode| {
        let pem = Pem { ca: certificate.as_bytes(), certificate: certificate.as_bytes(), key: key.as_bytes() };
        host.transport.set_tls(Some(Credentials::new(host.id, DEPLOYMENT, mode, pem).unwrap()));
    }
}

#[test]
fn every_queued_frame_arrives_in_order_on_every_lane_after_the_socket_was_full() {
    let ((_registry, mut one, mut two), secure) = (pair(), securing());
    [&one, &two].into_iter().for_each(|host| secure(host, TlsMode::Require));
    for (lane, len) in [(Lane::Control, 1_000), (Lane::Bulk, 3 << 20), (Lane::Snapshot, 70_000)] {
        deliver(&mut one, &mut two, lane, b"first");
        two.seen.frames.clear();
        let frame = |n: usize| vec![n as u8; len + n % 7];
        let queued = (0..).take_while(|n| one.send(2, lane, &frame(*n)) == Sent::Queued).count();
        until("all frames", &mut [&mut one, &mut two], |hosts| hosts[1].seen.frames.len() == queued);
        assert!(two.seen.frames.iter().enumerate().all(|(n, (.., seen))| *seen == frame(n)), "{lane:?}");
        deliver(&mut one, &mut two, lane, b"after a dropped frame");
    }
    assert_eq!((one.closed_bad(), two.closed_bad(), one.transport.stats().dropped_full), (0, 0, 3));
    assert_eq!(one.seen.disconnected, []);
}

#[test]
fn unchanged_settings_keep_connections_and_forbidden_ones_deliver_no_further_frame() {
    let ((_registry, mut one, mut two), secure) = (pair(), securing());
    [&one, &two].into_iter().for_each(|host| secure(host, TlsMode::Dial));
    deliver(&mut one, &mut two, Lane::Control, b"first");
    [&one, &two].into_iter().for_each(|host| secure(host, TlsMode::Require));
    deliver(&mut one, &mut two, Lane::Control, b"second");
    assert_eq!((one.seen.disconnected.len(), two.transport.tls_status().unwrap().reconnecting), (0, false));

    assert_eq!(one.send(2, Lane::Control, b"too late"), Sent::Queued);
    securing()(&two, TlsMode::Require);
    until("the close", &mut [&mut one, &mut two], |hosts| !hosts[0].seen.disconnected.is_empty());
    assert_eq!(two.seen.frames.len(), 2);
}
