//! The directories of `engine/src` form layers: each refers only to itself and to the layers below it.

use std::fs;
use std::path::Path;

/// The top-level modules, lowest first.
const LAYERS: &[&str] = &[
    "plants", "config", "error", "events", "util", "calls", "status", "group", "mailbox", "state", "net", "log",
    "snapshot", "apply", "replica", "step", "host",
];

/// Types whose methods are all defined in one layer.
const OWNERS: &[(&str, &str)] = &[
    ("HostShared", "state"),
    ("GroupShared", "group"),
    ("SnapshotIo", "snapshot"),
    ("Replica", "replica"),
    ("StepWorker", "step"),
];

fn rank(module: &str) -> Option<usize> {
    // `group`, `mailbox` and `state` count as one layer because they refer to each other: the host owns the replicas'
    // handles and the mailboxes, commands carry handles, and a handle refers to its host.
    let module = if ["group", "mailbox"].contains(&module) { "state" } else { module };
    LAYERS.iter().position(|layer| *layer == module)
}

/// Whether a line breaks the layering, in a module of `layer` that is `depth` levels below the crate root.
fn is_violation(layer: &str, depth: usize, line: &str) -> bool {
    // A path that does not begin with a layer, such as a re-export of the root, could hide an upward import.
    let mut targets = line.split("crate::").skip(1).map(|path| path.split("::").next().and_then(rank));
    let points_up = targets.any(|target| target.is_none() || target > rank(layer));
    let leaves_layer = line.contains(&"super::".repeat(depth)) && line != "    use super::*;";
    let extends_type =
        OWNERS.iter().any(|(name, owner)| rank(owner) != rank(layer) && line == format!("impl {name} {{"));
    !line.trim_start().starts_with("//") && (points_up || leaves_layer || extends_type)
}

fn check(layer: &str, depth: usize, path: &Path) {
    if path.is_dir() {
        for entry in fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()) {
            check(layer, depth + usize::from(!entry.ends_with("mod.rs")), &entry);
        }
        return;
    }
    for line in fs::read_to_string(path).unwrap().lines() {
        assert!(!is_violation(layer, depth, line), "{} breaks the layering: {line}", path.display());
    }
}

#[test]
fn imports_point_to_lower_layers() {
    let src = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("src")).unwrap();
    for path in src.map(|entry| entry.unwrap().path()).filter(|path| !path.ends_with("lib.rs")) {
        let layer = path.file_stem().unwrap().to_str().unwrap();
        assert!(rank(layer).is_some(), "add {layer} to LAYERS and to ARCHITECTURE.md");
        check(layer, 1, &path);
    }
}

#[test]
fn upward_and_indirect_imports_are_violations() {
    for line in [
        "use crate::step::StepWorker;",
        "use crate::Starter;",
        "use crate::{step::StepWorker};",
        "use super::super::step;",
        "impl HostShared {",
    ] {
        assert!(is_violation("replica", 2, line), "{line}");
    }
    assert!(!is_violation("replica", 2, "use crate::log::pipeline::WritePipeline;"));
}
