//! What Redis clients rely on: answers before their timeout, no effects after they have closed, and long pipelines.

use crate::cluster::{TIMEOUT, until};
use crate::processes::{is_error, pipeline, send, word};
use longboat::{GroupId, Index, StateMachine};
use longboat_examples::client::{Client, Reply};
use longboat_examples::kv::{Answer, Command, Kv, Output, Query};
use longboat_examples::server::admin::{Admin, Answering};
use longboat_examples::server::{Failure, Results, Server, Shards};
use longboat_examples::slot_map::SlotMap;
use parking_lot::Mutex;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// A proposal that waits for the test: its timeout, and whether it is to be applied or to fail without effect.
type Attempt = (Duration, oneshot::Sender<bool>);

/// One group in memory. With `attempts`, the test decides each proposal.
struct Group {
    kv: Arc<Mutex<Kv>>,
    attempts: Option<crossbeam_channel::Sender<Attempt>>,
}

impl Shards for Group {
    fn slot_map(&self) -> Arc<SlotMap> {
        Arc::new(SlotMap::initial(1))
    }

    fn refresh_slot_map(&self) {}

    fn propose(&self, _: GroupId, commands: &[Command], timeout: Duration) -> Results<Output> {
        let ((decide, decision), kv, commands) = (oneshot::channel(), Arc::clone(&self.kv), commands.to_vec());
        match &self.attempts {
            Some(attempts) => attempts.send((timeout, decide)).unwrap(),
            None => decide.send(true).unwrap(),
        }
        Box::pin(async move {
            let applies = decision.await.unwrap_or(false);
            let result = |command| match applies {
                true => Ok(kv.lock().apply(Index(1), command).unwrap()),
                false => Err(Failure::Transient("no leader".to_owned())),
            };
            commands.into_iter().map(result).collect()
        })
    }

    fn read(&self, _: GroupId, queries: &[Query], _: Duration) -> Results<Answer> {
        let answers = queries.iter().map(|query| Ok(self.kv.lock().lookup(query.clone()).unwrap())).collect();
        Box::pin(std::future::ready(answers))
    }

    fn is_upgraded(&self) -> bool {
        true
    }

    fn admin(&self, _: Admin, _: Duration) -> Answering {
        Box::pin(std::future::pending())
    }

    fn info(&self, _: Option<&str>, _: &mut String) {}
}

fn serve(attempts: Option<crossbeam_channel::Sender<Attempt>>) -> Server {
    Server::start("127.0.0.1:0".parse().unwrap(), 1, Arc::new(Group { kv: Arc::default(), attempts })).unwrap()
}

fn serve_by_hand() -> (Server, crossbeam_channel::Receiver<Attempt>) {
    let (sender, attempts) = crossbeam_channel::unbounded();
    (serve(Some(sender)), attempts)
}

fn connect(server: &Server) -> Client {
    Client::connect(server.address(), TIMEOUT).unwrap()
}

fn ask(client: &mut Client, command: &str) -> Reply {
    pipeline(client, &[command.to_owned()]).remove(0)
}

#[test]
fn the_attempts_of_a_command_end_before_a_client_times_out() {
    let (server, attempts) = serve_by_hand();
    let mut client = connect(&server);
    // A slow machine only makes fewer attempts.
    let time_out = std::thread::spawn(move || {
        let wait = |(timeout, _decide): Attempt| {
            std::thread::sleep(timeout);
            timeout
        };
        attempts.into_iter().map(wait).sum::<Duration>()
    });
    send(&mut client, &["INCR n".to_owned()]);
    assert!(is_error(&ask(&mut connect(&server), "LONGBOAT SPLIT 7"), "UNKNOWN"), "this one never ends");
    assert!(is_error(&client.reply().unwrap(), "TRYAGAIN"));
    drop(server);
    let total = time_out.join().unwrap();
    assert!(total <= Duration::from_secs(4), "{total:?}");
}

#[test]
fn a_closed_connection_leaves_no_work_behind() {
    for (commands, applies) in [(&["INCR n"][..], false), (&["INCR n", "GET n", "INCR n"], true)] {
        let (server, attempts) = serve_by_hand();
        let (mut client, mut other) = (TcpStream::connect(server.address()).unwrap(), connect(&server));
        client.write_all((commands.join("\r\n") + "\r\n").as_bytes()).unwrap();
        let (_, decide) = attempts.recv().unwrap();
        // The client's timeout.
        std::thread::sleep(Duration::from_millis(300));
        // Dropping alone sends nothing while a process that another test is starting has a copy of the socket.
        client.shutdown(Shutdown::Both).unwrap();
        drop(client);
        ask(&mut other, "PING");
        decide.send(applies).unwrap();
        let info = || {
            assert!(attempts.is_empty(), "{commands:?} were proposed after their connection had closed");
            word(ask(&mut other, "INFO clients"))
        };
        until("the connection to close", info, |info| info.contains("connected_clients:1\r"));
        assert!(attempts.is_empty(), "{commands:?}");
    }
}

