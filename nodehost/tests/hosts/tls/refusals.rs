//! Peers that must be refused. A host does not load a bad certificate, so here a plaintext host sits behind tunnels
//! that present a bad certificate.

use super::pki::{Authority, Identity, expiring, named, of};
use super::{Single, start_tls, unique_id};
use longboat::*;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConfig, ServerConnection, StreamOwned};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use testkit::*;

#[allow(deprecated, reason = "ring has no post-quantum key exchange")]
fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

fn decode(identity: &Identity) -> (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>) {
    let chain = CertificateDer::pem_slice_iter(identity.chain.as_bytes()).map(Result::unwrap).collect();
    (chain, PrivateKeyDer::from_pem_slice(identity.key.as_bytes()).unwrap())
}

/// Copies in both directions until one side closes. Reads must time out.
fn forward(mut one: impl Read + Write, mut other: impl Read + Write) -> io::Result<()> {
    fn copy(from: &mut impl Read, to: &mut impl Write) -> io::Result<()> {
        let mut bytes = [0; 4096];
        match from.read(&mut bytes) {
            Ok(0) => Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(read) => to.write_all(&bytes[..read]).and_then(|()| to.flush()),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(()),
            Err(error) => Err(error),
        }
    }
    loop {
        copy(&mut one, &mut other)?;
        copy(&mut other, &mut one)?;
    }
}

fn impatient(socket: TcpStream) -> io::Result<TcpStream> {
    socket.set_read_timeout(Some(Duration::from_millis(5))).map(|()| socket)
}

/// Returns the address of a tunnel that accepts plaintext, and forwards it to `host` over TLS with the certificate of
/// `identity`.
fn encrypting(host: &NodeHost, ca: &Authority, identity: Option<&Identity>) -> SocketAddr {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(ca.pem.as_bytes()).unwrap()).unwrap();
    let builder = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots);
    let config = Arc::new(match identity.map(decode) {
        Some((chain, key)) => builder.with_client_auth_cert(chain, key).unwrap(),
        None => builder.with_no_client_auth(),
    });
    let name = certificate_name(host.info().host, 0);
    tunnel(host.local_address(), move |near, mut far| {
        let mut tls = ClientConnection::new(config.clone(), name.clone().try_into().unwrap()).unwrap();
        tls.complete_io(&mut far)?;
        forward(impatient(near)?, StreamOwned::new(tls, impatient(far)?))
    })
}

/// Returns the address of a tunnel that accepts TLS with the certificate of `identity`, and forwards plaintext to
/// `host`.
fn decrypting(host: &NodeHost, identity: &Identity) -> SocketAddr {
    let (chain, key) = decode(identity);
    let builder = ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions().unwrap();
    let config = Arc::new(builder.with_no_client_auth().with_single_cert(chain, key).unwrap());
    tunnel(host.local_address(), move |mut near, far| {
        let mut tls = ServerConnection::new(config.clone()).unwrap();
        tls.complete_io(&mut near)?;
        forward(StreamOwned::new(tls, impatient(near)?), impatient(far)?)
    })
}

fn join_as(host: &Single, peer: &Single, ca: &Authority, identity: &Identity) {
    host.host.set_peer_address(peer.id, decrypting(&peer.host, identity));
    peer.host.set_peer_address(host.id, encrypting(&host.host, ca, Some(identity)));
}

fn assert_untouched(host: &Single, peer: &Single) {
    let stats = host.host.info().transport;
    assert_eq!((host.host.peer_store(peer.id), stats.connected, stats.frames_received), (None, 0, 0));
    assert!(stats.closed_bad > 0);
}

#[test]
fn a_wrong_certificate_is_refused_in_both_directions_with_its_reason() {
    let (ca, yesterday) = (Authority::new(), SystemTime::now() - Duration::from_secs(86_400));
    let changed = |host, change: fn(&mut rcgen::CertificateParams)| {
        let mut params = of(host);
        change(&mut params);
        ca.issue(&params)
    };
    let many_names = (1..100).map(|host| certificate_name(HostId(host), 0)).collect::<Vec<_>>();
    let cases: [(&dyn Fn(HostId) -> Identity, &str); 10] = [
        (&|host| Authority::new().issue_to(host), "not signed by a trusted"),
        (&|host| ca.issue(&expiring(of(host), yesterday)), "has expired"),
        (&|host| ca.intermediate(yesterday).issue_to(host), "has expired"),
        (&|host| changed(host, |p| p.not_before = rcgen::date_time_ymd(4000, 1, 1)), "not valid yet"),
        (
            &|host| changed(host, |p| p.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::CodeSigning]),
            "key usage",
        ),
        (&|_| ca.issue(&super::roles::holder(CertificateRole::Client)), "web.client.deployment-0"),
        (&|_| ca.issue_to(HostId(7)), "host-7.deployment-0"),
        (&|host| ca.issue(&named(&certificate_name(host, 9))), "deployment-9"),
        (&|_| ca.issue(&named("*.deployment-0.longboat.internal")), "lacks the DNS name"),
        (&|_| ca.issue(&rcgen::CertificateParams::new(many_names.clone()).unwrap()), "lacks the DNS name"),
    ];
    for (identity, reason) in cases {
        let (host, peer) = (Single::plaintext().secure(&[&ca], TlsMode::Require), Single::plaintext());
        join_as(&host, &peer, &ca, &identity(peer.id));
        host.expect_warning(&["connection closed", reason]);
        host.expect_warning(&["handshake failed", reason]);
        assert_untouched(&host, &peer);
        join_as(&host, &peer, &ca, &ca.issue_to(peer.id));
        until("the right certificate", || host.host.peer_store(peer.id));
    }
}

