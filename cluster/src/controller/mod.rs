//! The controller, which keeps every group at its number of replicas without an operator.
//!
//! The controller runs on the catalog's leader, and resolves the differences that a survey lists. It stores nothing.
//!
//! Invariants:
//! - Each step is conditional on an epoch and a change ID, so a controller that has lost the leadership does no harm.
//! - It acts only while most of the hosts that have replicas answer, and replaces the replicas of only one host or zone
//!   at a time.
//! - A host or a failed replica is replaced only after one host's controller has seen it down for the whole repair
//!   delay. A host's absences add up, less the time for which it was back. The time of an outage does not count.
//! - It removes no voter of an application's group without a replacement, unless an operator has asked for that.
//! - It retires a host only to finish an operator's decommission.

mod decide;
mod failed;
mod history;
mod interrupted;
mod pace;
mod pooled;
mod replace;
mod status;
mod term;

pub use replace::{UndoAddress, serve_replacements};
pub(crate) use status::Trouble;
pub use status::{ControllerStatus, ControllerWait};

use crate::Node;
use longboat_io::Spawner;
use parking_lot::Mutex;
use std::sync::{Arc, OnceLock};

/// The state that this host's controller tasks share with the rest of the node.
#[derive(Default)]
pub(crate) struct Published {
    admitter: OnceLock<Arc<replace::Admitter>>,
    status: Mutex<ControllerStatus>,
    /// The downtimes and failures that this host observed when it was last the controller.
    history: Mutex<history::History>,
}

pub(crate) fn serve(node: &Arc<Node>) {
    failed::serve(node);
    crate::fenced::serve(node);
    status::serve(node);
}

/// Starts this host's tasks, which end when it closes. Call it once. The controller plans on `pool`.
pub fn start(node: &Arc<Node>, pool: Arc<dyn Spawner>) {
    node.spawn(crate::fenced::watch(Arc::clone(node), node.host().registry.groups().is_empty()));
    node.spawn(run_while_leader(Arc::clone(node), pool));
}

async fn run_while_leader(node: Arc<Node>, pool: Arc<dyn Spawner>) {
    while node.sleep(node.timing().tick / 2).await.is_ok() {
        if let Ok(catalog) = node.catalog()
            && let Some(term) = catalog.leader_term()
        {
            let controller = term::Controller::new(Arc::clone(&node), catalog, Arc::clone(&pool));
            pooled::run(Arc::clone(&pool), controller.run(term)).await;
        }
    }
}
