//! The name, help text and value of each metric of the engine.

use super::Activity;
use super::hottest::{NAMED_GROUPS, Rates};
use super::text::Exposition;
use crate::ops::admin;
use crate::{Direction, GroupSummary, HostInfo, Problem, ReplicaRole, TlsStatus};
use longboat_cluster::Node;
use longboat_engine::{Counted, HealthCause, HostHealth, HostShared, Operation};
use longboat_raft::Time;
use longboat_rsm::measure::FailureCause;
use longboat_transport::tcp::PeerStats;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::UNIX_EPOCH;

/// The inputs of one scrape.
pub(crate) struct Sample<'a> {
    pub(crate) shared: &'a HostShared,
    pub(crate) node: &'a Arc<Node>,
    pub(crate) info: HostInfo,
    pub(crate) groups: Vec<GroupSummary>,
    /// The hottest groups, by commits and by reads.
    pub(crate) hottest: [Rates; 2],
    pub(crate) peers: Vec<PeerStats>,
    pub(crate) tls: Option<TlsStatus>,
    pub(crate) is_draining: bool,
    pub(crate) external_clients: usize,
}

impl Sample<'_> {
    pub(crate) fn encode(&self) -> String {
        let mut out = Exposition::default();
        self.host(&mut out);
        if self.shared.metrics.is_recording() {
            self.requests(&mut out);
        }
        self.groups(&mut out);
        self.named_groups(&mut out);
        self.elections(&mut out);
        self.queues(&mut out);
        self.snapshots(&mut out);
        self.disk(&mut out);
        self.peers(&mut out);
        self.network(&mut out);
        super::cluster::add(self.node, &mut out);
        out.encode()
    }

    fn host(&self, out: &mut Exposition) {
        let info = &self.info;
        out.gauge("host_info", "Always 1. The labels are the host's ID and Longboat version.")
            .series(&[("host", &info.host.to_string()), ("version", env!("CARGO_PKG_VERSION"))], 1.0);
        out.gauge("host_failed", "Whether the host has stopped serving.").value(info.failed.is_some().into());
        out.gauge("host_draining", "Whether the host is draining.").value(self.is_draining.into());
        out.gauge(
            "host_health",
            "Always 1. The labels are the host's health and its cause, which is `none` if it is fit.",
        )
        .series(&labels(self.shared.own_health()), 1.0);
        out.gauge("upgrade_finalized", "Always 1. See `longboat_finalized_level`.")
            .value(info.upgrade_finalized.into());
        out.gauge("feature_level", "The feature level of the host's build.").value(crate::FEATURE_LEVEL.into());
        out.gauge("finalized_level", "The feature level below which the host refuses other builds.")
            .value(info.finalized_level.into());
        out.gauge("external_clients", "The external clients that are connected to the endpoint.")
            .value(self.external_clients as u64);
        out.counter("events_dropped_total", "Events that a slow event listener missed.").value(info.events_dropped);
    }

    fn requests(&self, out: &mut Exposition) {
        let Activity { proposals, reads, fsyncs, applies, applied_entries, .. } = Activity::of(self.shared);
        out.histogram(
            "proposal_duration_seconds",
            "Time from submitting a command on this host until it is applied here.",
            &proposals,
        );
        out.histogram("read_duration_seconds", "Time from `read` or `read_index` until the answer, per query.", &reads);
        out.histogram("fsync_duration_seconds", "Time to encode, write and sync a batch of the log.", &fsyncs);
        out.histogram("apply_duration_seconds", "Time for a state machine to apply a batch of entries.", &applies);
        out.counter(
            "applied_entries_total",
            "Entries applied by all replicas, including replays and Raft's own entries.",
        )
        .value(applied_entries);
        let slow = |operation| self.shared.metrics.slow_requests(operation);
        out.counter("slow_requests_total", "Each `proposal` and `read` that took `metrics.slow_request_ms` or longer.")
            .by("operation", [("proposal", slow(Operation::Proposal)), ("read", slow(Operation::Read))]);
        let mut failures =
            out.counter("request_failures_total", "Each `proposal` and `read` that was refused or failed.");
        for (operation, name) in [(Operation::Proposal, "proposal"), (Operation::Read, "read")] {
            for &cause in FailureCause::ALL {
                let count = self.shared.metrics.failures(operation, cause);
                failures.series(&[("cause", cause.label()), ("operation", name)], count as f64);
            }
        }
    }

    fn groups(&self, out: &mut Exposition) {
        let (mut roles, mut problems) = ([0; ReplicaRole::ALL.len()], [0; Problem::ALL.len()]);
        let (mut leaderless, mut under_replicated, mut follower_lag, mut apply_lag, mut unapplied) = (0, 0, 0, 0, 0);
        for group in &self.groups {
            roles[group.role as usize] += 1;
            group.problem.into_iter().for_each(|problem| problems[problem as usize] += 1);
            if group.role != ReplicaRole::Stopped {
                let behind = group.commit.0.saturating_sub(group.applied.0);
                leaderless += u64::from(group.leaderless);
                under_replicated += u64::from(group.under_replicated);
                (follower_lag, apply_lag) = (group.lag.max(follower_lag), behind.max(apply_lag));
                unapplied += behind;
            }
        }
        out.gauge("replicas", "Local replicas by role, including `stopped`.")
            .by("role", ReplicaRole::ALL.iter().map(|role| role.name()).zip(roles));
        out.gauge("replica_problems", "Local replicas by their most serious problem.")
            .by("problem", Problem::ALL.iter().map(|problem| problem.name()).zip(problems));
        out.gauge("quiesced_replicas", "Local replicas that are quiesced.").value(self.info.quiesced);
        out.gauge(
            "leaderless_groups",
            "Groups whose local replica runs and knows no leader. Each host of a group counts it.",
        )
        .value(leaderless);
        out.gauge(
            "under_replicated_groups",
            "Groups led here with a voter that is unavailable, needs a snapshot, or is stuck for 10 s.",
        )
        .value(under_replicated);
        out.gauge("follower_lag_max_entries", "The largest lag of a follower behind a local leader.")
            .value(follower_lag);
        out.gauge("apply_lag_max_entries", "The most committed entries that one replica has yet to apply.")
            .value(apply_lag);
        out.gauge("unapplied_entries", "Committed entries that all replicas have yet to apply.").value(unapplied);
        out.gauge(
            "stalled_state_machines",
            "State machine calls that have exceeded `apply_stall_ms` or `snapshot_stall_ms`.",
        )
        .value(self.info.stalled.len() as u64);
        out.counter(
            "replica_failures_total",
            "Replicas stopped by an `invariant` violation or by their `state_machine`.",
        )
        .by("cause", [("invariant", self.info.violations), ("state_machine", self.info.machine_failures)]);
    }

    /// Adds the metrics that have a group ID as a label. A metric with no group to report gets one series without
    /// labels, so that the metric always exists.
    fn named_groups(&self, out: &mut Exposition) {
        let metrics = [
            ("hottest_group_commits_per_second", "Ten of the groups that commit the most entries here."),
            ("hottest_group_reads_per_second", "Ten of the groups that answer the most reads of any kind here."),
        ];
        for ((name, help), rates) in metrics.into_iter().zip(&self.hottest) {
            let mut hottest = out.gauge(name, help);
            rates.iter().for_each(|(group, rate)| hottest.series(&[("group", &group.to_string())], *rate));
            if rates.is_empty() {
                hottest.value(0);
            }
        }
        let rows = self.groups.iter().filter(|row| admin::is_unhealthy(row));
        let rows = admin::first(rows, NAMED_GROUPS, |row| (row.problem.is_none(), row.problem, row.group));
        let mut unhealthy =
            out.gauge("unhealthy_group", "1 for each of the ten local replicas with the most serious problems.");
        for row in &rows {
            let condition = if row.leaderless { "leaderless" } else { "under_replicated" };
            let problem = row.problem.map_or(condition, Problem::name);
            unhealthy.series(&[("group", &row.group.to_string()), ("problem", problem)], 1.0);
        }
        if rows.is_empty() {
            unhealthy.value(0);
        }
    }

    fn elections(&self, out: &mut Exposition) {
        let count = |event| self.shared.metrics.events(event);
        out.counter("pre_votes_total", "Times that a replica became a pre-candidate.").value(count(Counted::PreVote));
        out.counter("elections_total", "Times that a replica became a candidate.").value(count(Counted::Election));
        out.counter("elections_won_total", "Times that a replica became the leader.")
            .value(count(Counted::ElectionWon));
    }

    fn queues(&self, out: &mut Exposition) {
        let (shared, mut proposals, mut reads) = (self.shared, 0, 0);
        for group in shared.registry.running().into_iter().filter(|g| !shared.factories.is_catalog(g.group)) {
            group.queued(|inbox| {
                proposals += inbox.entries as u64;
                reads += inbox.reads.as_ref().map_or(0, |chunk| chunk.reads.len() as u64);
            });
        }
        out.gauge("queued_requests", "Each `proposal` and `read` that a step worker has not taken yet.")
            .by("operation", [("proposal", proposals), ("read", reads)]);
        out.gauge("receive_queue_bytes", "Received frames that wait for a step worker.")
            .value(shared.mailboxes.all_step().iter().map(|worker| worker.frame_bytes()).sum());
        out.gauge("unsynced_bytes", "Log writes that are not yet durable. Proposals pause at 64 MiB.")
            .value(shared.budgets.unsynced_bytes());
        out.gauge("log_memory_bytes", "Log entries and queued proposals held in memory.")
            .value(self.info.log_memory_bytes);
        out.gauge("log_memory_limit_bytes", "The log memory above which proposals are refused.")
            .value(shared.config.log_memory_bytes_max);
    }

    fn snapshots(&self, out: &mut Exposition) {
        let count = |event| self.shared.metrics.events(event);
        out.counter("snapshots_total", "Each completed `save`, `send` and `install` of a snapshot.").by(
            "operation",
            [
                ("save", count(Counted::SnapshotSaved)),
                ("send", count(Counted::SnapshotSent)),
                ("install", count(Counted::SnapshotInstalled)),
            ],
        );
        out.counter("snapshot_failures_total", "Each failed `save` (or export) and `send` of a snapshot.").by(
            "operation",
            [("save", count(Counted::SnapshotSaveFailed)), ("send", count(Counted::SnapshotSendFailed))],
        );
        let transfers = self.shared.transfers.list();
        let active = |direction| transfers.iter().filter(|transfer| transfer.direction == direction).count() as u64;
        out.gauge("snapshot_transfers", "Snapshot transfers in progress: `send` and `receive`.")
            .by("direction", [("send", active(Direction::Sending)), ("receive", active(Direction::Receiving))]);
    }

    fn disk(&self, out: &mut Exposition) {
        let (shared, log) = (self.shared, &self.info.log);
        if let Some(free) = shared.budgets.disk_free_bytes() {
            out.gauge("disk_free_bytes", "The free space of the data or the journal directory, whichever is less.")
                .value(free);
        }
        out.gauge("disk_reserve_bytes", "The free space below which proposals are refused.")
            .value(shared.config.disk_reserve_bytes);
        out.gauge("log_bytes", "The size of the live journal and of the retained log outside it.").value(log.log_bytes);
        out.gauge("journal_bytes", "The size of the journal's `live` and `archived` segments.")
            .by("state", [("live", log.live_bytes), ("archived", log.archived_file_bytes)]);
        out.gauge("journal_pressure_ratio", "Live segments relative to `journal_bytes_max`. Proposals pause at 3.")
            .series(&[], f64::from(log.pressure_percent) / 100.0);
        out.counter("journal_written_bytes_total", "Bytes written to the journal.").value(log.journal_bytes_written);
        out.counter("appended_entries_total", "Entries appended to the log.").value(log.entries);
        let since = shared.peers.writing_since.load(Relaxed);
        let nanos = if since == 0 { 0 } else { shared.clock.now().nanos_since(Time(since)) };
        out.gauge("fsync_pending_seconds", "The age of the oldest log write that is not yet durable.")
            .series(&[], nanos as f64 / 1e9);
    }

    fn peers(&self, out: &mut Exposition) {
        let mut sharing = self.shared.peers.all();
        sharing.retain(|peer| peer.shares.load(Relaxed) > 0);
        out.gauge("peer_up", "1 for a peer that shares groups with this host, or 0 while it is suspected.")
            .by("peer", sharing.iter().map(|peer| (peer.host, u64::from(!peer.suspected.load(Relaxed)))));
        let mut health = out.gauge("peer_health", "Always 1. The labels are the peer's health as this host knows it.");
        for peer in &sharing {
            let [cause, state] = labels(self.shared.health_of(peer.host));
            health.series(&[cause, ("peer", &peer.host.to_string()), state], 1.0);
        }
        out.gauge("peer_groups", "Local replicas whose group has a member on the peer.")
            .by("peer", sharing.iter().map(|peer| (peer.host, peer.shares.load(Relaxed))));
        out.gauge("peer_connected", "Whether an outbound connection to the peer is established.")
            .by("peer", self.peers.iter().map(|peer| (peer.host, u64::from(peer.connected))));
        out.gauge("peer_send_queue_bytes", "Frames that wait to be sent to the peer.")
            .by("peer", self.peers.iter().map(|peer| (peer.host, peer.queued_bytes)));
        out.counter("peer_sent_bytes_total", "Bytes sent to the peer, without frame headers.")
            .by("peer", self.peers.iter().map(|peer| (peer.host, peer.bytes_sent)));
    }

    fn network(&self, out: &mut Exposition) {
        let (info, stats, counters) = (&self.info, &self.info.transport, &self.shared.counters);
        out.counter(
            "network_bytes_total",
            "Bytes exchanged with all peers, without frame headers: `send` and `receive`.",
        )
        .by("direction", [("send", stats.bytes_sent), ("receive", stats.bytes_received)]);
        out.counter("connections_total", "Connections that were established.").value(stats.connected);
        out.counter("connection_errors_total", "Connections closed after a failed handshake or an invalid frame.")
            .value(stats.closed_bad);
        out.counter(
            "dropped_frames_total",
            "Dropped frames: `send_queue_full`, `receive_queue_full`, `unreachable`, `rollback_check` or `malformed`.",
        )
        .by(
            "cause",
            [
                ("send_queue_full", stats.dropped_full),
                ("receive_queue_full", counters.dropped_full.load(Relaxed)),
                ("unreachable", stats.dropped_unreachable),
                ("rollback_check", counters.dropped_doubted.load(Relaxed)),
                ("malformed", info.bad_frames),
            ],
        );
        out.counter(
            "dropped_messages_total",
            "Ignored Raft messages: for an `unknown_replica`, from a `fenced` one, or of another `epoch` or origin.",
        )
        .by(
            "cause",
            [("unknown_replica", info.dropped_unknown), ("fenced", info.dropped_fenced), ("epoch", info.dropped_epoch)],
        );
        if let Some(tls) = &self.tls {
            out.gauge(
                "tls_certificate_expiry_timestamp_seconds",
                "When the host's certificate or one of its CAs expires.",
            )
            .value(tls.expires.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs());
            out.gauge(
                "tls_certificate_renewal_timestamp_seconds",
                "When to renew a certificate: 14 days before it expires, or a quarter of its lifetime if that is less.",
            )
            .value(tls.renewal_due.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs());
            out.gauge("tls_plaintext_connections", "Established connections without TLS, during a migration.")
                .value(tls.plaintext_connections as u64);
        }
    }
}

fn labels(health: HostHealth) -> [(&'static str, &'static str); 2] {
    [("cause", health.cause().map_or("none", HealthCause::name)), ("state", health.state())]
}
