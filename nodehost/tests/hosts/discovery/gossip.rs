//! Hosts join, move and restart.

use super::*;
use std::net::TcpStream;

in_both_modes!(
    a_new_host_needs_one_seed_and_no_change_on_the_others,
    all_hosts_return_at_new_addresses_given_one_seed_that_resolves,
    hosts_swap_addresses,
    a_host_moves_although_its_old_connections_stay_open,
    a_restart_needs_no_seeds_and_silence_deletes_nothing,
    a_static_address_wins,
    a_peer_that_does_not_offer_gossip_receives_none,
);

fn a_new_host_needs_one_seed_and_no_change_on_the_others(mut hosts: Deployment) {
    hosts.start_three();
    let metadata = |port: &str| BTreeMap::from([("client".to_owned(), port.to_owned())]);
    let seed = hosts[3].local_address().into();
    hosts.open(4, |host| {
        let discovery = &mut host.options.discovery;
        (discovery.seeds, discovery.zone, discovery.metadata) = (vec![seed], Some("west".into()), metadata("6379"));
    });
    hosts.expect_mesh(&[1, 2, 3, 4]);
    assert_eq!(hosts.expect(1, 4, |host| host.zone.as_deref() == Some("west")).metadata, metadata("6379"));
    let joined = hosts[4].start_replica(ReplicaStart::Join, group_config(1, 4), List::default).unwrap();
    let first = hosts[1].replica(GroupId(1)).unwrap();
    let added = until("a leader that keeps the change", || {
        let outcome = first.add_voter(ReplicaId(4), HostId(4), TIMEOUT).unwrap().wait();
        (!matches!(outcome, Err(RequestError::Dropped))).then_some(outcome)
    });
    added.unwrap();
    assert!(read(&joined).contains(&3));

    let oversized = hosts[4].set_host_metadata(metadata(&"x".repeat(1_019)));
    assert!(matches!(oversized, Err(DiscoveryError::Metadata(_))), "{oversized:?}");
    hosts[4].set_host_metadata(metadata("6380")).unwrap();
    for on in 1..=4 {
        assert_eq!(hosts.expect(on, 4, |host| host.metadata == metadata("6380")).zone.as_deref(), Some("west"));
        assert_eq!(hosts[on].info().bad_frames, 0, "gossip must not reach the engine as a sign of life");
    }
}

fn all_hosts_return_at_new_addresses_given_one_seed_that_resolves(mut hosts: Deployment) {
    hosts.start_three();
    let old = [1, 2, 3].map(|slot| hosts.close(slot));
    let seeds = vec!["missing.test:7000".parse().unwrap(), old[0].into(), hosts.names.set("seed.test", &[old[2]])];
    (1..=3).for_each(|slot| hosts.open(slot, |host| host.options.discovery.seeds = seeds.clone()));
    hosts.names.set("seed.test", &[hosts[3].local_address()]);
    hosts.expect_mesh(&[1, 2, 3]);
    hosts.replicate(&[1, 2, 3]);
}

fn hosts_swap_addresses(mut hosts: Deployment) {
    hosts.start_three();
    hosts.expect_mesh(&[1, 2, 3]);
    // The hosts move first while one host stays, and then all together, which leaves no correct address. Neither case
    // needs a seed.
    for slots in [&[2, 3][..], &[1, 2, 3]] {
        let mut addresses: Vec<_> = slots.iter().map(|slot| hosts.close(*slot)).collect();
        addresses.rotate_left(1);
        for (slot, address) in slots.iter().zip(addresses) {
            hosts.open(*slot, |host| host.config.listen_address = address);
        }
        hosts.expect_mesh(&[1, 2, 3]);
        hosts.replicate(&[1, 2, 3]);
    }
    (1..=3).for_each(|slot| assert_eq!(hosts[slot].info().dropped_fenced, 0));
}

