//! Clusters, child processes, relays and state machines for Longboat's own tests.
