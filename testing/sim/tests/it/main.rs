//! Integration tests of the simulator, the fault matrix and the model checker.

mod matrix;
mod model;
mod scenarios;
mod simulation;

/// Simulation runs allocate heavily.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
