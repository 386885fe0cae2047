//! The checks after the faults have healed and the clients have stopped.

use super::workload::Workload;
use longboat_range_sim::RETRY_NANOS;

impl Workload {
    pub(super) async fn check_convergence(&self, has_watch: bool) {
        self.sim.hosts().iter().for_each(|host| drop(host.node.placement().resume()));
        self.await_current_caches().await;
        self.write_all_keys().await;
        self.await_current_caches().await;
        // A write with an unknown outcome may still be applied, and is then missing only from the rows that were read
        // before.
        let contents = self.read_all_keys().await;
        self.checker.borrow().check().unwrap();
        let lack = || match &*self.subscription.borrow() {
            Some(subscription) => subscription.lacks(&contents),
            None => has_watch.then(|| "the watch is not created".to_owned()),
        };
        while let Some(lack) = lack() {
            self.sim.awaits(lack);
            self.sim.pause(RETRY_NANOS).await;
        }
        self.come_to_rest().await;
    }
}