#[test]
fn a_peer_without_a_certificate_or_without_tls_is_refused() {
    let ca = Authority::new();
    let (host, peer) = (Single::plaintext().secure(&[&ca], TlsMode::Require), Single::plaintext());
    host.introduce(&peer);
    host.expect_warning(&["connection closed", "TLS is required"]);
    peer.expect_warning(&["rejected by peer", "TLS is required"]);
    peer.host.set_peer_address(host.id, encrypting(&host.host, &ca, None));
    host.expect_warning(&["connection closed", "presented no certificate"]);
    assert_untouched(&host, &peer);
}

#[test]
fn a_host_that_dials_tls_never_falls_back_to_plaintext() {
    let (host, peer) = (Single::plaintext().secure(&[&Authority::new()], TlsMode::Dial), Single::plaintext());
    host.introduce(&peer);
    host.expect_warning(&["handshake failed", "check that it has TLS settings"]);
    peer.expect_warning(&["this host has no TLS settings"]);
    wait_for("further attempts", || peer.host.info().transport.closed_bad >= 6);
    assert_untouched(&host, &peer);
}

#[test]
fn another_hosts_valid_certificate_does_not_fence_a_host() {
    let ca = Authority::new();
    let files = ca.directory();
    let mut cluster = start_tls(files.path());
    (1..=3).for_each(|host| write(&cluster.group(host, 1), 1));
    let store = Some(cluster.host(3).info().store);
    wait_for("host 3 to be known", || cluster.host(1).peer_store(HostId(3)) == store);
    cluster.close(3);

    // An empty store answers at host 3's registered address, which without TLS would fence it.
    let (dir, identity, host) = (temp_dir(), ca.issue_to(HostId(2)), cluster.host(1));
    let impostor = NodeHost::builder(host_config(&dir, 3)).waive_catalog().open().unwrap();
    impostor.start_replica(bootstrap(1..=3), cluster.config(3, 1), List::default).unwrap();
    let refused = host.info().transport.closed_bad;
    host.set_peer_address(HostId(3), decrypting(&impostor, &identity));
    impostor.set_peer_address(HostId(1), encrypting(host, &ca, Some(&identity)));
    let are_refused = || impostor.info().transport.closed_bad >= 4 && host.info().transport.closed_bad >= refused + 8;
    wait_for("refusals", are_refused);
    assert_eq!((host.peer_store(HostId(3)), impostor.info().transport.connected), (store, 0));
    impostor.close(TIMEOUT).unwrap();

    cluster.open(3);
    cluster.close(2);
    write(&cluster.group(3, 1), 1);
    assert_eq!(cluster.host(1).info().dropped_fenced, 0);
}

/// A host with this handshake timeout, and connections to it that stop within their first TLS record.
fn with_unfinished_handshakes(ca: &Authority, timeout_ms: u64, count: usize) -> (Single, Vec<TcpStream>) {
    let mut options = HostOptions::default();
    options.transport.handshake_timeout_ms = timeout_ms;
    let host = Single::with(options).secure(&[ca], TlsMode::Require);
    let begin = |_| {
        let mut socket = TcpStream::connect(host.host.local_address()).unwrap();
        // The host may have closed it already.
        let _ = socket.write_all(&[0x16, 3, 1, 2, 0, 1]);
        socket
    };
    let sockets = (0..count).map(begin).collect();
    (host, sockets)
}

#[test]
fn unfinished_handshakes_are_bounded_in_number_and_keep_no_peer_out() {
    let ca = Authority::new();
    let (host, _sockets) = with_unfinished_handshakes(&ca, 600_000, 100);
    wait_for("evictions", || host.host.info().transport.closed_bad == 100 - 64);
    host.expect_warning(&["too many connections are awaiting a handshake"]);
    let peer = Single::plaintext().secure(&[&ca], TlsMode::Require);
    host.introduce(&peer);
    wait_for("the peer", || peer.has_connected());
}

#[test]
fn an_unfinished_handshake_times_out() {
    let (host, mut sockets) = with_unfinished_handshakes(&Authority::new(), 50, 1);
    host.expect_warning(&["handshake timed out"]);
    assert!(!matches!(sockets[0].read(&mut [0]), Ok(1..)));
}

#[test]
fn a_mode_that_accepts_plaintext_needs_insecure_beyond_loopback() {
    let (ca, dir, data) = (Authority::new(), temp_dir(), temp_dir());
    let id = unique_id();
    let tls = |mode| Some(ca.issue_to(id).install(dir.path(), id, &[&ca]).with_mode(mode));
    let open = |mode, insecure| {
        let mut options = HostOptions::default();
        options.tls = tls(mode);
        let config =
            NodeHostConfig { listen_address: "0.0.0.0:0".parse().unwrap(), insecure, ..host_config(&data, id.0) };
        NodeHost::builder(config).options(options).open()
    };
    for mode in [TlsMode::Accept, TlsMode::Dial] {
        assert_has(&open(mode, false).unwrap_err().to_string(), "`insecure = true`");
        open(mode, true).unwrap().close(TIMEOUT).unwrap();
    }
    let host = open(TlsMode::Require, false).unwrap();
    for plaintext in [None, tls(TlsMode::Dial)] {
        assert_has(&host.set_tls(plaintext).unwrap_err().to_string(), "`insecure`");
    }
}
