//! Decides where replicas belong. The planner is a pure function of a [`Layout`]: it has no I/O, clock or randomness.
//!
//! [`Cluster::rebalance`](crate::Cluster::rebalance) runs the planner on a live cluster. Use the planner directly to
//! try out a change, or to choose the hosts of a new group.
//!
//! ```
//! use longboat::planner::{HostLayout, Layout, PlanOptions};
//! use longboat::{GroupId, HostId};
//!
//! let (mut layout, options) = (Layout::default(), PlanOptions::default());
//! layout.hosts.extend((1..=3).map(|id| (HostId(id), HostLayout::new(["kv"]))));
//! layout.place_groups((1..=100).map(GroupId), "kv", 3, &options)?;
//! assert!(layout.plan(&options)?.steps.is_empty());
//!
//! layout.hosts.insert(HostId(4), HostLayout::new(["kv"]));
//! assert_eq!(layout.plan(&options)?.steps.len(), 75);
//! # Ok::<(), longboat::planner::PlanError>(())
//! ```

pub use longboat_cluster::planner::{
    Action, GroupLayout, HostLayout, Layout, MemberChange, MemberLayout, MemberState, Plan, PlanError, PlanOptions,
    Reason, SkipReason, Skipped, Step,
};
