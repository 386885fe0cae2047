//! The directories of `ranges/src` form layers: each refers only to itself and to the layers below it.

use std::fs;
use std::path::Path;

/// The top-level modules, lowest first.
const LAYERS: [&str; 4] = ["model", "client", "host", "testing"];
/// What the layers below `host` must not name. Those layers would otherwise need a host, or the feature `host`.
const ONLY_ON_HOSTS: [&str; 6] = ["Cluster", "Node", "NodeHost", "OnDisk", "rocksdb", "longboat_io"];

fn rank(module: &str) -> Option<usize> {
    LAYERS.iter().position(|name| *name == module)
}

fn words(code: &str) -> impl Iterator<Item = &str> {
    code.split(|c: char| !c.is_alphanumeric() && c != '_')
}

/// The names from higher layers that a line uses. The line is in a file of `layer` that is `depth` levels below the
/// crate root. A list or a public name at the crate root counts too, because it hides the layer.
fn upward_uses<'a>(layer: &str, depth: usize, line: &'a str) -> Vec<&'a str> {
    if rank(layer) >= rank("host") || line.trim_start().starts_with("//") || line == "    use super::*;" {
        return Vec::new();
    } else if line.contains(&"super::".repeat(depth)) {
        return vec!["a path that this test cannot follow"];
    }
    let roots = line.split("crate::").skip(1).filter_map(|path| words(path).next());
    let above = roots.filter(|root| rank(root).is_none_or(|target| Some(target) > rank(layer)));
    above.chain(words(line).filter(|word| ONLY_ON_HOSTS.contains(word))).collect()
}

fn collect(layer: &str, depth: usize, path: &Path, found: &mut Vec<String>) {
    if path.is_dir() {
        for entry in fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()) {
            collect(layer, depth + usize::from(!entry.ends_with("mod.rs")), &entry, found);
        }
        return;
    }
    let code = fs::read_to_string(path).unwrap();
    let lines = code.lines().filter(|line| !upward_uses(layer, depth, line).is_empty());
    found.extend(lines.map(|line| format!("{}: {line}", path.display())));
}

#[test]
fn no_import_points_upwards() {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut found = Vec::new();
    for path in fs::read_dir(src).unwrap().map(|entry| entry.unwrap().path()).filter(|path| !path.ends_with("lib.rs")) {
        let layer = path.file_stem().unwrap().to_str().unwrap();
        assert!(rank(layer).is_some(), "move {layer} into a layer");
        collect(layer, 1, &path, &mut found);
    }
    assert!(found.is_empty(), "these lines use a higher layer:\n{}", found.join("\n"));
}

#[test]
fn upward_and_indirect_imports_are_found() {
    for line in [
        "use crate::host::machine::Replica;",
        "use crate::RangeStore;",
        "use crate::{host, model};",
        "use crate::{",
        "use super::super::host;",
        "use longboat_cluster::Node;",
    ] {
        assert_eq!(upward_uses("client", 2, line).len(), 1, "{line}");
    }
    assert_eq!(upward_uses("model", 2, "use crate::client::Ranges;"), ["client"]);
    assert_eq!(upward_uses("client", 2, "use crate::model::span::{Key, Span};"), [""; 0]);
}
