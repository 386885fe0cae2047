//! A listener that records events.

use longboat::{GroupId, HostEvent, Listeners, ReplicaEvent, SystemEventListener};
use std::sync::{Arc, Mutex};

/// The events of a host. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Events(Arc<Mutex<Vec<HostEvent>>>);

impl SystemEventListener for Events {
    fn event(&self, event: &HostEvent) {
        self.0.lock().unwrap().push(event.clone());
    }
}

impl Events {
    /// The listeners with which to open the host.
    pub fn listeners(&self) -> Listeners {
        Listeners { system: Some(Arc::new(self.clone())), raft: None }
    }

    /// All events so far, in order.
    pub fn all(&self) -> Vec<HostEvent> {
        self.0.lock().unwrap().clone()
    }

    /// The events of one group's replica so far, in order.
    pub fn of(&self, id: u64) -> Vec<ReplicaEvent> {
        let of_group = |event: &HostEvent| match event {
            HostEvent::Replica { group, what, .. } if *group == GroupId(id) => Some(what.clone()),
            _ => None,
        };
        self.0.lock().unwrap().iter().filter_map(of_group).collect()
    }
}
