//! Frames over TLS when sockets and queues fill, and when the settings change.

use crate::support::{DEPLOYMENT, Host, deliver, pair, until};
use longboat_raft::HostId;
use longboat_transport::tcp::tls::{Credentials, Pem, TlsMode, certificate_name};
use longboat_transport::{Lane, Sent, Transport};

/// A certificate that is valid for hosts 1 and 2 and is its own CA, and its key.
fn certificate() -> (String, String) {
    let made = rcgen::generate_simple_self_signed([1, 2].map(|id| certificate_name(HostId(id), DEPLOYMENT))).unwrap();
    (made.cert.pem(), made.signing_key.serialize_pem())
}

/// Creates one certificate, and returns a function that installs it on a host.
fn securing() -> impl Fn(&Host, TlsMode) {
    let (certificate, key) = certificate();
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

#[test]
fn a_new_protocol_or_certificate_loses_no_frame_unless_that_is_reported() {
    let made = [0, 1].map(|_| certificate());
    let ca = made[0].0.clone() + &made[1].0;
    let secure = |host: &Host, mode, (certificate, key): &(String, String)| {
        let pem = Pem { ca: ca.as_bytes(), certificate: certificate.as_bytes(), key: key.as_bytes() };
        host.transport.set_tls(Some(Credentials::new(host.id, DEPLOYMENT, mode, pem).unwrap()));
    };
    // A renewal gives up if the machine stalls, so a run that reports a loss is repeated.
    let is_lossless = || {
        let (_registry, mut one, mut two) = pair();
        [&one, &two].into_iter().for_each(|host| secure(host, TlsMode::Accept, &made[0]));
        deliver(&mut one, &mut two, Lane::Bulk, &0u32.to_le_bytes());
        let mut sent = 1u32;
        for (changed, mode, files) in [(0, TlsMode::Dial, 0), (1, TlsMode::Accept, 1), (0, TlsMode::Dial, 1)] {
            let connected = one.transport.stats().connected;
            secure([&one, &two][changed], mode, &made[files]);
            until("the renewal", &mut [&mut one, &mut two], |hosts| {
                hosts[0].send(2, Lane::Bulk, &sent.to_le_bytes());
                sent += 1;
                std::thread::sleep(std::time::Duration::from_millis(1));
                hosts.iter().all(|host| !host.transport.tls_status().unwrap().reconnecting)
            });
            assert!(one.transport.stats().connected > connected);
        }
        deliver(&mut one, &mut two, Lane::Bulk, &sent.to_le_bytes());
        let is_complete = two.seen.frames.iter().map(|(.., frame)| frame.to_vec()).eq((0..=sent).map(u32::to_le_bytes));
        assert!(is_complete || !one.seen.disconnected.is_empty(), "frames were lost silently");
        is_complete && one.seen.disconnected.is_empty()
    };
    assert!((0..20).any(|_| is_lossless()));
}

#[test]
fn frames_held_for_a_renewal_are_bounded_and_their_loss_is_reported() {
    let (_registry, mut one, mut two) = pair();
    deliver(&mut one, &mut two, Lane::Control, b"first");
    // The peer is not polled, so it sends no receipt for this frame.
    assert_eq!(one.send(2, Lane::Control, b"unread"), Sent::Queued);
    securing()(&one, TlsMode::Dial);
    one.poll();
    let sent = [0; 3].map(|_| one.send(2, Lane::Control, &vec![0; 3 << 20]));
    assert_eq!(sent, [Sent::Queued, Sent::Full, Sent::Full]);
    until("the loss", &mut [&mut one], |hosts| !hosts[0].seen.disconnected.is_empty());
}
