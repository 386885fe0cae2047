#!/usr/bin/env bash
# minimal.sh [CARGO_CHECK_ARGS...]: checks a copy of the working tree with the lowest version of each direct dependency
# that the manifests allow. Nothing is linked, so RocksDB is not compiled. If it fails, raise the requirement.
source "$(dirname "$0")/common.sh"
scripts/setup.sh git

# The path is stable because it is part of the build hash.
scratch=$cache/minimal
mkdir -p "$scratch"
exec 9>"$scratch.lock"
flock 9
rm -rf "$scratch/source"
mkdir "$scratch/source"
git ls-files -z --cached --others --exclude-standard | tar -c --null --ignore-failed-read -T - | tar -x -C "$scratch/source"
cd "$scratch/source"

step "resolve the lowest versions"
RUSTC_BOOTSTRAP=1 cargo update --quiet -Z direct-minimal-versions

step "check the libraries and binaries"
# faultfs compiles C++ against the headers of the locked RocksDB, and only tests use it.
ROCKSDB_LIB_DIR=$scratch CARGO_TARGET_DIR=$scratch/target \
    cargo check --locked --workspace --exclude longboat-faultfs --all-features "$@"

step "the lowest versions compile"
