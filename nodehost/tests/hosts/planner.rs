//! The pure planner: examples, and properties of its plans for random layouts.

use longboat::driven::Rng;
use longboat::planner::*;
use longboat::{GroupId, HealthCause, HostHealth, HostId, ReplicaId, ReplicaKind};

use std::collections::{BTreeMap, BTreeSet};

const KV: &str = "kv";

/// Hosts from 1, one in each of `zones`. An empty name is no zone.
fn hosts(zones: &[&str]) -> Layout {
    let mut layout = Layout::default();
    for (id, zone) in (1..).zip(zones) {
        let host = HostLayout::new([KV]);
        layout.hosts.insert(HostId(id), if zone.is_empty() { host } else { host.in_zone(*zone) });
    }
    layout
}

/// Groups from 1, all on the same hosts.
fn with_groups(mut layout: Layout, groups: u64, on: &[u64]) -> Layout {
    layout.groups.extend((1..=groups).map(|id| (GroupId(id), GroupLayout::new(KV, on.iter().copied().map(HostId)))));
    layout
}

fn options(replicas: Option<usize>, min_zones: Option<usize>) -> PlanOptions {
    let mut options = PlanOptions::default();
    (options.replicas, options.min_zones) = (replicas, min_zones);
    options
}

fn plan(layout: &Layout) -> Plan {
    layout.plan(&PlanOptions::default()).unwrap()
}

fn host(layout: &mut Layout, id: u64) -> &mut HostLayout {
    layout.hosts.get_mut(&HostId(id)).unwrap()
}

fn members(layout: &mut Layout, group: u64) -> &mut Vec<MemberLayout> {
    &mut layout.groups.get_mut(&GroupId(group)).unwrap().members
}

fn counts(layout: &Layout) -> Vec<usize> {
    layout.replica_counts().into_values().collect()
}

fn has_quorum(layout: &Layout, group: GroupId) -> bool {
    let voters = || layout.groups[&group].members.iter().filter(|member| member.kind != ReplicaKind::NonVoting);
    let running = voters().filter(|member| member.state == MemberState::Running && layout.hosts[&member.host].up);
    running.count() > voters().count() / 2
}

/// Applies a plan, and checks that each step is possible at its turn.
fn applied(layout: &Layout, plan: &Plan) -> Layout {
    let mut layout = layout.clone();
    for step in &plan.steps {
        let group = &layout.groups[&step.group];
        assert!(has_quorum(&layout, step.group), "no quorum before {step}");
        let mut lost = None;
        if let Action::Move { replica, from, .. } | Action::Remove { replica, from } = step.action {
            let member = group.members.iter().find(|member| member.replica == replica).unwrap();
            assert_eq!(member.host, from, "{step}");
            lost = (member.state == MemberState::Lost).then_some(replica);
        }
        if let Some(to) = step.action.target() {
            let host = &layout.hosts[&to];
            assert!(host.up && !host.leaving && host.machine_types.contains(group.machine_type.as_ref().unwrap()));
            assert!(group.members.iter().all(|m| m.host != to || Some(m.replica) == lost), "occupied: {step}");
        }
        layout.apply(step);
        assert!(has_quorum(&layout, step.group), "no quorum after {step}");
    }
    layout
}

fn voters_by_zone(layout: &Layout, group: &GroupLayout) -> BTreeMap<Option<String>, usize> {
    let mut zones = BTreeMap::new();
    for member in group.members.iter().filter(|member| member.kind != ReplicaKind::NonVoting) {
        *zones.entry(layout.hosts[&member.host].zone.clone()).or_default() += 1;
    }
    zones
}

/// Runs a property for many seeds. A failure prints its seed; the test has no other input.
fn for_seeds(seeds: u64, property: impl Fn(&mut Rng) + std::panic::RefUnwindSafe) {
    for seed in 0..seeds {
        assert!(std::panic::catch_unwind(|| property(&mut Rng::new(seed))).is_ok(), "seed {seed} failed");
    }
}

/// A healthy cluster whose groups crowd the first hosts.
fn random_layout(rng: &mut Rng, zones: u64) -> Layout {
    let count = rng.between(3, 12);
    let names: Vec<_> = (0..count).map(|_| format!("zone-{}", rng.below(zones))).collect();
    let mut layout = hosts(&names.iter().map(String::as_str).collect::<Vec<_>>());
    let used = rng.between(3, count);
    for id in 1..=rng.between(1, 50) {
        let (size, mut on) = (*rng.pick(&[1, 2, 3, 3, 3, 5]).min(&used), BTreeSet::new());
        while (on.len() as u64) < size {
            on.insert(HostId(rng.between(1, used)));
        }
        layout.groups.insert(GroupId(id), GroupLayout::new(KV, on));
    }
    layout
}

