//! `Home`: the process in which a handle runs. This file implements `Home` for an external client, and the module
//! `host` implements it for a host.

use super::delegate::{Task, delegate, delegate_once};
use super::route::{Deadline, Router, Routes};
use crate::model::error::{Error, ErrorKind, Result};
use longboat_cluster::client::Clients;
use longboat_cluster::external::ExternalClient;
use longboat_cluster::rpc::Requester;
use std::any::Any;
use std::pin::Pin;
use std::sync::Arc;

/// A [`Task`] in progress.
pub(crate) type Running<'a> = Pin<Box<dyn Future<Output = Result<()>> + Send + 'a>>;

/// A host, or an external client. A request whose route is known does not use its home.
pub(crate) trait Home: Any + Send + Sync {
    fn rpc(&self) -> &Requester;

    fn clients(&self) -> &Clients;

    fn routes(&self) -> Arc<Routes>;

    /// Has `task` run in the key space of `router`: a host runs the task, and an external client sends it to a host.
    fn run<'a>(&'a self, router: &'a Router, task: Task, deadline: &'a mut Deadline<'_>) -> Running<'a>;
}

impl Home for ExternalClient {
    fn rpc(&self) -> &Requester {
        self.rpc()
    }

    fn clients(&self) -> &Clients {
        self.clients()
    }

    fn routes(&self) -> Arc<Routes> {
        self.extension_state()
    }

    fn run<'a>(&'a self, router: &'a Router, task: Task, deadline: &'a mut Deadline<'_>) -> Running<'a> {
        Box::pin(async move {
            match task {
                Task::FillGaps(_) => {
                    Err(Error::new(ErrorKind::Invalid, "an external client cannot give up rows; call it on a host"))
                }
                // The caller reads the range again before another attempt.
                Task::Divide(_) | Task::Split { .. } => delegate_once(router, task, deadline).await,
                _ => delegate(router, task, deadline.remaining()).await,
            }
        })
    }
}
