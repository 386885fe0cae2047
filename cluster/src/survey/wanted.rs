//! Compares a group that has a leader with the policy: its number of voters, and their spread over the zones.

use super::listing::Expected;
use super::{CatalogAccess, Difference, Judged, Survey};
use longboat_raft::{GroupId, HostId, ReplicaId};
use std::collections::{BTreeMap, BTreeSet};

/// The voters of a group in each zone.
type Counts<'a> = BTreeMap<&'a Option<String>, usize>;

impl Judged<'_> {
    pub(super) fn voter_difference(&self, survey: &Survey, expected: Option<&Expected>) -> Option<Difference> {
        let (members, epoch) = (self.membership()?, self.epoch()?);
        let has = members.voters.len();
        if Some(self.group) == survey.catalog {
            let needs = self.catalog_voters(survey);
            // Three voters are redundant, so a catalog that is merely growing beyond three is no error.
            let difference = if has < needs.min(3) {
                Difference::FewVoters { has, needs }
            } else {
                Difference::Resize { has, needs }
            };
            return (has != needs).then_some(difference);
        }
        // Only a factory can add a replica, and a group with a witness keeps its size.
        if self.is_catalog() || !members.witnesses.is_empty() || (self.machine().is_none() && !expected?.is_managed) {
            return None;
        }
        if survey.listing.access == CatalogAccess::Absent {
            let hosts = survey.directory.iter().filter(|entry| !survey.departures.is_retired(entry.host));
            let is_reduced = self.sightings.iter().any(|own| own.row.seems_reduced && own.shape.members == *members);
            return (is_reduced && hosts.count() > has).then_some(Difference::Reduced { has });
        }
        let policy = survey.listing.policy?.replicas;
        let needs = policy.or_else(|| expected?.voters_to_regain(epoch))?;
        if has < needs {
            return Some(Difference::FewVoters { has, needs });
        }
        (has > needs && policy.is_some()).then_some(Difference::Resize { has, needs })
    }

    /// The catalog grows to 1, 3 or 5 voters as hosts answer, and shrinks only as they leave, or if fewer voters
    /// survive the failure of a zone better.
    fn catalog_voters(&self, survey: &Survey) -> usize {
        let odd = |hosts: usize| match hosts {
            0..3 => 1,
            3..5 => 3,
            _ => 5,
        };
        let is_voter = |host| self.voter_hosts().any(|own| own == host);
        let counts =
            |host: &HostId| if is_voter(*host) { survey.ready(*host) } else { survey.accepting(*host) }.is_some();
        // A host without factories normally gives up its catalog voter, but keeps it while another voter is down.
        let are_all_up = self.voter_hosts().all(|host| survey.ready(host).is_some());
        let stays = |host: &HostId| {
            survey.departures.stays(*host) && (!survey.is_front_end(*host) || (is_voter(*host) && !are_all_up))
        };
        let up: BTreeSet<_> = survey.reports.keys().copied().filter(counts).filter(stays).collect();
        let (voters, mut staying) = (self.voter_hosts().count(), up.clone());
        staying.extend(self.voter_hosts().filter(stays));
        // Four voters tolerate no more failures than three. Two voters are kept, because the second voter holds another
        // copy.
        let most = staying.len().min(voters);
        let kept = odd(most).max(most.min(2));
        // With three zones, no zone should hold a majority of the voters. No voter is given up for this rule while a
        // host is away.
        let (zoned, zones): (Vec<&HostId>, BTreeSet<&Option<String>>) =
            survey.staying_zones().filter(|(host, _)| stays(host)).unzip();
        let room = |zone| up.iter().filter(|host| survey.zones.get(host) == Some(zone)).count().min(2);
        let may_shrink = zones.len() >= 3 && staying.iter().chain(zoned).all(|host| up.contains(host));
        let usable = if zones.len() < 3 { up.len() } else { zones.into_iter().map(room).sum() };
        let fitting = odd(usable).max(odd(up.len().min(3)));
        if may_shrink { fitting } else { fitting.max(kept) }
    }

    /// Whether a voter could move to a zone with fewer voters, or should move but cannot.
    pub(super) fn zone_difference(&self, survey: &Survey) -> Option<Difference> {
        let counts = self.zone_counts(survey)?;
        let (machine, most) = (self.machine()?, counts.values().copied().max()?);
        let is_lost = Some(self.group) == survey.catalog || self.has_lost_zone(survey, &counts);
        let is_free = |host: HostId| {
            self.voter_hosts().all(|own| own != host)
                && !(Some(self.group) == survey.catalog && survey.is_front_end(host))
        };
        let could_take = |host| survey.ready(host).map_or(is_lost, |_| survey.host_layout(host).takes(machine));
        let emptier = survey.staying_zones().filter(|(_, zone)| counts.get(zone).copied().unwrap_or(0) + 1 < most);
        let mut free = emptier.map(|(host, _)| *host).filter(|host| is_free(*host));
        let is_fatal = 2 * most >= self.voter_hosts().count();
        if free.clone().any(could_take) {
            return Some(Difference::Crowded { is_lost, is_fatal });
        }
        let refusing = free.find(|host| survey.ready(*host).is_some());
        (is_fatal && (counts.len() >= 3 || (is_lost && refusing.is_some()))).then_some(Difference::Lopsided(refusing))
    }

    /// The former members of a crowded group. Each member is paired with every host in the group's fullest zones that
    /// could have the member's tombstone.
    pub(super) fn former_members(&self, survey: &Survey) -> Vec<(HostId, ReplicaId)> {
        let may_be_lost = |difference: &Difference| {
            matches!(difference, Difference::Crowded { is_lost: true, .. } | Difference::Lopsided(Some(_)))
        };
        let counts = self.differences.iter().any(may_be_lost).then(|| self.zone_counts(survey)).flatten();
        let Some((counts, members)) = counts.zip(self.membership()).filter(|_| !self.is_catalog()) else {
            return Vec::new();
        };
        let near = survey.zones.iter().filter(|(host, zone)| is_full(&counts, zone) && survey.ready(**host).is_some());
        near.flat_map(|(host, _)| members.removed.iter().map(|replica| (*host, *replica))).collect()
    }

    /// Whether the group may once have had a voter in a zone that now has fewer of its voters. Nothing records the
    /// group's former zones. But a former member leaves a tombstone on its host, and a split's child starts in the same
    /// zones as its parent. Without a catalog there is no policy to regain the zones.
    fn has_lost_zone(&self, survey: &Survey, counts: &Counts<'_>) -> bool {
        let is_near = |host: &HostId| survey.zones.get(host).is_some_and(|zone| is_full(counts, zone));
        let was_near = |replica: &ReplicaId| {
            survey.tombstones.contains(&(self.group, *replica))
                || self.sightings.iter().any(|left| left.row.replica == *replica && is_near(&left.host))
        };
        let is_as_crowded = |hosts: Vec<HostId>| {
            let in_zone = |zone| hosts.iter().filter(|host| survey.zones.get(host) == Some(zone)).count();
            let is_among = |host| survey.zones.get(host).is_some_and(|zone| counts.contains_key(zone));
            hosts.iter().all(is_among)
                && counts.keys().map(|zone| in_zone(*zone)).max() >= counts.values().copied().max()
        };
        let is_parent_near =
            |parent| !survey.unspread.contains(&parent) && survey.hosts_of(parent).is_some_and(is_as_crowded);
        let parent = survey.listing.expected(self.group).and_then(|own| own.parent);
        let has_left_zone = self.membership().is_some_and(|members| !members.removed.iter().all(was_near));
        survey.listing.policy.is_some()
            && (has_left_zone || self.has_outgrown_spread(survey) || !parent.is_none_or(is_parent_near))
    }

    /// Whether the group's older voters could survive the failure of any zone, but the voters added later have ended
    /// that property.
    fn has_outgrown_spread(&self, survey: &Survey) -> bool {
        let zones = Vec::from_iter(self.voter_hosts().map(|host| survey.zones.get(&host)));
        let is_tolerant = |zones: &[Option<&Option<String>>]| {
            zones.iter().all(|own| 2 * zones.iter().filter(|zone| *zone == own).count() < zones.len())
        };
        let has_changed = self.sightings.iter().any(|own| !own.row.change_id.is_zero());
        has_changed && !is_tolerant(&zones) && (3..zones.len()).any(|older| is_tolerant(&zones[..older]))
    }

    /// `None` if no two voters share a zone, or if a voter's host has left or its zone is unknown.
    fn zone_counts<'a>(&self, survey: &'a Survey) -> Option<Counts<'a>> {
        let mut counts = Counts::new();
        for host in self.voter_hosts() {
            *counts.entry(survey.zones.get(&host)?).or_default() += 1;
        }
        counts.values().any(|count| *count > 1).then_some(counts)
    }

    fn voter_hosts(&self) -> impl Iterator<Item = HostId> + '_ {
        self.membership().into_iter().flat_map(|members| members.voters.iter().filter_map(|id| members.host_of(*id)))
    }
}

