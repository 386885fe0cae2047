//! The operations of a whole cluster, one module for each feature.

mod controller;
mod replacement;
mod view;
