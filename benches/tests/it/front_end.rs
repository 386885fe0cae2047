//! What a front end has to compile: the public crates, without their default features.

use std::collections::BTreeSet;
use std::process::Command;

/// The crates that need a C++ compiler or libclang.
const HOST_ONLY: [&str; 3] = ["librocksdb-sys", "bindgen", "clang-sys"];

#[test]
fn a_front_end_builds_without_rocksdb_and_libclang() {
    let dependencies = dependencies(&["--no-default-features"]);
    for name in ["longboat-cluster", "longboat-txn"] {
        assert!(dependencies.contains(name), "the list is incomplete: {dependencies:?}");
    }
    let found = Vec::from_iter(HOST_ONLY.into_iter().filter(|name| dependencies.contains(*name)));
    assert!(found.is_empty(), "a front end depends on {found:?}");
}

#[test]
fn the_default_features_bring_rocksdb() {
    assert!(dependencies(&[]).contains("librocksdb-sys"));
}

/// The names of the normal and build dependencies of the public crates, direct or not.
fn dependencies(features: &[&str]) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .args(["tree", "--offline", "--locked", "--edges=normal,build", "--prefix=none", "--color=never"])
        .args(["--package=longboat", "--package=longboat-ranges", "--package=longboat-txn"])
        .args(features)
        .output()
        .expect("cargo starts");
    assert!(output.status.success(), "{}: {}", output.status, crate::stderr(&output));
    let tree = String::from_utf8_lossy(&output.stdout);
    tree.lines().filter_map(|line| line.split_whitespace().next()).map(str::to_owned).collect()
}
