//! `Handle`: what the operators need from a handle to a key space. `Home`: where a handle runs.

use longboat::HostId;
use longboat_cluster::Node;
use longboat_cluster::external::ExternalClient;
use longboat_ranges::{Call, Error, RangeInfo, RangeMachine, Ranges, Span};
use std::sync::Arc;

/// The process in which a handle runs.
pub enum Home {
    /// One incarnation of a host.
    Host(Arc<Node>),
    /// One incarnation of a front end.
    FrontEnd(Arc<ExternalClient>),
}

/// The calls of [`Ranges`] that change or list ranges.
#[expect(missing_docs, reason = "`Ranges` documents the methods")]
pub trait Handle: Clone {
    fn create(&self, hosts: Vec<HostId>) -> Call<()>;
    fn fill_gaps(&self, hosts: Vec<HostId>) -> Call<()>;
    fn list(&self, span: Span) -> Call<Vec<RangeInfo>>;
    fn split_at(&self, key: &[u8]) -> Call<()>;
    fn release_boundary(&self, key: &[u8]) -> Call<()>;
    fn merge_at(&self, key: &[u8]) -> Call<()>;
}

impl Home {
    /// Returns a handle to the key space `name`.
    pub fn ranges<M: RangeMachine>(&self, name: &str) -> Result<Ranges<M>, Error> {
        match self {
            Self::Host(node) => Ranges::on(node, name),
            Self::FrontEnd(client) => Ranges::of_client(client, name),
        }
    }
}

impl<M: RangeMachine> Handle for Ranges<M> {
    fn create(&self, hosts: Vec<HostId>) -> Call<()> {
        self.create(hosts)
    }

    fn fill_gaps(&self, hosts: Vec<HostId>) -> Call<()> {
        self.fill_gaps(hosts)
    }

    fn list(&self, span: Span) -> Call<Vec<RangeInfo>> {
        self.list(span)
    }

    fn split_at(&self, key: &[u8]) -> Call<()> {
        self.split_at(key)
    }

    fn release_boundary(&self, key: &[u8]) -> Call<()> {
        self.release_boundary(key)
    }

    fn merge_at(&self, key: &[u8]) -> Call<()> {
        self.merge_at(key)
    }
}
