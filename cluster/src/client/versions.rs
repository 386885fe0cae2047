//! Keeps a command whose version is not finalized from reaching another host. That host may run an older build, which
//! would not recognize the command.

use super::message::{Action, Cause, Failure, Request};
use crate::rpc::Requester;
use crate::versions::{AskGroupVersion, GroupVersion};
use longboat_engine::state::registry::factories::Factories;
use longboat_raft::{GroupId, HostId};
use longboat_rsm::{Codec, Payload, RequestError};
use parking_lot::RwLock;
use std::any::TypeId;
use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

type CommandVersion = dyn Fn(&[u8]) -> Option<u32> + Send + Sync;

/// Where the clients of one state machine type learn the versions of their commands.
pub(super) struct CommandVersions {
    /// The state machine type. The host's factories of this type know the versions.
    machine_type: TypeId,
    /// The declared versions, by factory name. Most clients declare nothing, and so take no lock.
    declared: OnceLock<RwLock<BTreeMap<String, Declared>>>,
}

struct Declared {
    latest: u32,
    /// The highest version that a replica has reported as finalized. Only an external client relies on it.
    confirmed: AtomicU32,
    of_command: Box<CommandVersion>,
}

/// The command versions that a request needs, for each factory that may manage its group.
pub(super) struct Needs {
    group: GroupId,
    versions: Vec<(String, u32)>,
    /// The factory that adopts the group on this host, unless that factory has finalized the versions that the request
    /// needs. An older build may run the group by hand, or by a different factory.
    adopter: Option<String>,
    /// A declared version is not finalized. Its factory may adopt a group that an older build runs by hand.
    is_declared: bool,
}

impl CommandVersions {
    pub(super) fn of_type(machine_type: TypeId) -> Self {
        Self { machine_type, declared: OnceLock::new() }
    }

    pub(super) fn declare<C: Codec>(
        &self,
        factory: &str,
        latest: u32,
        needs: impl Fn(&C) -> u32 + Send + Sync + 'static,
    ) {
        let of_command = Box::new(move |payload: &[u8]| Some(needs(&C::decode(Payload::borrowed(payload)).ok()?)));
        let declared = Declared { latest, confirmed: AtomicU32::new(1), of_command };
        self.declared.get_or_init(RwLock::default).write().insert(factory.to_owned(), declared);
    }

    /// The version that an encoded command needs, if that was declared for `factory`.
    pub(super) fn declared(&self, factory: &str, command: &[u8]) -> Option<u32> {
        (self.declared.get()?.read().get(factory)?.of_command)(command)
    }

    /// The versions that `request` needs, unless all of them are known to be finalized. An external client has no
    /// `factories`.
    pub(super) fn unconfirmed(&self, factories: Option<&Factories>, request: &Request) -> Option<Needs> {
        if request.action != Action::Propose {
            return None;
        }
        let locked = self.declared.get().map(RwLock::read);
        let declared = || locked.iter().flat_map(|all| all.iter());
        let is_finalized = |name: &str, version| match factories {
            Some(factories) => factories.is_finalized(name, version),
            None => declared().any(|(known, it)| known == name && version <= it.confirmed.load(Ordering::Relaxed)),
        };
        if !factories.is_some_and(Factories::has_unfinalized)
            && declared().all(|(name, it)| is_finalized(name, it.latest))
        {
            return None;
        }
        let mut versions = Vec::new();
        for command in &request.items {
            versions.extend(factories.iter().flat_map(|all| all.needed_versions(self.machine_type, command)));
            versions.extend(declared().filter_map(|(name, it)| Some((name.clone(), (it.of_command)(command)?))));
        }
        let open = versions.iter().filter(|(name, needed)| !is_finalized(name, *needed));
        let open = Vec::from_iter(open.map(|(name, _)| name));
        if open.is_empty() {
            return None;
        }
        let adopter = factories.and_then(|all| all.adopter(request.group)).filter(|name| open.contains(&name));
        let is_declared = declared().any(|(name, _)| open.contains(&name));
        Some(Needs { group: request.group, versions, adopter, is_declared })
    }

    fn note_finalized(&self, factory: &str, version: u32) {
        if let Some(declared) = self.declared.get().map(RwLock::read).as_ref().and_then(|all| all.get(factory)) {
            declared.confirmed.fetch_max(version, Ordering::Relaxed);
        }
    }
}

impl Needs {
    /// Fails unless the group's replica on `host` may take the request. Only that replica knows the group's factory.
    /// Also, a host that has just joined may not have learned of a finalization yet.
    pub(super) async fn confirm(
        self,
        rpc: &Requester,
        known: &CommandVersions,
        host: HostId,
        timeout: Duration,
    ) -> Result<(), Failure> {
        let is_finalized = match rpc.call(host, &AskGroupVersion(self.group), timeout).await {
            Ok(GroupVersion::Managed { factory, finalized }) => {
                known.note_finalized(&factory, finalized);
                self.are_met(&factory, finalized) && self.adopter.is_none_or(|adopter| adopter == factory)
            }
            Ok(GroupVersion::Unmanaged) => self.adopter.is_none() && !self.is_declared,
            Ok(GroupVersion::NoReplica) => return Err(Failure::new(Cause::Unavailable, "it runs no replica")),
            Err(error) => return Err(Failure { may_have_applied: false, ..Failure::of_call(error) }),
        };
        let refusal = || Failure::new(Cause::Failed, RequestError::NotFinalized { waiting_for: None });
        is_finalized.then_some(()).ok_or_else(refusal)
    }

    /// Whether `finalized` is at least as high as all versions that the request needs from `factory`. If this host does
    /// not know `factory`, the versions for all factories count, because a declaration may have misnamed the factory.
    fn are_met(&self, factory: &str, finalized: u32) -> bool {
        let is_known = self.versions.iter().any(|(name, _)| name == factory);
        self.versions.iter().filter(|(name, _)| !is_known || name == factory).all(|(_, needed)| *needed <= finalized)
    }
}
