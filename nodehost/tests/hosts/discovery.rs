//! DNS names and gossip, and what their tests share. Only `localhost` ever reaches the system's resolver.

/// Defines each scenario as two tests: in plaintext and with TLS.
macro_rules! in_both_modes {
    ($($scenario:ident),* $(,)?) => {$(
        mod $scenario {
            #[test]
            fn plaintext() {
                super::$scenario(super::Deployment::new(false));
            }

            #[test]
            fn tls() {
                super::$scenario(super::Deployment::new(true));
            }
        }
    )*};
}

mod gossip;
mod identity;
mod names;
mod settings;

use crate::tls::pki::Authority;
use longboat::*;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tempfile::TempDir;
use testkit::*;

/// A resolver whose records the test sets.
#[derive(Default)]
struct Names(Mutex<BTreeMap<String, Vec<SocketAddr>>>);

impl Names {
    fn set(&self, name: &str, addresses: &[SocketAddr]) -> Address {
        self.0.lock().insert(name.to_owned(), addresses.to_vec());
        format!("{name}:7000").parse().unwrap()
    }
}

impl Resolver for Names {
    fn resolve(&self, name: &str, _: u16) -> io::Result<Vec<SocketAddr>> {
        self.0.lock().get(name).cloned().ok_or_else(|| io::Error::other("no such name"))
    }
}

/// The hosts of one deployment. Each has a slot, whose last digit is its host ID: slot 12 is a second host 2.
struct Deployment {
    running: BTreeMap<u64, NodeHost>,
    dirs: BTreeMap<u64, TempDir>,
    /// Listeners that never answer. They keep other tests off the ports of closed hosts.
    vacated: BTreeMap<SocketAddr, TcpListener>,
    deployment_id: u64,
    certificates: Option<TempDir>,
    names: Arc<Names>,
}

/// The settings of a host that is about to open.
struct Settings {
    config: NodeHostConfig,
    options: HostOptions,
    resolver: Option<Arc<dyn Resolver>>,
}

impl Deployment {
    fn new(tls: bool) -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        let deployment_id = u64::from(std::process::id()) << 16 | NEXT.fetch_add(1, Ordering::Relaxed);
        Self {
            running: BTreeMap::new(),
            dirs: BTreeMap::new(),
            vacated: BTreeMap::new(),
            deployment_id,
            certificates: tls.then(|| Authority::new().directory_for(5, deployment_id)),
            names: Arc::default(),
        }
    }

    /// Opens a host that gossips, on a free port and without seeds unless `change` says otherwise.
    fn try_open(&mut self, slot: u64, change: impl FnOnce(&mut Settings)) -> Result<(), OpenError> {
        let dir = self.dirs.entry(slot).or_insert_with(temp_dir);
        let config = NodeHostConfig { deployment_id: self.deployment_id, ..host_config(dir, slot % 10) };
        let mut options = HostOptions::default();
        options.tls = self.certificates.as_ref().map(|dir| TlsOptions::in_dir(dir, config.host_id));
        options.discovery.gossip = true;
        options.discovery.insecure = options.tls.is_none();
        options.discovery.gossip_interval_ms = 100;
        // Several TLS handshakes at once can take seconds on a busy machine.
        options.transport.handshake_timeout_ms = 30_000;
        let mut settings = Settings { config, options, resolver: Some(self.names.clone()) };
        change(&mut settings);
        self.vacated.remove(&settings.config.listen_address);
        let builder = NodeHost::builder(settings.config).options(settings.options).waive_catalog();
        let host = settings.resolver.into_iter().fold(builder, NodeHostBuilder::resolver).open()?;
        self.running.insert(slot, host);
        Ok(())
    }

    fn open(&mut self, slot: u64, change: impl FnOnce(&mut Settings)) {
        self.try_open(slot, change).unwrap();
    }

    /// Opens a host whose only seed is the running host `seed`.
    fn join(&mut self, slot: u64, seed: u64) {
        let seed = self[seed].local_address();
        self.open(slot, |host| host.options.discovery.seeds = vec![seed.into()]);
    }

    /// Opens hosts 1 to 3, each with the previous one as its seed, and writes to a group on them.
    fn start_three(&mut self) {
        self.open(1, |_| {});
        self.join(2, 1);
        self.join(3, 2);
        self.replicate(&[1, 2, 3]);
    }

    /// Closes a host, and returns the address that it had.
    fn close(&mut self, slot: u64) -> SocketAddr {
        let host = self.running.remove(&slot).unwrap();
        host.close(TIMEOUT).unwrap();
        let address = host.local_address();
        self.vacated.extend(TcpListener::bind(address).map(|listener| (address, listener)));
        address
    }

    /// Starts the missing replicas of group 1, and checks that a write through each of `slots` is applied there.
    fn replicate(&self, slots: &[u64]) {
        for &slot in slots.iter().filter(|slot| self[**slot].replica(GroupId(1)).is_err()) {
            self[slot].start_replica(bootstrap(1..=3), group_config(1, slot), List::default).unwrap();
        }
        for &slot in slots {
            write(&self[slot].group::<List>(GroupId(1)).unwrap(), slot);
        }
    }

    /// Waits until the entry of host `id` on the host in slot `on` meets `condition`.
    fn expect(&self, on: u64, id: u64, condition: impl Fn(&KnownHost) -> bool) -> KnownHost {
        let find = || self[on].hosts().into_iter().find(|host| host.host == HostId(id) && condition(host));
        until(&format!("matching entry of host {id} on host {on}"), find)
    }

    /// Waits until each of `slots` is connected to the others, and lists their current addresses and stores.
    fn expect_mesh(&self, slots: &[u64]) {
        for (&on, &of) in slots.iter().flat_map(|on| slots.iter().map(move |of| (on, of))) {
            let own = self.expect(of, of % 10, |_| true);
            self.expect(on, of % 10, |host| host.connected && host.address == own.address && host.store == own.store);
        }
    }

    /// Waits until several more handshakes of a host have failed.
    fn expect_refusals(&self, slot: u64) {
        let refusals = || self[slot].info().transport.closed_bad;
        let before = refusals();
        wait_for("refusals", || refusals() >= before + 4);
    }

    fn ids(&self, slot: u64) -> Vec<u64> {
        self[slot].hosts().iter().map(|host| host.host.0).collect()
    }
}

impl std::ops::Index<u64> for Deployment {
    type Output = NodeHost;

    fn index(&self, slot: u64) -> &NodeHost {
        &self.running[&slot]
    }
}
