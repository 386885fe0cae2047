//! The ways in which a group differs from the policy. Health prints them, and the controller resolves them.

use super::{BrokenLink, Fault, Survey};
use longboat_engine::Problem;
use longboat_raft::HostId;
use longboat_transport::LinkFault;

/// One way in which a group differs from the policy. It contains no group ID, so that groups with the same differences
/// are reported together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Difference {
    Unanswered(HostId),
    DeclaredLost(HostId),
    Retired(HostId),
    Lost(HostId),
    /// The host's replica has fenced, and so ignores, the quorum that serves the group.
    Dissenting(HostId),
    /// The first host reports that its link to the second is broken.
    Cut(HostId, HostId),
    Absent(HostId),
    Stopped(HostId),
    Failed(HostId, Fault),
    Reported(HostId, Problem),
    CatchingUp,
    FewVoters {
        has: usize,
        needs: usize,
    },
    /// A recovery or a restore has reduced the group's number of voters, and no catalog says how many voters the group
    /// needs.
    Reduced {
        has: usize,
    },
    /// The group has voters to spare, or is a catalog that can have five voters.
    Resize {
        has: usize,
        needs: usize,
    },
    /// A voter could move to a zone with fewer voters.
    Crowded {
        /// The group may have had the better spread before, so that regaining the spread is a repair.
        is_lost: bool,
        /// The failure of one zone would stop the group.
        is_fatal: bool,
    },
    /// One zone has half of the group's voters, although the group spans three zones or has lost a zone. No other zone
    /// has a free host, except a host that does not take the group.
    Lopsided(Option<HostId>),
    Electing,
    /// A restore or a recovery of an ancestor has superseded the group.
    Displaced,
    /// The catalog expects the group, but has no record of its hosts.
    Unplaced,
    /// The catalog records that the group is being created, and the group has not served yet.
    Creating,
    Deleting,
    /// The member on this host awaits its promotion.
    Joining(HostId),
    /// The group is in a joint configuration that only the application ends.
    Joint,
    /// The host has another group with the same ID.
    Twin(HostId),
    /// The host has a replica that is not a member.
    Outsider(HostId),
    /// The host has a replica that is not a member, and the catalog has confirmed that the replica is stray.
    Stray(HostId),
    /// Like `Stray`, but the host will delete the replica, because the replica was removed and a factory manages it.
    Leftover(HostId),
    /// Like `Outsider`, `Stray` or `Leftover`, but the members may lack the state that the replica has.
    Reserve(HostId),
    /// The host has a former member that has fenced every quorum of the voters that it knows.
    OnlyCopy {
        host: HostId,
        /// A fenced voter is still a member, so the fenced voters were not repaired one by one.
        is_contested: bool,
    },
}

impl Difference {
    /// Whether the difference leaves the group with all the redundancy that it had.
    pub(crate) fn is_warning(self) -> bool {
        match self {
            Self::Crowded { is_lost, is_fatal } => !(is_lost && is_fatal),
            other => matches!(other, Self::Resize { .. } | Self::Lopsided(_)) || other.is_unfinished(),
        }
    }

    /// Whether the difference is a change that has begun. A survey cannot tell how long ago the change began.
    pub(crate) fn is_unfinished(self) -> bool {
        matches!(self, Self::Creating | Self::Deleting | Self::Joining(_) | Self::Joint)
    }

    /// The host, if it answers and has failed to run its member. The controller replaces the member after the repair
    /// delay.
    pub(crate) fn failing_host(self) -> Option<HostId> {
        if let Self::Failed(host, _) | Self::Absent(host) = self { Some(host) } else { None }
    }

    /// The host, if its member runs but does not serve.
    pub(crate) fn stuck_host(self) -> Option<HostId> {
        use Problem::{DiskFull, MachineStalled, WorkerStalled};
        if let Self::Reported(host, MachineStalled | WorkerStalled | DiskFull) = self { Some(host) } else { None }
    }

