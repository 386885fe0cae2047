//! Flow control: the memory and disk budgets of a host, and the append window of each peer.

pub(crate) mod append_queue;
pub(crate) mod append_window;
pub mod budgets;
pub(crate) mod catch_up;
pub mod disk_space;
pub(crate) mod holds;
pub mod memory;
