//! The modules of `cluster/src` form layers: each refers only to itself and to those below it.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// The top-level modules, lowest first.
const LAYERS: &[&[&str]] = &[
    &["timing", "blocking", "retry", "nonce", "envelope", "error", "pending", "plants"],
    &["rpc", "locate", "versions", "planner"],
    &["identity"],
    &["client", "stream", "external"],
    &["catalog"],
    &["survey"],
    &["split", "placement"],
    &["ownership"],
    &["epochs"],
    &["backup", "recovery", "restore"],
    &["fenced", "rebalance", "controller", "restart", "upkeep", "view", "monitor"],
    &["handle", "node"],
];

/// Each operation gets its host's `Node`, and adds its methods to `Cluster`. These modules use neither.
const WITHOUT_NODE: &[&str] = &["error", "pending", "rpc", "planner", "identity", "client", "external"];

fn rank(module: &str) -> Option<usize> {
    LAYERS.iter().copied().flatten().position(|name| *name == module)
}

/// The first segment of each path in `code` that begins at the crate root.
fn roots(code: &str) -> impl Iterator<Item = &str> {
    let names = code.split("crate::").skip(1).flat_map(|path| match path.strip_prefix('{') {
        Some(list) => list.split('}').next().unwrap().split(',').collect(),
        None => vec![path],
    });
    names.filter_map(|path| path.split(|c: char| !c.is_alphanumeric() && c != '_').find(|name| !name.is_empty()))
}

/// What a line imports from above, in a file of `module` that is `depth` levels below the crate root.
fn upward_imports<'a>(module: &str, depth: usize, line: &'a str) -> Vec<&'a str> {
    if line.trim_start().starts_with("//") || line == "    use super::*;" {
        return Vec::new();
    } else if line.contains(&"super::".repeat(depth)) || line.ends_with("crate::{") {
        return vec!["a path that this test cannot follow"];
    }
    let is_allowed = |root: &&str| match *root {
        "Node" | "Cluster" => !WITHOUT_NODE.contains(&module),
        "ClusterError" => rank("error") <= rank(module),
        "PendingCluster" => rank("pending") <= rank(module),
        root => rank(root).is_some_and(|target| Some(target) <= rank(module)),
    };
    roots(line).filter(|root| !is_allowed(root)).collect()
}

fn collect(module: &str, depth: usize, path: &Path, found: &mut BTreeSet<(String, String)>) {
    if path.is_dir() {
        for entry in fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()) {
            collect(module, depth + usize::from(!entry.ends_with("mod.rs")), &entry, found);
        }
        return;
    }
    let code = fs::read_to_string(path).unwrap();
    let targets = code.lines().flat_map(|line| upward_imports(module, depth, line));
    found.extend(targets.map(|target| (module.to_owned(), target.to_owned())));
}

#[test]
fn no_import_points_upwards() {
    let (src, mut found) = (Path::new(env!("CARGO_MANIFEST_DIR")).join("src"), BTreeSet::new());
    for path in fs::read_dir(src).unwrap().map(|entry| entry.unwrap().path()).filter(|path| !path.ends_with("lib.rs")) {
        let module = path.file_stem().unwrap().to_str().unwrap();
        assert!(rank(module).is_some(), "add {module} to LAYERS and to lib.rs");
        collect(module, 1, &path, &mut found);
    }
    assert_eq!(found, BTreeSet::new());
}

#[test]
fn upward_and_indirect_imports_are_found() {
    for line in [
        "use crate::placement::Placement;",
        "use crate::{ClusterError, Node};",
        "use crate::{rpc, survey};",
        "use crate::StrayReason;",
        "use super::super::catalog;",
        "use crate::{",
    ] {
        assert_eq!(upward_imports("client", 2, line).len(), 1, "{line}");
    }
    assert_eq!(upward_imports("client", 2, "use crate::{ClusterError, rpc};"), [""; 0]);
}
