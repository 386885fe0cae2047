//! Who may use a host ID: duplicates, wiped hosts, retired hosts and strangers.

use super::*;

in_both_modes!(
    a_duplicate_id_does_not_fence_its_owner_while_that_is_down,
    a_store_that_was_met_before_gossip_keeps_its_id,
    a_new_store_needs_approval_only_at_a_new_address,
    a_copied_directory_does_not_displace_a_running_host,
    a_retired_host_stays_out_when_it_returns,
);

fn a_duplicate_id_does_not_fence_its_owner_while_that_is_down(mut hosts: Deployment) {
    hosts.start_three();
    hosts.expect_mesh(&[1, 2, 3]);
    let (owner, address) = (hosts[2].info().store, hosts.close(2));
    hosts.join(12, 1);
    let known = hosts.expect(1, 2, |host| host.conflict.is_some());
    assert_eq!((known.store, known.address), (Some(owner), Some(address.into())));
    assert_eq!(known.conflict.unwrap().store, hosts[12].info().store);
    // A host that has never connected to the ID's real owner learns the owner's gossip record from the others.
    hosts.join(4, 3);
    assert_eq!(hosts.expect(4, 2, |_| true).store, Some(owner));
    hosts.expect_refusals(12);
    assert_eq!([1, 3].map(|slot| hosts[slot].peer_store(HostId(2))), [Some(owner); 2]);
    // The owner returns, even at a new address, with its replica intact.
    hosts.open(2, |_| {});
    hosts.expect_mesh(&[1, 2, 3, 4]);
    hosts.replicate(&[1, 2, 3]);
}

fn a_store_that_was_met_before_gossip_keeps_its_id(mut hosts: Deployment) {
    (1..=2).for_each(|slot| hosts.open(slot, |host| host.options.discovery.gossip = false));
    hosts[1].set_peer_address(HostId(2), hosts[2].local_address());
    hosts[2].set_peer_address(HostId(1), hosts[1].local_address());
    hosts.replicate(&[1, 2]);
    wait_for("table of stores", || hosts.dirs[&1].path().join("peers").exists());
    let owner = hosts[2].info().store;
    (1..=2).for_each(|slot| _ = hosts.close(slot));
    hosts.open(1, |_| {});
    hosts.join(12, 1);
    assert_eq!(hosts.expect(1, 2, |host| host.conflict.is_some()).store, Some(owner));
    hosts.join(2, 1);
    hosts.replicate(&[1, 2]);
}

fn a_new_store_needs_approval_only_at_a_new_address(mut hosts: Deployment) {
    hosts.start_three();
    hosts.expect_mesh(&[1, 2, 3]);
    let (address, seed) = (hosts.close(2), hosts[1].local_address().into());
    hosts.open(12, |host| (host.config.listen_address, host.options.discovery.seeds) = (address, vec![seed]));
    hosts.expect_mesh(&[1, 12, 3]);

    // Host 3 is down during the approval.
    hosts.close(3);
    hosts.close(12);
    hosts.join(22, 1);
    let store = hosts.expect(1, 2, |host| host.conflict.is_some()).conflict.unwrap().store;
    let mistyped = hosts[1].approve_store(HostId(2), StoreId(store.0 ^ 1));
    assert!(matches!(mistyped, Err(DiscoveryError::NoClaim { .. })), "{mistyped:?}");
    hosts[1].approve_store(HostId(2), store).unwrap();
    hosts.open(3, |_| {});
    hosts.expect_mesh(&[1, 22, 3]);
    for slot in [1, 3] {
        wait_for("new store", || hosts[slot].peer_store(HostId(2)) == Some(store));
        assert_eq!(hosts.expect(slot, 2, |_| true).conflict, None);
    }
}

fn a_copied_directory_does_not_displace_a_running_host(mut hosts: Deployment) {
    hosts.open(1, |_| {});
    hosts.join(2, 1);
    hosts.expect_mesh(&[1, 2]);
    hosts.close(2);
    hosts.dirs.insert(12, temp_dir());
    copy_dir(hosts.dirs[&2].path(), hosts.dirs[&12].path());
    hosts.open(2, |_| {});
    hosts.expect_mesh(&[1, 2]);
    hosts.open(12, |_| {});
    hosts.expect_refusals(12);
    assert_eq!(hosts.expect(1, 2, |host| host.connected).address, Some(hosts[2].local_address().into()));
}

fn a_retired_host_stays_out_when_it_returns(mut hosts: Deployment) {
    hosts.start_three();
    hosts.join(4, 1);
    hosts.expect_mesh(&[1, 2, 3, 4]);
    assert!(matches!(hosts[1].retire_host(HostId(1)), Err(DiscoveryError::InUse(_))));
    assert!(matches!(hosts[1].retire_host(HostId(2)), Err(DiscoveryError::InUse(_))));
    assert!(matches!(hosts[1].retire_host(HostId(9)), Err(DiscoveryError::UnknownHost(_))));
    // Host 3 misses the retirement, and still gossips the retired host's record.
    hosts.close(3);
    hosts.close(4);
    (0..2).for_each(|_| hosts[1].retire_host(HostId(4)).unwrap());
    hosts.expect(2, 4, |host| host.retired);
    let first = hosts.close(1);
    hosts.open(1, |host| host.config.listen_address = first);
    assert!(hosts[1].hosts()[3].retired);
    hosts.join(4, 1);
    hosts.open(3, |_| {});
    hosts.join(14, 2);
    hosts[2].set_peer_address(HostId(4), hosts[4].local_address());
    hosts.expect_refusals(4);
    hosts.expect_refusals(14);
    for on in 1..=3 {
        assert_eq!(hosts.expect(on, 4, |host| host.retired && !host.connected).address, None);
    }
    hosts.replicate(&[1, 2, 3]);
}

#[test]
fn a_stranger_needs_a_certificate_of_the_deployment() {
    let mut hosts = Deployment::new(true);
    hosts.open(1, |host| host.options.tls = host.options.tls.take().map(|tls| tls.with_mode(TlsMode::Dial)));
    let first = hosts[1].local_address();
    let stranger = |host: &mut Settings| {
        host.options.discovery.seeds = vec![first.into()];
        host.config.peers.insert(HostId(1), first);
    };
    // The strangers use plaintext (which host 1 accepts only from static peers), another CA, or another deployment.
    hosts.open(2, |host| {
        stranger(host);
        (host.options.tls, host.options.discovery.insecure) = (None, true);
    });
    let other_ca = Authority::new().directory_for(5, hosts.deployment_id);
    hosts.open(3, |host| {
        stranger(host);
        host.options.tls = Some(TlsOptions::in_dir(&other_ca, HostId(3)));
    });
    let other_deployment = Authority::new().directory_for(5, 1);
    hosts.open(4, |host| {
        stranger(host);
        (host.config.deployment_id, host.options.tls) = (1, Some(TlsOptions::in_dir(&other_deployment, HostId(4))));
    });
    (2..=4).for_each(|slot| hosts.expect_refusals(slot));
    assert_eq!(hosts.ids(1), [1]);
    hosts.join(5, 1);
    hosts.expect_mesh(&[1, 5]);
    assert_eq!((hosts.ids(2), hosts.ids(5)), (vec![1, 2], vec![1, 5]));
}
