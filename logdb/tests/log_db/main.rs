//! One test suite for every log store: the shared store on real and simulated disks, and an in-memory model.

mod archive;
mod conformance;
mod corruption;
mod crash;
mod driver;
mod full_disk;
mod model;
mod power;
mod random;
mod rebuild;
mod recovery;
mod recycling;
mod refusals;
mod scenarios;
mod space;
mod support;
mod workload;
