//! Serde for [`InitialMembers`]: a list of [`MemberInfo`].

use crate::group::members::{InitialMembers, MemberInfo, infos};
use longboat_raft::ReplicaKind;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

impl Serialize for InitialMembers {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        infos(&self.membership).serialize(serializer)
    }
}

/// Rejects a replica or host ID that is zero or listed twice.
impl<'de> Deserialize<'de> for InitialMembers {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut members = Self::default();
        for MemberInfo { replica, kind, host } in Vec::deserialize(deserializer)? {
            if replica.is_zero() || host.is_zero() {
                return Err(D::Error::custom(format_args!("replica {replica} on host {host}: IDs must not be zero")));
            }
            if members.membership.contains(replica) {
                return Err(D::Error::custom(format_args!("replica {replica} is listed twice")));
            }
            members = match kind {
                ReplicaKind::Voter => members.and_voter(replica, host),
                ReplicaKind::NonVoting => members.and_non_voting(replica, host),
                ReplicaKind::Witness => members.and_witness(replica, host),
            };
        }
        members.membership.check_distinct_hosts().map_err(D::Error::custom)?;
        Ok(members)
    }
}
