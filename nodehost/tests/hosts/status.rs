//! Status reports, diagnoses, their log lines and events, and what their tests share.

mod diagnoses;
mod events;
mod reports;

use crate::tls::{LOG, unique_id};
use longboat::*;
use tempfile::TempDir;
use testkit::*;

const GROUP: GroupId = GroupId(1);

/// A host whose log lines and events can be inspected. Its replicas have its ID.
struct Node {
    id: HostId,
    host: NodeHost,
    events: Events,
    dir: TempDir,
}

impl Node {
    fn new() -> Self {
        Self::with(|_| {})
    }

    fn with(change: fn(&mut NodeHostConfig)) -> Self {
        Self::open(unique_id(), temp_dir(), change)
    }

    fn open(id: HostId, dir: TempDir, change: fn(&mut NodeHostConfig)) -> Self {
        let (events, mut config) = (Events::default(), host_config(&dir, id.0));
        change(&mut config);
        Self {
            id,
            host: NodeHost::builder(config).listeners(events.listeners()).waive_catalog().open().unwrap(),
            events,
            dir,
        }
    }

    fn replica(&self) -> ReplicaId {
        ReplicaId(self.id.0)
    }

    fn config(&self) -> GroupConfig {
        let config = group_config(GROUP.0, self.id.0);
        GroupConfig { heartbeat_interval_ms: 50, quiesce_after_ms: 1000, compaction_overhead: 0, ..config }
    }

    fn start(&self, start: ReplicaStart) -> Group<List> {
        self.host.start_replica(start, self.config(), List::default).unwrap()
    }

    /// Starts another group, so that the host sends heartbeats.
    fn keep_busy(&self) {
        let config = GroupConfig { group: GroupId(99), ..self.config() };
        self.host.start_replica(bootstrap(&[self]), config, List::default).unwrap();
    }

    fn close(&self) {
        self.host.close(TIMEOUT).unwrap();
    }

    fn status(&self) -> ReplicaStatus {
        self.host.group_status(GROUP).unwrap().wait().unwrap()
    }

    fn await_status(&self, what: &str, is: impl Fn(&ReplicaStatus) -> bool) -> ReplicaStatus {
        until(what, || Some(self.status()).filter(&is))
    }

    /// The lines that this host's threads have logged and that contain `text`.
    fn lines(&self, text: &str) -> Vec<String> {
        let thread = format!("lb{}-", self.id);
        LOG.lock().iter().filter(|line| line.contains(&thread) && line.contains(text)).cloned().collect()
    }

    /// Waits for the warning about `problem`, without asking for any status.
    fn await_warning(&self, problem: Problem) -> String {
        let mut seen = 0;
        let line = until(problem.name(), || {
            // Shown if the test fails.
            for line in self.lines("").iter().skip(seen) {
                print!("{line}");
                seen += 1;
            }
            self.lines(&format!("problem=\"{problem}\" groups=")).pop()
        });
        assert!(line.contains("WARN") && line.contains(problem.description()) && line.contains("remedy="), "{line}");
        line
    }

    /// Waits for the warning, and then for a diagnosis whose cause contains `cause`.
    fn expect(&self, problem: Problem, cause: &str) -> Diagnosis {
        self.await_warning(problem);
        let is_it = |diagnosis: &Diagnosis| diagnosis.problem == problem && diagnosis.cause.contains(cause);
        until(cause, || self.status().diagnoses.into_iter().find(is_it))
    }

    fn await_healthy(&self) {
        self.await_status("recovery", |s| s.diagnoses.is_empty() && s.problem.is_none() && !s.under_replicated);
    }
}

fn connect(nodes: &[&Node]) {
    testkit::connect(nodes.iter().map(|node| &node.host));
}

fn bootstrap(nodes: &[&Node]) -> ReplicaStart {
    ReplicaStart::bootstrap(nodes.iter().map(|node| (node.replica(), node.id)))
}

/// Starts a group on three new hosts. The first is its preferred leader, and leads.
fn three_hosts() -> [Node; 3] {
    let nodes = [(); 3].map(|()| Node::new());
    let all = nodes.each_ref();
    connect(&all);
    for node in all {
        let config = GroupConfig { preferred_leader: all[0].replica(), ..node.config() };
        node.host.start_replica(bootstrap(&all), config, List::default).unwrap();
    }
    all[0].await_status("a settled leader", |status| is_settled(status, 2));
    nodes
}

fn is_settled(status: &ReplicaStatus, followers: usize) -> bool {
    let is_level = |f: &&FollowerStatus| f.state == FollowerState::Replicating && f.lag == 0;
    status.quiesced && status.followers.iter().filter(is_level).count() == followers
}

/// Waits until `problem` is the replica's main problem in both its status and its summary, and returns its diagnosis.
pub(crate) fn await_problem(host: &NodeHost, group: GroupId, problem: Problem) -> Diagnosis {
    until(problem.name(), || {
        let status = host.group_status(group).unwrap().wait().ok()?;
        let row = host.group_summaries().into_iter().find(|row| row.group == group)?;
        let agree = row.problem == Some(problem) && (row.role, row.replica) == (status.role, status.replica);
        status.diagnoses.into_iter().next().filter(|diagnosis| agree && diagnosis.problem == problem)
    })
}