fn a_restart_needs_no_seeds_and_silence_deletes_nothing(mut hosts: Deployment) {
    hosts.start_three();
    let metadata = BTreeMap::from([("rack".to_owned(), "7".to_owned())]);
    hosts[3].set_host_metadata(metadata.clone()).unwrap();
    hosts.expect_mesh(&[1, 2, 3]);
    hosts.expect(1, 3, |host| host.metadata == metadata);
    let old = [1, 2, 3].map(|slot| hosts.close(slot));
    hosts.open(1, |host| host.config.listen_address = old[0]);
    assert_eq!(hosts.ids(1), [1, 2, 3]);
    // Host 2 also moves.
    hosts.open(2, |_| {});
    hosts.replicate(&[1, 2]);
    let absent = hosts.expect(1, 3, |_| true);
    assert_eq!((absent.address, absent.connected, absent.metadata), (Some(old[2].into()), false, metadata));
}

fn a_static_address_wins(mut hosts: Deployment) {
    hosts.open(1, |_| {});
    let (first, advertised) = (hosts[1].local_address(), hosts.names.set("elsewhere.test", &[]));
    hosts.open(2, |host| {
        host.config.peers.insert(HostId(1), first);
        host.options.discovery.advertised_address = Some(advertised.clone());
        host.options.discovery.zone = Some("east".into());
    });
    hosts.expect(1, 2, |host| host.address.as_ref() == Some(&advertised) && !host.connected);
    hosts[1].set_peer_address(HostId(2), hosts[2].local_address());
    let known = hosts.expect(1, 2, |host| host.connected && host.zone.is_some());
    assert_eq!((known.address, known.source), (Some(hosts[2].local_address().into()), Some(AddressSource::Static)));
    hosts[1].remove_peer(HostId(2));
    hosts.expect(1, 2, |host| host.address.as_ref() == Some(&advertised) && !host.connected);
}

/// The handshake of a peer without gossip lacks the advertised address.
fn a_peer_that_does_not_offer_gossip_receives_none(mut hosts: Deployment) {
    hosts.open(3, |host| host.options.discovery.gossip = false);
    hosts.join(1, 3);
    hosts.join(2, 1);
    hosts[1].set_peer_address(HostId(3), hosts[3].local_address());
    hosts[3].set_peer_address(HostId(1), hosts[1].local_address());
    hosts.expect_mesh(&[1, 3]);
    hosts[1].set_host_metadata(BTreeMap::new()).unwrap();
    let before = hosts[2].info().transport.frames_received;
    wait_for("rounds of gossip", || hosts[2].info().transport.frames_received > before + 20);
    // Without gossip, its transport would pass such a frame to the engine, which cannot decode it.
    assert_eq!(hosts[3].info().bad_frames, 0);
    assert_eq!((hosts.ids(2), hosts.ids(3)), (vec![1, 2], vec![1, 3]));
    assert!(matches!(hosts[3].retire_host(HostId(1)), Err(DiscoveryError::GossipOff)));
}

/// Relays connections to `target`, and keeps them open when it closes, like a machine that loses its power.
fn relay(listener: TcpListener, target: SocketAddr) -> Arc<Mutex<Vec<TcpStream>>> {
    let kept = Arc::new(Mutex::new(Vec::new()));
    let weak = Arc::downgrade(&kept);
    std::thread::spawn(move || {
        for (near, kept) in listener.incoming().flatten().map_while(|near| Some((near, weak.upgrade()?))) {
            kept.lock().push(near.try_clone().unwrap());
            let Ok(far) = TcpStream::connect(target) else { continue };
            for (mut from, mut to) in [(near.try_clone().unwrap(), far.try_clone().unwrap()), (far, near)] {
                std::thread::spawn(move || io::copy(&mut from, &mut to));
            }
        }
    });
    kept
}

fn a_host_moves_although_its_old_connections_stay_open(mut hosts: Deployment) {
    hosts.open(1, |_| {});
    let (listener, seed) = (TcpListener::bind("127.0.0.1:0").unwrap(), hosts[1].local_address().into());
    let advertised = listener.local_addr().unwrap().into();
    hosts.open(2, |host| {
        (host.options.discovery.advertised_address, host.options.discovery.seeds) = (Some(advertised), vec![seed]);
    });
    let _connections = relay(listener, hosts[2].local_address());
    hosts.replicate(&[1, 2]);
    hosts.close(2);
    hosts.open(2, |_| {});
    hosts.expect_mesh(&[1, 2]);
    hosts.replicate(&[1, 2]);
}
