//! Tests of the benchmark binary and, since this crate is the top layer, of the repository's conventions.

mod clients;
mod house;
mod links;
mod load;
mod processes;
mod snapshot;
