//! Saves paused state machines into the host's spool, a few at a time. Pins pause only machines without views.
//!
//! Invariant: every paused state machine continues, because its pin is either exported or released.

use super::pins::Session;
use crate::Node;
use crate::backup::exports::at_once;
use crate::backup::service::on_pool;
use crate::backup::wait::TICK;
use futures_lite::future::or;
use longboat_engine::StatePin;
use longboat_raft::{GroupId, Index};
use std::sync::Arc;

/// How far a pin has been saved.
#[derive(Clone)]
pub(super) enum Save {
    None,
    Queued,
    Running,
    Done(Result<Index, String>),
}

/// The function that queues the save of `group`, once its pin has paused it.
pub(super) fn on_pause(node: &Arc<Node>, session: &Arc<Session>, group: GroupId) -> impl FnOnce() + Send + use<> {
    let node = Arc::downgrade(node);
    let session = Arc::downgrade(session);
    move || {
        let Some((node, session)) = node.upgrade().zip(session.upgrade()) else { return };
        let mut state = session.state.lock();
        let Some((_, save @ Save::None)) = state.pins.get_mut(&group) else { return };
        *save = Save::Queued;
        state.paused.push_back(group);
        if state.savers < at_once(node.host()) {
            state.savers += 1;
            drop(state);
            node.spawn(save_paused(Arc::clone(&node), session));
        }
    }
}

async fn save_paused(node: Arc<Node>, session: Arc<Session>) {
    while let Some((group, pin)) = next_paused(&session) {
        let outcome = save(&node, &session, &pin).await;
        if outcome.is_err() {
            pin.release();
        }
        if let Some((_, save)) = session.state.lock().pins.get_mut(&group).filter(|it| Arc::ptr_eq(&it.0, &pin)) {
            *save = Save::Done(outcome);
        }
    }
}

/// Takes the next queued pin and marks its save as running. If none is queued, decrements `savers`, since the calling
/// task then exits.
fn next_paused(session: &Session) -> Option<(GroupId, Arc<StatePin>)> {
    let mut state = session.state.lock();
    while let Some(group) = state.paused.pop_front() {
        if let Some((pin, save @ Save::Queued)) = state.pins.get_mut(&group) {
            *save = Save::Running;
            return Some((group, Arc::clone(pin)));
        }
    }
    state.savers -= 1;
    None
}

async fn save(node: &Node, session: &Arc<Session>, pin: &Arc<StatePin>) -> Result<Index, String> {
    let disk_runs_short = async {
        while !node.host().budgets.disk().needs_reclaim() {
            node.sleep(TICK).await.map_err(|error| error.to_string())?;
        }
        Err("the host's disk is short of space".to_owned())
    };
    let saved = async {
        let own = Arc::clone(session);
        on_pool(node, move || own.disk.create_dir_all(&own.dir)).await?;
        pin.export(session.dir.clone()).await.map_err(|error| pin.loss().unwrap_or(error).to_string())
    };
    or(disk_runs_short, saved).await.map_err(|reason| format!("cannot save the pinned state: {reason}"))
}