    pub(crate) fn fault(self) -> Option<(HostId, Fault)> {
        if let Self::Failed(host, fault) = self { Some((host, fault)) } else { None }
    }

    pub(crate) fn is_quarantine(self) -> bool {
        matches!(self, Self::Failed(_, Fault::Corrupt | Fault::Violation))
    }

    pub(crate) fn host(self) -> Option<HostId> {
        match self {
            Self::Unanswered(host) | Self::Lost(host) | Self::Absent(host) | Self::Stopped(host) => Some(host),
            Self::DeclaredLost(host) | Self::Retired(host) | Self::Failed(host, _) | Self::Joining(host) => Some(host),
            Self::Reported(host, _) | Self::Twin(host) | Self::Outsider(host) | Self::Stray(host) => Some(host),
            Self::Dissenting(host) | Self::Cut(_, host) | Self::Reserve(host) | Self::OnlyCopy { host, .. } => {
                Some(host)
            }
            Self::CatchingUp | Self::FewVoters { .. } | Self::Resize { .. } | Self::Crowded { .. } | Self::Electing => {
                None
            }
            Self::Leftover(host) => Some(host),
            Self::Lopsided(refusing) => refusing,
            Self::Creating | Self::Deleting | Self::Joint | Self::Displaced | Self::Unplaced | Self::Reduced { .. } => {
                None
            }
        }
    }

    /// Why the host in this difference gives no answer, although the host responds.
    fn link_fault(self, survey: &Survey) -> Option<&LinkFault> {
        if let Self::Unanswered(host) = self { survey.link_faults.get(&host) } else { None }
    }

    fn broken_link(self, survey: &Survey) -> Option<&BrokenLink> {
        if let Self::Cut(from, to) = self { survey.mesh.broken_between(from, to) } else { None }
    }

    /// The remedy for the host in this difference, if the host responds but gives no answer.
    pub(crate) fn link_remedy(self, survey: &Survey) -> Option<String> {
        let fault = self.link_fault(survey).map(|fault| fault.remedy().to_owned());
        fault.or_else(|| self.broken_link(survey).map(BrokenLink::remedy))
    }

