//! The operations of a whole cluster, one module for each feature.

mod backup;
mod catalog;
mod controller;
mod identity;
mod recovery;
mod replacement;
mod restore;
mod timelines;
mod view;
