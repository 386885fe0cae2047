//! Which cluster a host belongs to, and which hosts have left it. Makes no calls.

mod departures;
mod record;

pub(crate) use departures::Departures;
pub use record::{ClusterId, ClusterRecord, read_record, write_record};
pub(crate) use record::{Proposal, Stored};
