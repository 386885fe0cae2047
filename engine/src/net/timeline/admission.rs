//! Tells the transport which cluster and timeline the host belongs to, so that it refuses the handshakes of hosts that
//! belong to another.

use crate::state::HostShared;
use longboat_raft::HostId;
use longboat_transport::{Admission, Affiliation};
use std::sync::Weak;

pub(super) struct HostAdmission(pub(super) Weak<HostShared>);

impl Admission for HostAdmission {
    fn affiliation(&self) -> Option<Affiliation> {
        self.0.upgrade()?.stores.timeline.affiliation()
    }

    fn is_member(&self, host: HostId) -> bool {
        let Some(own) = self.0.upgrade() else { return false };
        let is_planned = own.stores.timeline.record.as_ref().is_some_and(|record| record.plan.hosts.contains(&host));
        is_planned || own.stores.standing(host).is_some()
    }
}
