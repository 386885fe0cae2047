//! Keeps a command that is not finalized from reaching another host. An older build there could not recognize it.

use super::message::{Action, Cause, Failure, Request};
use crate::ClusterError;
use crate::rpc::Rpc;
use crate::versions::ListVersions;
use longboat_engine::state::registry::factories::Factories;
use longboat_raft::HostId;
use longboat_rsm::{Codec, Payload, RequestError};
use std::any::TypeId;
use std::sync::OnceLock;
use std::time::Duration;

type CommandVersion = dyn Fn(&[u8]) -> Option<u32> + Send + Sync;

/// Where the clients of one state machine type learn the versions of their commands.
pub(super) struct CommandVersions {
    /// Unless one is declared, the host's factories of this type know them.
    machine_type: TypeId,
    declared: OnceLock<Declared>,
}

struct Declared {
    factory: String,
    latest: u32,
    of_command: Box<CommandVersion>,
}

/// The versions that a request needs, with the names of their factories.
pub(super) struct Needs(Vec<(String, u32)>);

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
        self.declared.get_or_init(|| Declared { factory: factory.to_owned(), latest, of_command });
    }

    /// What `request` needs beyond the versions that this host knows to be finalized.
    pub(super) fn unconfirmed(&self, factories: &Factories, request: &Request) -> Option<Needs> {
        let commands = request.items.iter().filter(|_| request.action == Action::Propose);
        let needs = match self.declared.get() {
            Some(Declared { factory, latest, .. }) if factories.is_finalized(factory, *latest) => return None,
            Some(Declared { factory, of_command, .. }) => {
                let needed = commands.filter_map(|command| of_command(command)).max()?;
                Vec::from_iter((!factories.is_finalized(factory, needed)).then(|| (factory.clone(), needed)))
            }
            None => commands.flat_map(|command| factories.unfinalized_needs(self.machine_type, command)).collect(),
        };
        (!needs.is_empty()).then_some(Needs(needs))
    }
}

impl Needs {
    /// Fails unless `host` knows that they are finalized. A host that has just joined may not have been told yet.
    pub(super) async fn confirm(self, rpc: &Rpc, host: HostId, timeout: Duration) -> Result<(), Failure> {
        let is_finalized = match rpc.call(host, &ListVersions, timeout).await {
            // A factory that the host lacks is not that of the group.
            Ok(known) => self
                .0
                .iter()
                .all(|(factory, needed)| known.get(factory).is_none_or(|(_, finalized)| finalized >= needed)),
            Err(error) if ClusterError::of_call(host, error) == ClusterError::OlderBuild(host) => false,
            Err(error) => return Err(Failure { may_have_applied: false, ..Failure::of_call(error) }),
        };
        let refusal = || Failure::new(Cause::Failed, RequestError::NotFinalized { waiting_for: None });
        is_finalized.then_some(()).ok_or_else(refusal)
    }
}