    /// What to do while the group has a quorum, and there is no link fault.
    pub(crate) fn remedy(self) -> String {
        match self {
            Self::Unanswered(host) => {
                format!(
                    "start or reconnect host {host}; if it is lost for good, run `longboat decommission {host}`, which \
                     needs a spare host, or `longboat cluster replace {host}` if a new machine has its ID"
                )
            }
            Self::DeclaredLost(host) | Self::Retired(host) => {
                format!("wait for the controller, which needs a spare host, or run `longboat decommission {host}`")
            }
            Self::Lost(host) => format!("check `data_dir` on host {host}, and then run `longboat repair {host}`"),
            Self::Absent(host) => format!(
                "run `longboat repair {host}`; if that leaves the group out, fix the factory on host {host} and restart it, \
                 or wait for the controller, which needs a spare host"
            ),
            Self::Dissenting(host) => format!(
                "check `data_dir` on the other members' hosts; if it is right and the group has its earlier writes, run \
                 `longboat repair {host} --accept-data-loss`, which rebuilds the replica on host {host}; if they have \
                 begun the group anew on empty ones, keep the data on host {host}; {}",
                remedy_of_wrong_directories(host)
            ),
            Self::Cut(from, to) => format!("reconnect hosts {from} and {to}"),
            Self::Reserve(host) => format!(
                "keep the data on host {host} until the group has a leader and every member has its state; it may be the \
                 only copy"
            ),
            Self::OnlyCopy { host, is_contested: false } => format!(
                "{}; once you have checked that the group has its earlier writes, {}",
                Self::OnlyCopy { host, is_contested: true }.remedy(),
                Self::Outsider(host).remedy()
            ),
            Self::OnlyCopy { host, .. } => format!(
                "keep the data on host {host}, unless the group still has its earlier writes; if it has begun anew on \
                 empty directories, {}; only for directories that are lost for good, run `longboat cluster recover --lost \
                 HOSTS` on host {host}",
                remedy_of_wrong_directories(host)
            ),
            Self::Stopped(host) => format!(
                "restart the application on host {host}, which must start any replica without a factory; if a managed \
                 replica stays stopped, see \"Managed replicas that stay stopped\" in docs/reference/findings.md"
            ),
            Self::Failed(host, Fault::Start) => format!("fix what the log of host {host} names, and restart it"),
            Self::Failed(host, Fault::Machine) => Self::Reported(host, Problem::MachineFailed).remedy(),
            Self::Failed(host, Fault::Corrupt | Fault::Violation) => Self::Reported(host, Problem::Quarantined).remedy(),
            Self::Resize { .. } => "wait for the controller, and remove what it says it waits for".to_owned(),
            Self::Crowded { is_lost: true, .. } => {
                "start or add a host in another zone, or fix and restart the one on which the group has failed; then \
                 wait for the controller, which needs it to be up for the repair delay, or run \
                 `longboat rebalance`; if the only host there has a non-voting member, add a host or remove that member; if \
                 that zone is gone for good, run `longboat decommission` for its hosts"
                    .to_owned()
            }
            Self::Crowded { .. } => "run `longboat rebalance`, unless the groups are meant to stay where they are".to_owned(),
            Self::Reported(host, problem) => {
                format!("{}; `longboat group GROUP` on host {host} has the details", problem.remedy())
            }
            Self::CatchingUp => "wait if `longboat status` on the leader's host shows a transfer; otherwise `longboat group \
                                 GROUP` there shows which voter lags: check its host's log and disk, and that large \
                                 packets reach it".to_owned(),
            Self::Reduced { .. } => "once three hosts run, run `longboat rebalance --replicas 3`, or `longboat cluster init`".to_owned(),
            Self::FewVoters { needs, .. } => {
                format!(
                    "wait for the controller, which needs {needs} hosts, or ask for fewer with `longboat cluster set --replicas N`"
                )
            }
            Self::Twin(host) => format!(
                "keep one of the two; to give up the one on host {host}, run `longboat stop-replica GROUP` and \
                 `longboat remove-data GROUP --yes` on each of its hosts, except those that have the other group"
            ),
            Self::Outsider(host) => format!(
                "on host {host}, run `longboat stop-replica GROUP` if it runs, and `longboat remove-data GROUP --yes`"
            ),
            Self::Stray(_) => "run `longboat cluster cleanup --yes`, or leave out --yes to list them".to_owned(),
            Self::Leftover(host) => format!(
                "wait, since host {host} deletes it by itself; if this stays for minutes, check its log, and {}",
                Self::Outsider(host).remedy()
            ),
            Self::Displaced => "if that ancestor serves its keys, run `longboat cluster delete-group GROUP`; otherwise run \
                                `longboat cluster restore` with a backup".to_owned(),
            Self::Unplaced => "run `longboat cluster restore` with a backup, or `longboat cluster delete-group GROUP`".to_owned(),
            Self::Electing => Problem::NoLeader.remedy().to_owned(),
            Self::Lopsided(None) => "add a host in another zone, and run `longboat rebalance`".to_owned(),
            Self::Lopsided(Some(host)) => format!(
                "give host {host} the group's factory and have it accept new replicas, or {}",
                Self::Lopsided(None).remedy()
            ),
            Self::Creating => "wait; if this stays, start the group's hosts, and fix the failure that the log of the catalog's \
                               leader names; `longboat cluster delete-group GROUP` gives the group and its ID up".to_owned(),
            Self::Deleting => "wait; if this stays, run `longboat cluster delete-group GROUP`, which names the hosts that it \
                               waits for, and start or decommission them".to_owned(),
            Self::Joining(host) => format!(
                "wait for the controller, or run `longboat rebalance`; if this stays, fix what the log of host {host} \
                 or of the group's leader names, or have the application remove that member"
            ),
            Self::Joint => "have the application leave the joint configuration".to_owned(),
        }
    }

