//! The versions of the application's factories, and their finalization. See `docs/operate/upgrades.md`.
//!
//! A version is first *required*: a host that has recorded it refuses to open with a lower version of that factory.
//! Once all known hosts have recorded the version, the version is *finalized*, and its commands are accepted. Hosts
//! pass the finalization on to each other, and so to hosts that join later.
//!
//! Invariant: the required and the finalized version only rise, and are durable on a host before it acts on them.

use crate::rpc::Method;
use crate::{Cluster, ClusterError, Node, PendingCluster, envelope};
use longboat_engine::PeerFile;
use longboat_engine::calls::CallError;
use longboat_engine::state::registry::factories::FIRST_VERSION;
use longboat_raft::{GroupId, HostId, Time};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

const FILE: &str = "versions";
const MAGIC: &str = "longboat-versions";
const FORMAT: u32 = 1;
const FILE_BYTES_MAX: u64 = 1 << 20;
/// How often, and for how long each time, a host tries to pass its table to another host. The attempts start again with
/// each new connection.
const SPREAD_ATTEMPTS: u32 = 5;
const SPREAD_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Recorded {
    required: u32,
    finalized: u32,
}

/// The recorded versions, by factory name.
type Table = BTreeMap<String, Recorded>;

/// Asks for the version of each of a host's factories, and the finalized version.
#[derive(Serialize, Deserialize)]
struct ListVersions;

impl Method for ListVersions {
    const ID: u8 = 162;
    type Reply = BTreeMap<String, (u32, u32)>;
}

/// Asks for the factory of a host's replica of the group, and its finalized version.
#[derive(Serialize, Deserialize)]
pub(crate) struct AskGroupVersion(pub(crate) GroupId);

#[derive(Serialize, Deserialize)]
pub(crate) enum GroupVersion {
    NoReplica,
    Unmanaged,
    Managed { factory: String, finalized: u32 },
}

impl Method for AskGroupVersion {
    const ID: u8 = 165;
    const IS_FOR_CLIENTS: bool = true;
    type Reply = GroupVersion;
}

/// Asks for the factory of a host's replica of each group. Without a replica, the reply names the factory that would
/// adopt the group.
#[derive(Serialize, Deserialize)]
struct AskFactories(Vec<GroupId>);

impl Method for AskFactories {
    const ID: u8 = 166;
    type Reply = BTreeMap<GroupId, String>;
}

/// Raises each version that a host has recorded to at least the version in the given table.
#[derive(Serialize, Deserialize)]
struct RaiseVersions(Table);

impl Method for RaiseVersions {
    const ID: u8 = 163;
    type Reply = Result<(), ClusterError>;
}

struct Versions {
    file: PeerFile,
    /// Held while the file is written.
    writing: Mutex<()>,
    table: Mutex<Table>,
}

/// Loads the host's table, before its threads run and after its factories are installed.
///
/// # Errors
/// If the file is unreadable. The inner error says that a factory is older than the table allows.
pub fn start(node: &Arc<Node>, file: PeerFile) -> io::Result<Result<(), String>> {
    let table = read(&file)?;
    if let Some(problem) = outdated(node, &table, |recorded| recorded.required) {
        return Ok(Err(problem));
    }
    table.iter().for_each(|(name, recorded)| node.host().factories.finalize_version(name, recorded.finalized));
    let versions = Arc::new(Versions { file, writing: Mutex::default(), table: Mutex::new(table) });

    node.serve(|node, ListVersions, _| async move { node.host().factories.versions() });
    node.serve(|node, AskGroupVersion(group), _| async move {
        let factories = &node.host().factories;
        match node.host().group(group).map(|own| factories.machine_of(group, own.replica)) {
            Some(Some(factory)) => GroupVersion::Managed { finalized: factories.finalized_version(&factory), factory },
            Some(None) => GroupVersion::Unmanaged,
            None => GroupVersion::NoReplica,
        }
    });
    node.serve(|node, AskFactories(groups), _| async move {
        let factory = |group| match node.host().hosted_replica(group) {
            Some(own) => own.machine,
            None => node.host().factories.adopter(group),
        };
        groups.into_iter().filter_map(|group| Some((group, factory(group)?))).collect()
    });
    let raised = Arc::clone(&versions);
    node.serve(move |node, RaiseVersions(table), _| Arc::clone(&raised).raise(node, table));
    let weak = Arc::downgrade(node);
    node.host().calls.on_connect(move |host| weak.upgrade().into_iter().for_each(|node| versions.spread(&node, host)));
    Ok(Ok(()))
}

/// Reads the stored table.
///
/// # Errors
/// If the file is unreadable or corrupt.
pub fn verify(file: &PeerFile) -> io::Result<()> {
    read(file).map(drop)
}

fn read(file: &PeerFile) -> io::Result<Table> {
    let corrupt = |why| io::Error::new(io::ErrorKind::InvalidData, format!("{}: {why}", file.path(FILE).display()));
    let decode = |bytes: Vec<u8>| envelope::decode::<Table>(MAGIC, FORMAT, &bytes).map_err(corrupt);
    let (_, table) = file.read_bytes(FILE, FILE_BYTES_MAX)?.map(decode).transpose()?.unwrap_or_default();
    Ok(table)
}