impl Survey {
    /// Finds the crowded groups that have lost a zone, and their descendants.
    pub(super) async fn find_unspread(&self) -> BTreeSet<GroupId> {
        if self.zones.is_empty() || self.listing.groups.iter().all(|(_, own)| own.parent.is_none()) {
            return BTreeSet::new();
        }
        let (mut lost, mut children) = (Vec::new(), BTreeMap::<_, Vec<_>>::new());
        let listing = self.each_group(|judged| {
            let Some(counts) = judged.zone_counts(self) else { return };
            if judged.has_lost_zone(self, &counts) && !self.untraced.contains(&judged.group) {
                lost.push(judged.group);
            } else if let Some(parent) = self.listing.expected(judged.group).and_then(|own| own.parent) {
                children.entry(parent).or_default().push(judged.group);
            }
        });
        listing.await;
        let mut unspread = BTreeSet::new();
        while let Some(group) = lost.pop() {
            unspread.insert(group);
            lost.extend(children.remove(&group).unwrap_or_default());
        }
        unspread
    }

    /// The hosts of a recorded group. The catalog hears of a change later than the replicas do.
    fn hosts_of(&self, group: GroupId) -> Option<Vec<HostId>> {
        let expected = self.listing.expected(group)?;
        let sightings = self.answers().filter_map(|(host, report)| report.sighting(host, group));
        let newest =
            sightings.filter(|own| expected.is_older_than(own)).max_by_key(|own| (own.row.epoch(), own.row.change_id));
        let hosts = newest.map(|own| own.shape.members.hosts.values().map(|member| member.host).collect());
        Some(hosts.unwrap_or_else(|| expected.hosts.clone()))
    }
}

/// Whether a zone has voters, and at most one fewer than any other zone. A move out of such a zone cannot have crowded
/// the group.
fn is_full(counts: &Counts<'_>, zone: &Option<String>) -> bool {
    counts.get(zone).is_some_and(|own| counts.values().all(|other| *other <= own + 1))
}
