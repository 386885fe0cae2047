//! Peers, seeds and advertised addresses by DNS name.

use super::*;

in_both_modes!(localhost_works_for_peers_seeds_and_the_advertised_address, a_name_is_resolved_again_on_reconnect);

fn localhost(address: SocketAddr) -> Address {
    format!("localhost:{}", address.port()).parse().unwrap()
}

fn localhost_works_for_peers_seeds_and_the_advertised_address(mut hosts: Deployment) {
    hosts.open(1, |_| {});
    let first = hosts.close(1);
    hosts.open(1, |host| {
        (host.resolver, host.config.listen_address) = (None, first);
        host.options.discovery.advertised_address = Some(localhost(first));
    });
    hosts.open(2, |host| (host.resolver, host.options.discovery.seeds) = (None, vec![localhost(first)]));
    hosts.open(3, |host| {
        (host.resolver, host.options.discovery.gossip) = (None, false);
        host.options.discovery.peers.insert(HostId(1), localhost(first));
    });
    hosts[3].set_peer(HostId(2), localhost(hosts[2].local_address()));
    [1, 2].into_iter().for_each(|slot| hosts[slot].set_peer(HostId(3), localhost(hosts[3].local_address())));
    hosts.replicate(&[1, 2, 3]);
    for (on, source) in [(2, AddressSource::Gossip), (3, AddressSource::Static)] {
        let known = hosts.expect(on, 1, |host| host.connected);
        assert_eq!((known.address, known.source), (Some(localhost(first)), Some(source)));
    }
}

fn a_name_is_resolved_again_on_reconnect(mut hosts: Deployment) {
    let address = |id| format!("host-{id}.test:7000").parse().unwrap();
    let open = |hosts: &mut Deployment, slot| {
        hosts.open(slot, |host| {
            (host.options.discovery.gossip, host.options.transport) = (false, TransportOptions::default());
            host.options.discovery.peers = (1..=3).map(|id| (HostId(id), address(id))).collect();
        });
        hosts.names.set(&format!("host-{slot}.test"), &[hosts[slot].local_address()]);
    };
    // The names of the later hosts do not exist at first.
    (1..=3).for_each(|slot| open(&mut hosts, slot));
    hosts.replicate(&[1, 2, 3]);
    hosts.close(2);
    open(&mut hosts, 2);
    // Host 1 is there, and refuses: the next address must be tried.
    hosts.names.set("host-2.test", &[hosts[1].local_address(), hosts[2].local_address()]);
    hosts.replicate(&[1, 2, 3]);
    [1, 3].into_iter().for_each(|on| drop(hosts.expect(on, 2, |host| host.connected)));
    // A failed lookup keeps the last result.
    hosts.names.0.lock().remove("host-3.test");
    let third = hosts.close(3);
    hosts.open(3, |host| {
        (host.options.discovery.gossip, host.config.listen_address) = (false, third);
        host.options.discovery.peers = (1..=2).map(|id| (HostId(id), address(id))).collect();
    });
    hosts.replicate(&[1, 2, 3]);
}

#[test]
fn a_lookup_that_hangs_or_panics_delays_neither_other_names_nor_closing() {
    struct Faulty(Arc<Names>, crossbeam_channel::Receiver<()>, AtomicU64);

    impl Resolver for Faulty {
        fn resolve(&self, name: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
            if name == "hangs.test" {
                self.2.fetch_add(1, Ordering::SeqCst);
                let _ = self.1.recv();
            }
            assert_ne!(name, "panics.test");
            self.0.resolve(name, port)
        }
    }

    let (mut hosts, (_release, blocked)) = (Deployment::new(false), crossbeam_channel::bounded(0));
    let resolver = Arc::new(Faulty(hosts.names.clone(), blocked, AtomicU64::new(0)));
    hosts.open(1, |_| {});
    let seed = hosts.names.set("seed.test", &[hosts[1].local_address()]);
    hosts.open(2, |host| {
        host.resolver = Some(resolver.clone());
        host.options.discovery.seeds = vec!["hangs.test:1".parse().unwrap(), "panics.test:1".parse().unwrap(), seed];
    });
    hosts.replicate(&[1, 2]);
    hosts.close(2);
    assert_eq!(resolver.2.load(Ordering::SeqCst), 1);
}
