//! The HTTP listener: its answers, its limits and its shutdown.

use super::{connect, get, listening, open, response, send, start_alone, start_without_quorum};
use longboat::*;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use testkit::*;

fn is_closed(mut socket: &TcpStream) -> bool {
    socket.read(&mut [0]).map_or_else(|error| error.kind() == ErrorKind::ConnectionReset, |count| count == 0)
}

fn await_readiness(address: SocketAddr, status: u16, body: &str) {
    wait_for(body, || get(address, "/readyz") == (status, format!("{body}\n")));
}

#[test]
fn probes_follow_the_state_of_the_host() {
    let dir = temp_dir();
    let host = open(&dir, 1, listening());
    let address = host.metrics_address().unwrap();
    start_alone(&host, 1, List::default());
    await_readiness(address, 200, "ok");
    let _ = host.drain(TIMEOUT / 600);
    await_readiness(address, 503, "draining");
    assert!(get(address, "/metrics").1.contains("\nlongboat_host_draining 1\n"));
    host.undrain();
    await_readiness(address, 200, "ok");
    let group = start_without_quorum(&host, 2);
    await_readiness(address, 503, "catching up");
    assert_eq!(get(address, "/healthz"), (200, "ok\n".to_owned()));

    // The request keeps the host closing until its replica is stopped.
    let _pending = group.read((), TIMEOUT * 2).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| host.close(TIMEOUT * 2).unwrap());
        await_readiness(address, 503, "closing");
        assert_eq!(get(address, "/healthz").0, 200);
        host.stop_replica(GroupId(2)).unwrap();
    });
    assert_eq!(host.metrics_address(), None);
    assert!(host.metrics().contains("longboat_host_info"), "a closed host still answers");
}

#[test]
fn bad_requests_are_rejected_and_split_ones_are_served() {
    let dir = temp_dir();
    let host = open(&dir, 1, listening());
    let address = host.metrics_address().unwrap();
    let status = |request: &[u8]| response(send(address, request)).0;
    assert_eq!(status(b"GET /other HTTP/1.1\r\n\r\n"), 404);
    assert_eq!(status(b"POST /metrics HTTP/1.1\r\nContent-Length: 2\r\n\r\nab"), 405);
    assert_eq!(status(b"\x16\x03\x01\x02\x00\x01"), 400);
    assert_eq!(status(format!("GET /{} HTTP/1.1\r\n\r\n", "a".repeat(20_000)).as_bytes()), 431);
    assert_eq!(status(format!("GET /healthz HTTP/1.1\r\n{}\r\n", "a: b\r\n".repeat(65)).as_bytes()), 431);
    assert_eq!(response(send(address, "HEAD /metrics HTTP/1.1\r\n\r\n")), (200, String::new()));

    let mut split = send(address, "GET /metrics?na");
    assert_eq!(get(address, "/healthz").0, 200);
    split.write_all(b"me=x HTTP/1.1\r\n\r\n").unwrap();
    split.shutdown(std::net::Shutdown::Write).unwrap();
    let (status, body) = response(split);
    assert!(status == 200 && body.contains("longboat_host_info{host=\"1\","), "{body}");
}

#[test]
fn the_fuzz_corpus_is_answered() {
    let dir = temp_dir();
    let host = open(&dir, 1, listening());
    for file in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../testing/fuzz/corpus/http_request")).unwrap()
    {
        // Completes a partial request.
        let request = [std::fs::read(file.unwrap().path()).unwrap(), vec![b'a'; 8 << 10]].concat();
        let (status, _) = response(send(host.metrics_address().unwrap(), request));
        assert!([200, 400, 404, 405, 431].contains(&status), "{status}");
    }
}

#[test]
fn slow_clients_block_neither_probes_nor_close() {
    let (dir, mut options) = (temp_dir(), listening());
    options.metrics.connections_max = 4;
    let host = open(&dir, 1, options);
    let address = host.metrics_address().unwrap();
    let slow: Vec<_> = (0..20).map(|_| send(address, "GET /metr")).collect();
    assert!(slow[..16].iter().all(is_closed), "the oldest connections make way");
    assert_eq!([get(address, "/healthz").0, get(address, "/readyz").0, get(address, "/metrics").0], [200; 3]);
    let (_unread, idle) = (send(address, "GET /metrics HTTP/1.1\r\n\r\n"), connect(address));
    host.close(TIMEOUT).unwrap();
    assert!(slow.iter().chain([&idle]).all(is_closed));
}

#[test]
fn a_connection_is_closed_at_its_deadline() {
    let (dir, mut options) = (temp_dir(), listening());
    options.metrics.request_timeout_ms = 10;
    let host = open(&dir, 1, options);
    assert!(is_closed(&connect(host.metrics_address().unwrap())));
}

#[test]
fn dropping_the_last_handle_closes_the_host_during_scrapes() {
    let dir = temp_dir();
    for _ in 0..3 {
        let host = open(&dir, 1, listening());
        let address = host.metrics_address().unwrap();
        drop(host.clone());
        assert_eq!(get(address, "/metrics").0, 200);
        let _scrapes: Vec<_> = (0..8).map(|_| send(address, "GET /metrics HTTP/1.1\r\n\r\n")).collect();
        drop(host);
    }
}

#[test]
fn bad_settings_are_refused_before_anything_is_created() {
    let (dir, taken) = (temp_dir(), TcpListener::bind("127.0.0.1:0").unwrap());
    let (address, path) = (taken.local_addr().unwrap(), dir.path().join("host.toml"));
    let load = |metrics: &str| {
        std::fs::write(&path, format!("[host]\nhost_id = 1\ndata_dir = \"data\"\n[metrics]\n{metrics}")).unwrap();
        ConfigFile::load(&path)
    };
    let error = load("connections_max = 0").unwrap_err().to_string();
    assert!(error.contains(":5: metrics.connections_max") && error.contains("from 4 to 1024"), "{error}");

    let options = load(&format!("listen_address = \"{address}\"\nrequest_timeout_ms = \"3s\"")).unwrap().options;
    assert_eq!(options.metrics.request_timeout_ms, 3_000);
    let error = NodeHost::builder(host_config(&dir, 1)).options(options).open().unwrap_err();
    assert!(matches!(error, OpenError::Metrics { .. }) && error.to_string().contains(&address.to_string()), "{error}");
    assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 1);
}