#[test]
fn a_client_that_half_closes_gets_every_reply() {
    let (server, attempts) = serve_by_hand();
    let mut stream = TcpStream::connect(server.address()).unwrap();
    stream.write_all(b"INCR n\r\nGET n\r\nINCR n\r\n").unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    for _ in 0..2 {
        let (_, decide) = attempts.recv().unwrap();
        std::thread::sleep(Duration::from_millis(300));
        decide.send(true).unwrap();
    }
    let mut replies = String::new();
    stream.read_to_string(&mut replies).unwrap();
    assert_eq!(replies, ":1\r\n$1\r\n1\r\n:2\r\n");
}

#[test]
fn a_long_pipeline_of_writes_does_not_time_out_behind_itself() {
    let (server, attempts) = serve_by_hand();
    let mut client = connect(&server);
    let set = format!("SET key {}", "x".repeat(1 << 20));
    // The first command holds the others back until all are in the server.
    send(&mut client, &["INCR key".to_owned(), "GET key".to_owned()]);
    send(&mut client, &vec![set; 40]);
    // Together, the batches take longer than one command may.
    std::thread::spawn(move || {
        for (_, decide) in attempts {
            std::thread::sleep(Duration::from_millis(100));
            let _ = decide.send(true);
        }
    });
    let replies: Vec<_> = (0..42).map(|_| client.reply().unwrap()).collect();
    assert!(replies[2..].iter().all(|reply| *reply == Reply::Simple("OK".into())), "{replies:?}");
}

/// Writes pairs of `SET` and `GET`, and reads nothing.
fn send_pairs(client: &mut Client, pairs: usize, value: &[u8]) {
    let mut pair = Vec::new();
    Client::write_command(&mut pair, &[b"SET", b"key", value]);
    Client::write_command(&mut pair, &[b"GET", b"key"]);
    (0..pairs).for_each(|_| client.send(&pair).unwrap());
}

#[test]
fn a_pipeline_may_be_written_before_any_reply_is_read() {
    let server = serve(None);
    let (mut client, value) = (connect(&server), vec![b'x'; 100_000]);
    send_pairs(&mut client, 500, &value);
    for _ in 0..500 {
        assert_eq!(client.reply().unwrap(), Reply::Simple("OK".into()));
        assert!(client.reply().unwrap() == Reply::Bulk(Some(value.clone())));
    }
}

#[test]
fn the_rest_of_a_pipeline_beyond_the_limit_is_refused() {
    let server = serve(None);
    let mut client = connect(&server);
    send_pairs(&mut client, 400, &vec![b'x'; 1 << 20]);
    send(&mut client, &["SET late 1".to_owned(), "MULTI".to_owned()]);
    let is_refusal = |reply| matches!(reply, Reply::Error(error) if error.contains("limit of 268435456 bytes"));
    let refused: Vec<_> = (0..802).map(|_| is_refusal(client.reply().unwrap())).collect();
    assert!(refused.is_sorted() && !refused[0] && refused[800], "{refused:?}");
    let replies = pipeline(&mut client, &["SET late 2", "EXEC", "GET late"].map(String::from));
    assert!(is_error(&replies[1], "EXECABORT") && replies[2] == Reply::Bulk(None), "{replies:?}");
}

#[test]
fn a_protocol_error_names_the_limit_to_a_client_that_is_still_writing() {
    let server = serve(None);
    let (value, large) = (vec![b'x'; 1 << 20], vec![b'x'; 32 << 20]);
    for (arguments, limit) in [
        (vec![&large[..]], "limit of 1048576 bytes"),
        (vec![&value[..]; 32], "limit of 8388608 bytes"),
        (vec![&b"key"[..]; 3000], "limit of 2048 arguments"),
    ] {
        let reply = connect(&server).ask(&[&[&b"MGET"[..]], &arguments[..]].concat()).unwrap();
        assert!(is_error(&reply, "ERR Protocol error") && format!("{reply:?}").contains(limit), "{reply:?}");
    }
    let mut client = connect(&server);
    client.send(&value).unwrap();
    assert!(format!("{:?}", client.reply()).contains("limit of 16384 bytes"));
}

#[test]
fn a_connection_has_a_name() {
    let server = serve(None);
    let (mut client, ok) = (connect(&server), Reply::Simple("OK".into()));
    assert_eq!(ask(&mut client, "CLIENT GETNAME"), Reply::Bulk(None));
    assert_eq!(ask(&mut client, "client setname first"), ok);
    assert_eq!(ask(&mut connect(&server), "CLIENT GETNAME"), Reply::Bulk(None));
    let long = format!("CLIENT SETNAME {}", "x".repeat(1025));
    for refused in ["CLIENT SETNAME a\nb", &long, "HELLO 2 SETNAME", "HELLO 2 SETNAME other AUTH user secret"] {
        assert!(is_error(&ask(&mut client, refused), "ERR"), "{refused}");
    }
    assert_eq!(word(ask(&mut client, "CLIENT GETNAME")), "first");
    assert!(matches!(ask(&mut client, "HELLO 2 SETNAME second"), Reply::Array(_)));
    assert_eq!(word(ask(&mut client, "CLIENT GETNAME")), "second");
    assert_eq!(ask(&mut client, "CLIENT SETNAME "), ok);
    assert_eq!(ask(&mut client, "CLIENT GETNAME"), Reply::Bulk(None));
}
