//! Runs the tasks that external clients [delegate](crate::client::delegate), and that the admin socket asks for.

use super::{Driver, check_exists};
use crate::client::delegate::{Reply, Request, Task};
use crate::client::home::Running;
use crate::client::route::Deadline;
use crate::model::error::{Error, ErrorKind};
use crate::model::machine::{RangeMachine, check_boundary};
use longboat_cluster::Node;
use longboat_cluster::ownership::FillGaps;
use std::sync::Arc;
use std::time::Duration;

/// The most time that a host spends on one request, whose client may have left.
const TASK_TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// Runs a task in the key space of this name, with the type of its machine erased.
pub(crate) type Runner = fn(Arc<Node>, String, Task, Duration) -> Running<'static>;

/// Serves the key spaces that are listed, each as its name, its factory and its runner.
pub(crate) fn serve(node: &Node, spaces: Vec<(String, String, Runner)>) {
    let runners = spaces.clone();
    node.serve(move |node, FillGaps { space, hosts }, call| {
        let runner = runners.iter().find(|known| known.0 == space).map(|known| known.2);
        let timeout = node.rpc().until(call.deadline) / 8 * 7;
        async move { Some(runner?(node, space, Task::FillGaps(hosts), timeout).await.map_err(|error| error.to_string())) }
    });
    node.serve(move |node, Request { space, factory, task }, call| {
        let runner = spaces.iter().find(|known| known.0 == space && known.1 == factory).map(|known| known.2);
        // Leaves time for the reply.
        let timeout = (node.rpc().until(call.deadline) / 8 * 7).min(TASK_TIMEOUT_MAX);
        async move {
            let outcome = match (runner, task) {
                (Some(run), task) => run(node, space, task, timeout).await,
                (None, Task::CheckExists) => check_exists(&node, &space, timeout).await,
                (None, _) => return Reply::GroupNotFound,
            };
            let failed = |Error { kind, may_have_applied, detail }| Reply::Failed { kind, may_have_applied, detail };
            outcome.map_or_else(failed, |()| Reply::Done)
        }
    });
}

/// The [`Runner`] of the machine `M`.
pub(crate) fn run_delegated<M: RangeMachine>(
    node: Arc<Node>,
    space: String,
    task: Task,
    timeout: Duration,
) -> Running<'static> {
    Box::pin(async move {
        let driver = Driver::<M>::new(&node, &space)?;
        let deadline = &mut Deadline::after(node.rpc(), timeout);
        if let Task::Split { key, group, .. } = &task {
            check_boundary::<M>(key).map_err(|problem| Error::new(ErrorKind::Invalid, problem))?;
            // The client may name only a range of this key space.
            if driver.ranges.describe_until(key, deadline).await?.0 != *group {
                return Err(Error::new(ErrorKind::Timeout, format_args!("group {group} has given the key away")));
            }
        }
        driver.run(task, deadline).await
    })
}