#[test]
fn without_zones_the_hosts_end_even_in_the_fewest_moves() {
    for_seeds(500, |rng| {
        let layout = random_layout(rng, 1);
        let (before, planned) = (counts(&layout), plan(&layout));
        let total: usize = before.iter().sum();
        let (low, high) = (total / before.len(), total.div_ceil(before.len()));
        let excess: usize = before.iter().map(|count| count.saturating_sub(high)).sum();
        let deficit: usize = before.iter().map(|count| low.saturating_sub(*count)).sum();
        assert_eq!(planned.steps.len(), excess.max(deficit));
        let after = applied(&layout, &planned);
        assert!(counts(&after).iter().all(|count| (low..=high).contains(count)));
        assert_eq!(plan(&after), Plan::default());
    });
}

#[test]
fn groups_end_spread_over_the_zones_and_each_zone_ends_even() {
    for_seeds(500, |rng| {
        let zones = rng.between(2, 5);
        let layout = random_layout(rng, zones);
        let planned = plan(&layout);
        assert_eq!(planned, plan(&layout.clone()));
        let after = applied(&layout, &planned);
        for (id, group) in &after.groups {
            assert_eq!(group.members.len(), layout.groups[id].members.len());
            let zones = voters_by_zone(&after, group);
            let free = after.hosts.iter().filter(|(id, _)| group.members.iter().all(|member| member.host != **id));
            for (_, host) in free {
                assert!(zones.get(&host.zone).unwrap_or(&0) + 1 >= *zones.values().max().unwrap(), "group {id}");
            }
        }
        let loads: Vec<_> = after.hosts.values().map(|host| &host.zone).zip(counts(&after)).collect();
        assert!(loads.iter().all(|(zone, load)| loads.iter().all(|other| other.0 != *zone || other.1 <= load + 1)));
        assert_eq!(plan(&after), Plan::default());
    });
}

#[test]
fn plans_for_damaged_clusters_are_safe_and_converge() {
    for_seeds(1500, |rng| {
        let zones = rng.between(1, 4);
        let mut layout = random_layout(rng, zones);
        for host in layout.hosts.values_mut() {
            (host.up, host.leaving) = (rng.chance(900), rng.chance(100));
            host.machine_types.extend(rng.chance(700).then(|| "other".to_owned()));
        }
        for group in layout.groups.values_mut() {
            group.machine_type = rng.pick(&[Some(KV), Some(KV), Some(KV), Some("other"), None]).map(str::to_owned);
            if let Some(member) = group.members.get_mut(2).filter(|_| rng.chance(200)) {
                member.kind = *rng.pick(&[ReplicaKind::Witness, ReplicaKind::NonVoting]);
            }
            for member in &mut group.members {
                if rng.chance(80) {
                    member.state = *rng.pick(&[MemberState::Lost, MemberState::Unavailable]);
                }
            }
        }
        let options = options(rng.chance(300).then(|| rng.between(1, 4) as usize), rng.chance(300).then_some(1));
        let Ok(mut planned) = layout.plan(&options) else { return };
        for _ in 0..3 {
            layout = applied(&layout, &planned);
            planned = layout.plan(&options).unwrap();
        }
        assert_eq!(planned.steps, []);
        for (id, group) in layout.groups.iter().filter(|(id, _)| planned.skipped.iter().all(|s| s.group != **id)) {
            let may_stay =
                |member: &MemberLayout| member.state != MemberState::Lost && !layout.hosts[&member.host].leaving;
            assert!(group.members.iter().all(may_stay), "group {id}");
            if group.machine_type.is_some() && group.members.iter().all(|member| member.kind != ReplicaKind::Witness) {
                let voters: usize = voters_by_zone(&layout, group).values().sum();
                assert_eq!(voters, options.replicas.unwrap_or(voters), "group {id}");
            }
        }
    });
}

#[test]
fn growing_to_five_hosts_and_decommissioning_one_moves_only_what_it_must() {
    for leaving in 1..=5 {
        let three = with_groups(hosts(&[""; 5]), 64, &[1, 2, 3]);
        let grow = plan(&three);
        assert_eq!(grow.steps.len(), 76);
        let five = applied(&three, &grow);
        let shrink = five.plan_decommission(HostId(leaving), &PlanOptions::default()).unwrap();
        assert_eq!(shrink.steps.len(), five.replica_counts()[&HostId(leaving)]);
        assert!(shrink.steps.iter().all(|step| step.reason == Reason::Decommission));
        let expected: Vec<_> = (1..=5).map(|id| if id == leaving { 0 } else { 48 }).collect();
        assert_eq!(counts(&applied(&five, &shrink)), expected);
    }
}

