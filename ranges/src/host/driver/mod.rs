//! `Driver`: runs the [`Task`]s of a key space on a host, both for the host's own handles and for external clients.
//!
//! A driver needs only the host's node. So it also works on a host that lacks the key space, or has no store at all.

mod create;
mod home;
mod serve;

pub(crate) use serve::{Runner, run_delegated, serve};

use crate::client::Ranges;
use crate::client::delegate::Task;
use crate::client::route::{Deadline, Router};
use crate::host::split::split;
use crate::model::error::{Error, ErrorKind, Result};
use crate::model::machine::{RangeMachine, check_boundary};
use crate::model::names::{first_group, is_of_space};
use longboat::Cluster;
use longboat_cluster::Node;
use longboat_cluster::catalog::Contents;
use std::sync::Arc;
use std::time::Duration;

/// A key space, with the node that reaches the catalog. [`merge`](super::merge) has further methods.
pub(crate) struct Driver<M: RangeMachine> {
    pub(super) node: Arc<Node>,
    pub(super) ranges: Ranges<M>,
}

impl<M: RangeMachine> Driver<M> {
    pub(super) fn new(node: &Arc<Node>, space: &str) -> Result<Self> {
        Ok(Self { node: Arc::clone(node), ranges: Ranges::on(node, space)? })
    }

    async fn run(&self, task: Task, deadline: &mut Deadline<'_>) -> Result<()> {
        let Router { space, factory, .. } = &*self.ranges.router;
        let timeout = deadline.remaining();
        match task {
            Task::Create(hosts) => self.create(&hosts, deadline).await,
            Task::SplitAt(key) => self.ranges.with_timeout(timeout).split_at(key).await,
            Task::ReleaseBoundary(key) => self.ranges.with_timeout(timeout).release_boundary(key).await,
            Task::MergeAt(key) => self.ranges.with_timeout(timeout).merge_at(key).await,
            Task::Divide(key) => {
                check_boundary::<M>(&key).map_err(|problem| Error::new(ErrorKind::Invalid, problem))?;
                self.ranges.divide_at(&key, deadline).await.map(drop)
            }
            Task::CheckExists => check_exists(&self.node, space, timeout).await,
            Task::Probe => {
                let record = self.cluster().group_record(first_group(space), timeout);
                record.await.map(drop).map_err(Error::of_cluster)
            }
            Task::Split { key, group, generation } => {
                split(&self.node, factory, group, &key, Some(generation), timeout).await
            }
            Task::Merge { key, source } => self.merge_group(&key, source, deadline).await,
            Task::FillGaps(hosts) => self.fill_gaps(&hosts, deadline).await,
        }
    }

    pub(super) fn cluster(&self) -> Cluster {
        Cluster::new(Arc::clone(&self.node))
    }

    /// Reads the catalog. Fails if the key space has ranges of another machine, which a search by factory would
    /// overlook.
    pub(super) async fn catalog(&self, timeout: Duration) -> Result<Contents> {
        let Router { space, factory, .. } = &*self.ranges.router;
        let catalog = self.cluster().catalog(timeout).await.map_err(Error::of_cluster)?;
        let mut factories =
            catalog.groups.values().filter(|it| !it.is_deleted()).filter_map(|it| it.factory.as_deref());
        match factories.find(|other| other != factory && is_of_space(other, space)) {
            Some(other) => {
                let detail =
                    format_args!("the key space has another machine: its factory is {other:?}, not {factory:?}");
                Err(Error::new(ErrorKind::Invalid, detail))
            }
            None => Ok(catalog),
        }
    }
}

async fn check_exists(node: &Arc<Node>, space: &str, timeout: Duration) -> Result<()> {
    match is_unknown(node, space, timeout).await {
        Some(true) => Err(Error::new(ErrorKind::UnknownKeySpace, space)),
        _ => Ok(()),
    }
}

/// Whether the catalog has never had a group of the key space. Returns `None` if the catalog does not answer.
async fn is_unknown(node: &Arc<Node>, space: &str, timeout: Duration) -> Option<bool> {
    let (cluster, deadline) = (Cluster::new(Arc::clone(node)), node.rpc().after(timeout));
    if cluster.group_record(first_group(space), timeout).await.ok()?.is_some() {
        return Some(false);
    }
    let groups = cluster.catalog(node.rpc().until(deadline)).await.ok()?.groups;
    Some(!groups.values().filter_map(|it| it.factory.as_deref()).any(|factory| is_of_space(factory, space)))
}
