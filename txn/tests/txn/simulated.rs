//! A handle in the simulator.

use crate::support::SPACE;
use longboat::HostId;
use longboat_range_sim::{Handle, Home};
use longboat_ranges::{Call, RangeInfo, RangeMachine, Ranges};
use longboat_txn::{Db, Span, steps};

/// A [`Db`] that the simulator's operators can use.
#[derive(Clone)]
pub(crate) struct Simulated {
    pub(crate) db: Db,
}

struct At<'a>(&'a Home);

pub(crate) fn db_at(home: &Home) -> Db {
    steps::db(&At(home), SPACE).unwrap()
}

impl steps::Home for At<'_> {
    fn ranges<M: RangeMachine>(&self, name: &str) -> Result<Ranges<M>, longboat_ranges::Error> {
        self.0.ranges(name)
    }
}

impl Handle for Simulated {
    fn create(&self, hosts: Vec<HostId>) -> Call<()> {
        self.db.create(hosts)
    }

    fn fill_gaps(&self, hosts: Vec<HostId>) -> Call<()> {
        self.db.fill_gaps(hosts)
    }

    fn list(&self, span: Span) -> Call<Vec<RangeInfo>> {
        self.db.list(span)
    }

    fn split_at(&self, key: &[u8]) -> Call<()> {
        self.db.split_at(key)
    }

    fn release_boundary(&self, key: &[u8]) -> Call<()> {
        self.db.release_boundary(key)
    }

    fn merge_at(&self, key: &[u8]) -> Call<()> {
        self.db.merge_at(key)
    }
}
