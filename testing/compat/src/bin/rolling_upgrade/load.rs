//! Clients that write unique keys, each with itself as the value.

use longboat_drivers::client::{Client, Reply};
use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use testkit::SetOnDrop;
use testkit::process::{DEADLINE, Result, retry};

const CLIENTS_PER_SERVER: usize = 4;
/// Writes per server and phase: several times the snapshot interval of all groups.
const WRITES: usize = 300;
/// Keeps the keys few enough to read them all after each step.
const WRITE_PAUSE: Duration = Duration::from_millis(30);
const RECONNECT_DELAY: Duration = Duration::from_millis(50);

pub(crate) struct Load {
    servers: Vec<SocketAddr>,
    /// Keys, by the server that acknowledged them.
    acknowledged: Mutex<Vec<Vec<String>>>,
    stop: AtomicBool,
}

impl Load {
    /// Runs clients at each of `servers` until `work` returns.
    pub(crate) fn during(servers: Vec<SocketAddr>, work: impl FnOnce(&Self) -> Result) -> Result {
        let acknowledged = Mutex::new(vec![Vec::new(); servers.len()]);
        let load = &Self { servers, acknowledged, stop: AtomicBool::new(false) };
        std::thread::scope(|scope| {
            for client in 0..load.servers.len() * CLIENTS_PER_SERVER {
                scope.spawn(move || load.run_client(client));
            }
            let _stop = SetOnDrop(&load.stop);
            work(load)
        })
    }

    /// Waits for more writes, reads every acknowledged write through every server, and reports that after `event`.
    pub(crate) fn verify(&self, event: &str) -> Result {
        self.wait_for_writes(None)?;
        // The lock holds back the clients, whose writes could otherwise outpace the reads from step to step.
        let acknowledged = self.acknowledged.lock().expect("not poisoned");
        let keys = acknowledged.concat();
        self.servers.iter().try_for_each(|&address| expect_keys(address, &keys))?;
        println!("{event}: all {} acknowledged writes are read through every server", keys.len());
        Ok(())
    }

    /// Waits until every server except `down` has acknowledged [`WRITES`] more writes.
    pub(crate) fn wait_for_writes(&self, down: Option<usize>) -> Result {
        let counts = || Vec::from_iter(self.acknowledged.lock().expect("not poisoned").iter().map(Vec::len));
        let before = counts();
        (0..before.len()).filter(|&server| Some(server) != down).try_for_each(|server| {
            retry(&format!("server {} to serve writes", server + 1), || match counts()[server] - before[server] {
                WRITES.. => Ok(()),
                count => Err(format!("{count} of {WRITES} acknowledged").into()),
            })
        })
    }

    fn run_client(&self, client: usize) {
        let server = client % self.servers.len();
        let mut connection = None;
        for n in (0u64..).take_while(|_| !self.stop.load(Ordering::Relaxed)) {
            let key = format!("{client}:{n}");
            connection = connection.or_else(|| Client::connect(self.servers[server], DEADLINE).ok());
            let reply = connection.as_mut().map(|c: &mut Client| c.ask(&[b"SET", key.as_bytes(), key.as_bytes()]));
            if matches!(reply, Some(Ok(Reply::Simple(ok))) if ok == "OK") {
                self.acknowledged.lock().expect("not poisoned")[server].push(key);
                std::thread::sleep(WRITE_PAUSE);
            } else {
                connection = None;
                std::thread::sleep(RECONNECT_DELAY);
            }
        }
    }
}

fn expect_keys(address: SocketAddr, keys: &[String]) -> Result {
    for keys in keys.chunks(500) {
        // A plain key space refuses an `MGET` that spans ranges.
        let mut commands = Vec::new();
        keys.iter().for_each(|key| Client::write_command(&mut commands, &[b"GET", key.as_bytes()]));
        let values: Vec<_> = retry(&format!("a read at {address}"), || {
            let mut client = Client::connect(address, DEADLINE)?;
            client.send(&commands)?;
            let value = |_| match client.reply()? {
                value @ Reply::Bulk(_) => Ok(value),
                other => Err(format!("unexpected reply {other:?}").into()),
            };
            keys.iter().map(value).collect()
        })?;
        for (key, value) in keys.iter().zip(values) {
            if value != Reply::Bulk(Some(key.clone().into_bytes())) {
                return Err(format!("acknowledged write {key} is lost: {address} returned {value:?}").into());
            }
        }
    }
    Ok(())
}
