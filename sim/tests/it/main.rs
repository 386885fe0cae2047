//! Integration tests of the simulator, the fault matrix and the model checker.

mod matrix;
mod model;
mod scenarios;
mod simulation;
