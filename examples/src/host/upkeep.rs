//! A thread that creates the catalog of a new cluster, and [reconciles](super::reconcile) the groups: when a request
//! waits for that, or a local replica is in an epoch in which it has not been done.

use super::Layout;
use super::cluster::{Cluster, Result};
use super::epochs::Epochs;
use super::machines::Machines;
use super::startup::Gate;
use longboat::ConfigFile;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often the thread looks whether the host has closed, a request waits, or the hosts of a new cluster have met.
const TICK: Duration = Duration::from_millis(100);
/// The time between two rounds. It doubles after each failure, up to the maximum.
const DELAY_MIN: Duration = Duration::from_secs(1);
const DELAY_MAX: Duration = Duration::from_secs(8);

struct Upkeep {
    cluster: Arc<Cluster>,
    machines: Arc<Machines>,
    gate: Arc<Gate>,
    layout: Layout,
    file: ConfigFile,
    /// Whether the last reconciliation has left something to do.
    is_unfinished: bool,
}

/// Starts the thread, which ends when the host closes.
pub(super) fn start(
    cluster: &Arc<Cluster>,
    machines: &Arc<Machines>,
    gate: &Arc<Gate>,
    layout: &Layout,
    file: &ConfigFile,
) -> std::io::Result<()> {
    let (cluster, gate, layout, file) = (cluster.clone(), gate.clone(), layout.clone(), file.clone());
    let upkeep = Upkeep { cluster, machines: machines.clone(), gate, layout, file, is_unfinished: false };
    std::thread::Builder::new().name("upkeep".into()).spawn(move || upkeep.run()).map(drop)
}

impl Upkeep {
    fn run(mut self) {
        let begun = Instant::now();
        let (mut due, mut delay, mut reported) = (begun, DELAY_MIN, None);
        while !self.cluster.is_stopped() {
            self.machines.follow_level(self.cluster.host());
            let is_wanted = self.cluster.lives.take_wanted();
            self.is_unfinished |= is_wanted;
            if self.gate.check().is_ok() && (is_wanted || due <= Instant::now()) {
                let (initialized, compared) = (self.initialize(), self.reconcile());
                let failure = initialized.and(compared).err().map(|error| error.to_string());
                if let Some(reason) = failure.as_ref().filter(|_| failure != reported && !self.cluster.is_stopped()) {
                    tracing::warn!("{reason}");
                }
                delay = if failure.is_none() { DELAY_MIN } else { DELAY_MAX.min(2 * delay) };
                let is_meeting = failure.is_none() && self.must_initialize() && begun.elapsed() < DELAY_MAX;
                due = Instant::now() + if is_meeting { TICK } else { delay };
                reported = failure;
            }
            std::thread::sleep(TICK);
        }
    }

    fn must_initialize(&self) -> bool {
        self.gate.is_founder() && !self.cluster.has_catalog()
    }

    fn initialize(&self) -> Result<()> {
        if self.must_initialize() {
            let initialized = self.cluster.initialize(&self.layout, self.file.options.discovery.gossip);
            initialized.map_err(|error| format!("cannot initialize the cluster yet: {error}"))?;
        }
        Ok(())
    }

    fn reconcile(&mut self) -> Result<()> {
        let local = Epochs::local(self.cluster.host(), self.file.host.host_id)?;
        if !self.is_unfinished && self.cluster.lives.settled().covers(&local) {
            return Ok(());
        }
        let result = self.cluster.reconcile();
        self.is_unfinished = result.is_err();
        Ok(result.map_err(|error| format!("cannot reconcile all groups and the slot map yet: {error}"))?)
    }
}