#[test]
fn a_hundred_thousand_groups_are_placed_and_spread_over_twice_the_hosts() {
    let zones: Vec<_> = ["a", "b", "c"].into_iter().cycle().take(120).collect();
    let mut layout = hosts(&zones[..60]);
    layout.place_groups((1..=100_000).map(GroupId), KV, 3, &options(None, Some(3))).unwrap();
    assert_eq!(counts(&layout), [5000; 60]);
    layout.hosts = hosts(&zones).hosts;
    let start = std::time::Instant::now();
    let planned = plan(&layout);
    println!("planned in {:?}", start.elapsed());
    assert_eq!(planned.steps.len(), 150_000);
    planned.steps.iter().for_each(|step| layout.apply(step));
    assert_eq!(counts(&layout), [2500; 120]);
    assert_eq!(plan(&layout), Plan::default());
}

#[test]
fn a_decommission_is_refused_for_hosts_zones_quorum_and_unmanaged_groups() {
    let refusal = |layout: &Layout| match layout.plan_decommission(HostId(3), &PlanOptions::default()) {
        Err(PlanError::Group { group: GroupId(1), reason, .. }) => reason,
        other => panic!("{other:?}"),
    };
    assert_eq!(refusal(&with_groups(hosts(&[""; 3]), 2, &[1, 2, 3])), SkipReason::TooFewHosts);

    let mut layout = with_groups(hosts(&["a", "b", "c", "a"]), 2, &[1, 2, 3]);
    assert_eq!(refusal(&layout), SkipReason::TooFewZones);
    assert_eq!(layout.plan_decommission(HostId(3), &options(None, Some(2))).unwrap().steps.len(), 2);
    let unknown = layout.plan_decommission(HostId(9), &PlanOptions::default());
    assert_eq!(unknown, Err(PlanError::UnknownHost(HostId(9))));

    (host(&mut layout, 2).up, host(&mut layout, 3).up) = (false, false);
    assert_eq!(refusal(&layout), SkipReason::NoQuorum);
    layout.groups.get_mut(&GroupId(1)).unwrap().machine_type = None;
    assert_eq!(refusal(&layout), SkipReason::Unmanaged);
}

#[test]
fn options_that_the_cluster_cannot_meet_are_refused() {
    let mut layout = with_groups(hosts(&["a", "a", "b"]), 1, &[1, 2, 3]);
    let before = layout.clone();
    assert!(matches!(
        layout.plan(&options(Some(4), None)),
        Err(PlanError::TooFewHosts { needed: 4, available: 3, .. })
    ));
    assert!(matches!(
        layout.plan(&options(None, Some(3))),
        Err(PlanError::TooFewZones { needed: 3, available: 2, .. })
    ));
    assert!(matches!(layout.plan(&options(Some(0), None)), Err(PlanError::InvalidOption { name: "replicas", .. })));
    let mut place = |name, replicas, zones| layout.place_group(GroupId(2), name, replicas, &options(None, zones));
    assert!(matches!(place(KV, 4, None), Err(PlanError::TooFewHosts { needed: 4, available: 3, .. })));
    assert!(matches!(place("other", 1, None), Err(PlanError::TooFewHosts { available: 0, .. })));
    assert!(matches!(place(KV, 3, Some(3)), Err(PlanError::TooFewZones { needed: 3, available: 2, .. })));
    assert_eq!(layout, before);
}

#[test]
fn a_new_group_goes_to_the_lightest_hosts_of_different_zones() {
    let mut layout = with_groups(hosts(&["a", "a", "a", "b", "b", "c"]), 2, &[1, 4]);
    host(&mut layout, 6).leaving = true;
    let chosen = layout.place_group(GroupId(9), KV, 2, &PlanOptions::default()).unwrap();
    assert_eq!(chosen, [HostId(2), HostId(5)]);
    assert_eq!(layout.place_group(GroupId(9), KV, 2, &PlanOptions::default()).unwrap(), chosen);
    assert_eq!(counts(&layout), [2, 1, 0, 2, 1, 0]);
}

