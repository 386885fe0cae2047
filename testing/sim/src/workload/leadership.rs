//! The operator drains and undrains hosts, and enables leader balancing.
//!
//! Some runs end while some or all hosts are still draining. The groups of those hosts must make progress and quiesce
//! like any other group. So must the groups of a run with balancing.
//!
//! Invariant: this draws only from its own generator, and only for seeds from [`FIRST_SEED`] on, so that regression
//! seeds keep their behaviour.

use crate::swarm::Swarm;
use crate::world::World;
use longboat_engine::Balancing;
use longboat_raft::Rng;

/// The first seed whose operator drains and balances.
pub const FIRST_SEED: u64 = 1_000_000;

/// How the operator of one run moves leaders.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeadershipPlan {
    rng: Rng,
    /// The chance per operation that a host is drained or undrained, in 1,000.
    toggle_permille: u32,
    balancing: Option<Balancing>,
    /// Whether the hosts are undrained when the faults heal.
    undrains: bool,
}

impl Swarm {
    /// Enables draining and balancing for seeds from [`FIRST_SEED`] on.
    pub(crate) fn draw_leadership(&mut self, seed: u64) {
        let mut rng = Rng::new(seed.rotate_left(12) ^ 0xD8A1_BA1A);
        if seed >= FIRST_SEED && self.operations.is_on() {
            let (interval_nanos, tolerance_percent) = (rng.magnitude(100, 1_000) * 1_000_000, *rng.pick(&[0, 5, 50]));
            self.operations.leadership = Some(LeadershipPlan {
                toggle_permille: *rng.pick(&[0, 100, 300, 700]),
                balancing: rng.chance(600).then_some(Balancing { interval_nanos, tolerance_percent }),
                undrains: rng.chance(500),
                rng,
            });
        }
    }
}

impl World {
    /// Runs before each of the operator's operations.
    pub(crate) fn move_leaders(&mut self) {
        let is_healed = self.operator.settling.is_some();
        let Some(plan) = &mut self.operator.leadership else { return };
        let toggled = (!is_healed && plan.rng.chance(plan.toggle_permille)).then(|| plan.rng.pick(&self.hosts).id);
        let (balancing, undrains) = (plan.balancing, is_healed && plan.undrains);
        let running: Vec<_> =
            self.hosts.iter().filter_map(|h| Some(h.incarnation.as_ref()?.host.shared.clone())).collect();
        for shared in running {
            let (host, draining) = (shared.config.host, shared.leadership.is_draining());
            balancing.into_iter().for_each(|balancing| shared.leadership.balance(balancing));
            if toggled == Some(host) || (draining && undrains) {
                self.say(|_| format!("host {host}: {}", if draining { "undrained" } else { "draining" }));
                shared.set_draining(!draining);
            }
        }
    }
}