/// Describes the first factory of this host whose version is below `least`.
fn outdated(node: &Node, table: &Table, least: fn(&Recorded) -> u32) -> Option<String> {
    node.host().factories.versions().into_iter().find_map(|(name, (own, _))| {
        let recorded = table.get(&name).filter(|recorded| least(recorded) > own)?;
        let stage = if recorded.finalized >= least(recorded) { "finalized" } else { "begun to finalize" };
        let least = least(recorded);
        Some(format!("the factory {name:?} has version {own}, but the cluster has {stage} {least}; run a later build"))
    })
}

impl Versions {
    async fn raise(self: Arc<Self>, node: Arc<Node>, news: Table) -> Result<(), ClusterError> {
        let (host, too_late) = (node.rpc().id(), outdated(&node, &news, |recorded| recorded.finalized));
        // A finalization that is still in progress fails here, and this host keeps running.
        if too_late.is_none() && outdated(&node, &news, |recorded| recorded.required).is_some() {
            return Err(ClusterError::OlderBuild(host));
        }
        let this = Arc::clone(&self);
        let recorded = node.on_pool(move || this.record(news)).await?;
        let finalized = recorded.map_err(|reason| ClusterError::Failed { host, reason })?;
        if let Some(reason) = too_late {
            // Fail the whole host. Its replicas could stop at any command of the new version, yet would count towards
            // their quorums until then.
            node.host().fail_as_outdated(&reason);
            return Err(ClusterError::OlderBuild(host));
        }
        finalized.iter().for_each(|(name, version)| node.host().factories.finalize_version(name, *version));
        if !finalized.is_empty() {
            node.hosts().into_iter().filter(|other| *other != host).for_each(|other| self.spread(&node, other));
        }
        Ok(())
    }

    /// Returns the versions that are newly finalized. Blocks.
    fn record(&self, news: Table) -> Result<Vec<(String, u32)>, String> {
        let _writing = self.writing.lock();
        let (mut table, mut finalized) = (self.table.lock().clone(), Vec::new());
        for (name, new) in news {
            let known = table.entry(name.clone()).or_default();
            finalized.extend((new.finalized > known.finalized).then_some((name, new.finalized)));
            known.finalized = known.finalized.max(new.finalized);
            known.required = known.required.max(new.required).max(known.finalized);
        }
        if table != *self.table.lock() {
            let bytes = envelope::encode(MAGIC, FORMAT, &table)?;
            if bytes.len() as u64 > FILE_BYTES_MAX {
                return Err("too many factories have versions".to_owned());
            }
            self.file.write(FILE, &bytes).map_err(|error| format!("{}: {error}", self.file.path(FILE).display()))?;
            *self.table.lock() = table;
        }
        Ok(finalized)
    }

    /// Tells `host` the finalized versions, if there are any.
    fn spread(&self, node: &Arc<Node>, host: HostId) {
        let mut table = self.table.lock().clone();
        table.retain(|_, recorded| recorded.finalized > FIRST_VERSION);
        table.values_mut().for_each(|recorded| recorded.required = recorded.finalized);
        if table.is_empty() {
            return;
        }
        let (request, caller) = (RaiseVersions(table), Arc::clone(node));
        node.spawn(async move {
            for _ in 0..SPREAD_ATTEMPTS {
                match caller.rpc().call(host, &request, SPREAD_TIMEOUT).await {
                    Ok(Ok(()) | Err(ClusterError::OlderBuild(_))) => return,
                    _ if caller.sleep(SPREAD_TIMEOUT / 5).await.is_err() => return,
                    _ => {}
                }
            }
        });
    }
}

impl Cluster {
    /// Finalizes the version of each factory, so that the commands of that version are accepted. **Afterwards no host
    /// opens with a lower version.** Resolves to each factory's finalized version by its name, omitting factories at
    /// version 1. Repeating the call is harmless.
    ///
    /// Every known host must answer. All hosts that have a factory, or a replica of one of its groups, must have the
    /// same version of that factory.
    pub fn finalize_factories(&self, timeout: Duration) -> PendingCluster<BTreeMap<String, u32>> {
        let finalized = finalize(Arc::clone(&self.node), None, timeout);
        self.node.run(async move {
            let Finalized { versions, unasked } = finalized.await?;
            unasked.map_or(Ok(versions), Err)
        })
    }

    /// Like [`finalize_factories`](Self::finalize_factories), for the factory `name` alone. Once a version above 1 is
    /// finalized, a repeated call needs only one host that has that version.
    pub fn finalize_factory(&self, name: &str, timeout: Duration) -> PendingCluster<BTreeMap<String, u32>> {
        let finalized = finalize(Arc::clone(&self.node), Some(name.to_owned()), timeout);
        self.node.run(async move {
            let Finalized { versions, unasked } = finalized.await?;
            unasked.filter(|_| versions.is_empty()).map_or(Ok(versions), Err)
        })
    }