#[test]
fn a_move_under_way_is_awaited_unless_its_target_cannot_finish_it() {
    let mut layout = with_groups(hosts(&[""; 4]), 2, &[1, 2, 3]);
    let mut new = MemberLayout::new(ReplicaId(4), HostId(4), ReplicaKind::NonVoting);
    new.change = Some(MemberChange::Promotion(Some(ReplicaId(3))));
    members(&mut layout, 1).push(new);
    assert_eq!(counts(&layout), [2, 2, 1, 1]);
    assert_eq!((plan(&layout).steps, plan(&layout).pending), (vec![], vec![GroupId(1)]));

    let breakages: [fn(&mut Layout); 3] = [
        |layout| host(layout, 4).up = false,
        |layout| host(layout, 4).leaving = true,
        |layout| members(layout, 1)[3].state = MemberState::Lost,
    ];
    for breakage in breakages {
        let mut layout = layout.clone();
        breakage(&mut layout);
        let first = plan(&layout).steps[0];
        let removal = Action::Remove { replica: ReplicaId(4), from: HostId(4) };
        assert_eq!((first.group, first.action, first.reason), (GroupId(1), removal, Reason::Abort));
    }
}

#[test]
fn a_repair_replaces_lost_replicas_in_place_and_lists_groups_without_a_quorum() {
    let mut layout = with_groups(hosts(&[""; 4]), 3, &[1, 2, 3]);
    for (group, member) in [(1, 2), (2, 2), (2, 1), (3, 1)] {
        members(&mut layout, group)[member].state = MemberState::Lost;
    }
    let planned = layout.plan_repair(HostId(3)).unwrap();
    let steps: Vec<_> = planned.steps.iter().map(|step| (step.group, step.action)).collect();
    assert_eq!(steps, [(GroupId(1), Action::Move { replica: ReplicaId(3), from: HostId(3), to: HostId(3) })]);
    let skipped: Vec<_> = planned.skipped.iter().map(|skipped| (skipped.group, skipped.reason)).collect();
    assert_eq!(skipped, [(GroupId(2), SkipReason::NoQuorum)]);
    host(&mut layout, 3).up = false;
    assert_eq!(layout.plan_repair(HostId(3)), Err(PlanError::HostDown(HostId(3))));
}

#[test]
fn a_repair_of_a_lost_host_asks_to_start_it_and_not_to_finish_a_decommission() {
    let mut layout = with_groups(hosts(&[""; 4]), 3, &[1, 2, 3]);
    host(&mut layout, 3).leaving = true;
    assert_eq!(layout.plan_repair(HostId(3)), Err(PlanError::HostLeaving(HostId(3))));
    host(&mut layout, 3).up = false;
    assert_eq!(layout.plan_repair(HostId(3)), Err(PlanError::HostDown(HostId(3))));
}

#[test]
fn groups_with_a_member_on_a_host_that_is_down_are_not_balanced() {
    let mut layout = with_groups(hosts(&[""; 4]), 4, &[1, 2, 3]);
    host(&mut layout, 3).up = false;
    let planned = plan(&layout);
    assert_eq!((planned.steps.len(), planned.unhealthy.len()), (0, 4));
}

fn slow(layout: &mut Layout, id: u64) {
    host(layout, id).health = HostHealth::Degraded(HealthCause::SlowDisk);
}

#[test]
fn a_host_with_a_slow_disk_gets_only_the_replicas_that_no_other_can_take() {
    let after_decommission = |zones: &[&str]| {
        let mut layout = with_groups(hosts(zones), 8, &[1, 2, 3]);
        slow(&mut layout, 4);
        assert!(plan(&layout).steps.iter().all(|step| step.action.target() != Some(HostId(4))));
        counts(&applied(&layout, &layout.plan_decommission(HostId(3), &PlanOptions::default()).unwrap()))
    };
    assert_eq!(after_decommission(&[""; 5]), [8, 8, 0, 0, 8]);
    assert_eq!(after_decommission(&[""; 4]), [8, 8, 0, 8]);
    assert_eq!(after_decommission(&["a", "b", "c", "c", "a"]), [4, 8, 0, 8, 4]);
}

#[test]
fn a_move_to_a_host_with_a_slow_disk_is_aborted_unless_the_next_plan_would_repeat_it() {
    let reasons = |count: usize, is_leaving| {
        let mut layout = with_groups(hosts(&vec![""; count]), 1, &[1, 2, 3]);
        let mut new = MemberLayout::new(ReplicaId(4), HostId(4), ReplicaKind::NonVoting);
        new.change = Some(MemberChange::Promotion(Some(ReplicaId(3))));
        members(&mut layout, 1).push(new);
        host(&mut layout, 3).leaving = is_leaving;
        slow(&mut layout, 4);
        Vec::from_iter(plan(&layout).steps.iter().map(|step| step.reason))
    };
    assert_eq!(reasons(5, true), [Reason::Abort, Reason::Decommission]);
    assert_eq!(reasons(4, false), [Reason::Abort]);
    assert_eq!(reasons(4, true), []);
}
