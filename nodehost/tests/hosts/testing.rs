//! The `testing` module, used as an application would use it.

mod batch;
mod cluster;
mod machines;
mod simulation;
mod splits;