    pub(crate) fn cause(self, survey: &Survey) -> String {
        match self {
            Self::Unanswered(host) => match self.link_fault(survey) {
                Some(fault) => format!("host {host} {fault}"),
                None => format!("host {host} does not answer"),
            },
            Self::DeclaredLost(host) => format!("host {host} was declared lost"),
            Self::Retired(host) => format!("host {host} is retired"),
            Self::Lost(host) => format!("host {host} has lost its data directory"),
            Self::Dissenting(host) => format!(
                "host {host} ignores a majority of the voters, because their hosts have run on other data directories"
            ),
            Self::Cut(..) => self.broken_link(survey).map(BrokenLink::cause).unwrap_or_default(),
            Self::Absent(host) => format!("host {host} does not have its replica"),
            Self::Stopped(host) => format!("the replica on host {host} is stopped"),
            Self::Reported(host, problem) => format!("host {host} reports: {}", problem.description()),
            Self::Failed(host, Fault::Start) => format!("host {host} could not restart its replica"),
            Self::Failed(host, Fault::Machine) => Self::Reported(host, Problem::MachineFailed).cause(survey),
            Self::Failed(host, Fault::Corrupt | Fault::Violation) => {
                Self::Reported(host, Problem::Quarantined).cause(survey)
            }
            Self::Resize { has, needs } => format!("{has} voters exist, and {needs} are wanted"),
            Self::Crowded { is_fatal: true, .. } => {
                "one zone has so many voters that its failure would stop the group".to_owned()
            }
            Self::Crowded { .. } => "the voters could be spread over more zones".to_owned(),
            Self::CatchingUp => {
                "a voter is catching up from a snapshot, or has taken no entry for 10 seconds".to_owned()
            }
            Self::Reduced { has } => format!("a recovery or a restore has reduced the voters to {has}"),
            Self::FewVoters { has, needs } => format!("only {has} of {needs} voters exist"),
            Self::Twin(host) => format!("host {host} has a different group with the same ID"),
            Self::Unplaced => "no host has reported it since the catalog was rebuilt, restored or recovered".to_owned(),
            Self::Displaced => "a restore or a recovery may have returned its keys to an ancestor".to_owned(),
            Self::Outsider(host) | Self::Stray(host) | Self::Leftover(host) | Self::Reserve(host) => {
                format!("host {host} keeps a replica that is not a member")
            }
            Self::OnlyCopy { host, .. } => format!(
                "host {host} keeps a former member that may have the only copy of the earlier writes, because the hosts \
                 of most voters have run on other data directories"
            ),
            Self::Electing => "no election has succeeded yet".to_owned(),
            Self::Lopsided(None) => Self::Crowded { is_lost: false, is_fatal: true }.cause(survey),
            Self::Lopsided(Some(host)) => format!(
                "{}, and host {host} in another zone lacks its factory or refuses new replicas",
                Self::Lopsided(None).cause(survey)
            ),
            Self::Creating => "the creation has not finished".to_owned(),
            Self::Deleting => "the deletion has not finished".to_owned(),
            Self::Joining(host) => {
                format!("the new member on host {host} has not caught up, and may hold up other changes")
            }
            Self::Joint => "a joint configuration holds up other changes".to_owned(),
        }
    }
}

/// What to do if a group has restarted from scratch without `host`, which may have been behind the other members.
fn remedy_of_wrong_directories(host: HostId) -> String {
    format!(
        "stop all hosts that run on wrong directories, and then start them on their own, which may have writes that \
         host {host} lacks"
    )
}