    /// For `longboat upgrade finalize`, which must succeed when it is repeated while a host is down.
    #[doc(hidden)]
    pub fn finalize_known_factories(&self, timeout: Duration) -> PendingCluster<Finalized> {
        self.node.run(finalize(Arc::clone(&self.node), None, timeout))
    }
}

/// The result of a finalization, after which the hosts that have answered have nothing left to finalize.
#[derive(Debug)]
#[non_exhaustive]
pub struct Finalized {
    /// The finalized version of each factory, by the factory's name. Factories at version 1 are omitted.
    pub versions: BTreeMap<String, u32>,
    /// Why a host could not be asked. That host may have other factories.
    pub unasked: Option<ClusterError>,
}

async fn finalize(node: Arc<Node>, only: Option<String>, timeout: Duration) -> Result<Finalized, ClusterError> {
    let (rpc, deadline, hosts) = (node.rpc(), node.rpc().after(timeout), node.hosts());
    let answers = rpc.call_all(hosts.clone(), &ListVersions, timeout).all().await;
    let (targets, is_finalized) = targets(&answers, only.as_deref())?;
    let unasked = answers.iter().find_map(|(host, answer)| Some(ClusterError::of_call(*host, *answer.as_ref().err()?)));
    if is_finalized && unasked.is_some() {
        return Ok(Finalized { versions: targets, unasked });
    }
    unasked.map_or(Ok(()), Err)?;
    for (host, factories) in answers.iter().filter_map(|(host, answer)| Some((*host, answer.as_ref().ok()?))) {
        let lacking = Vec::from_iter(targets.keys().filter(|name| !factories.contains_key(*name)));
        if !lacking.is_empty() {
            check_replicas(&node, host, &lacking, deadline).await?;
        }
    }
    if is_finalized {
        return Ok(Finalized { versions: targets, unasked: None });
    }
    raise_all(&node, &hosts, &targets, deadline).await?;
    Ok(Finalized { versions: targets, unasked: None })
}

/// Has all `hosts` require these versions, and then finalize them.
pub(crate) async fn raise_all(
    node: &Node,
    hosts: &BTreeSet<HostId>,
    targets: &BTreeMap<String, u32>,
    deadline: Time,
) -> Result<(), ClusterError> {
    let rpc = node.rpc();
    for is_final in [false, true] {
        let recorded = |required| Recorded { required, finalized: if is_final { required } else { 0 } };
        let request = RaiseVersions(targets.iter().map(|(name, version)| (name.clone(), recorded(*version))).collect());
        for (host, answer) in rpc.call_all(hosts.clone(), &request, rpc.until(deadline)).all().await {
            rpc.outcome(host, answer)?;
        }
    }
    Ok(())
}

/// Fails if `host` has a replica of a group whose factory the host is `lacking`. An older build may start such a
/// replica by hand, or by a different factory.
async fn check_replicas(node: &Node, host: HostId, lacking: &[&String], deadline: Time) -> Result<(), ClusterError> {
    let (rpc, mut after) = (node.rpc(), None);
    loop {
        let page = node.placement().list_replicas(host, after, rpc.until(deadline)).await?;
        let replicas = page.replicas.iter().filter(|it| !it.membership.is_witness(it.replica));
        let request = AskFactories(replicas.map(|it| it.group).collect());
        for (other, answer) in rpc.call_all(node.hosts(), &request, rpc.until(deadline)).all().await {
            let factories = answer.map_err(|error| ClusterError::of_call(other, error))?;
            if let Some((group, name)) = factories.iter().find(|(_, name)| lacking.contains(name)) {
                return Err(ClusterError::Invalid(format!(
                    "host {host} has a replica of group {group}, but lacks the factory {name:?}, which manages or would \
                     adopt that group on host {other}; upgrade host {host}, or exclude an unrelated group from `adopts`"
                )));
            }
        }
        let Some(next) = page.next else { return Ok(()) };
        after = Some(next);
    }
}

/// The versions above 1 that the answering hosts share, and whether all those hosts have finalized these versions.
fn targets(
    answers: &BTreeMap<HostId, Result<<ListVersions as Method>::Reply, CallError>>,
    only: Option<&str>,
) -> Result<(BTreeMap<String, u32>, bool), ClusterError> {
    let all = answers.iter().flat_map(|(host, answer)| answer.iter().flatten().map(move |factory| (*host, factory)));
    let all = Vec::from_iter(all.filter(|(_, (name, _))| only.is_none_or(|only| only == *name)));
    let mut targets = BTreeMap::<String, u32>::new();
    for &(_, (name, &(version, _))) in all.iter().filter(|(_, (_, (version, _)))| *version > FIRST_VERSION) {
        targets.entry(name.clone()).and_modify(|target| *target = version.max(*target)).or_insert(version);
    }
    let lacks = |name: &str, version: u32| targets.get(name).is_some_and(|target| version < *target);
    if let Some((host, _)) = all.iter().find(|(_, (name, (version, _)))| lacks(name, *version)) {
        return Err(ClusterError::OlderBuild(*host));
    }
    let is_finalized = !all.iter().any(|(_, (name, (_, finalized)))| lacks(name, *finalized));
    Ok((targets, is_finalized))
}
