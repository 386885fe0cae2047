//! Serde for [`Membership`]. Deserializing checks its invariants.

use super::{Member, Membership};
use crate::ids::{Index, ReplicaId};
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::{BTreeMap, BTreeSet};

/// The serialized fields. Binary formats depend on their order.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Membership", rename = "Membership")]
struct Fields {
    voters: BTreeSet<ReplicaId>,
    outgoing: BTreeSet<ReplicaId>,
    learners: BTreeSet<ReplicaId>,
    learners_next: BTreeSet<ReplicaId>,
    auto_leave: bool,
    witnesses: BTreeSet<ReplicaId>,
    promotions: BTreeMap<ReplicaId, Option<ReplicaId>>,
    hosts: BTreeMap<ReplicaId, Member>,
    removed: BTreeSet<ReplicaId>,
    change_id: Index,
}

impl Serialize for Membership {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Fields::serialize(self, serializer)
    }
}

/// Accepts a consistent membership, or the empty membership of a replica that is still joining.
impl<'de> Deserialize<'de> for Membership {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let membership = Fields::deserialize(deserializer)?;
        check(&membership).map_err(|problem| D::Error::custom(format_args!("invalid membership: {problem}")))?;
        Ok(membership)
    }
}

fn check(m: &Membership) -> Result<(), String> {
    if *m == (Membership { change_id: m.change_id, ..Membership::default() }) {
        return Ok(());
    }
    if !m.is_consistent() {
        return Err("it needs a voter, and each member needs one role and an ID that is not zero or removed".to_owned());
    }
    if let Some(id) = m.promotions.keys().find(|id| !m.learners.contains(id) && !m.learners_next.contains(id)) {
        return Err(format!("replica {id} awaits promotion, but is not a non-voting member"));
    }
    match m.hosts.keys().find(|id| !m.contains(**id)) {
        Some(id) => Err(format!("replica {id} has a host, but is not a member")),
        None => Ok(()),
    }
}
