#!/usr/bin/env bash
# demo.sh [ARGS...]: builds `demo` and `test_host`, and nothing else, and runs the demo.
source "$(dirname "$0")/common.sh"
scripts/setup.sh
load_rocksdb

# Each profile compiles its own RocksDB, so only a prebuilt one makes the quicker profile worthwhile.
profile=release
[ -z "${ROCKSDB_LIB_DIR:-}" ] || profile=demo
with_progress cargo build --locked --profile $profile --package longboat-drivers --bin demo --bin test_host
exec "$target_dir/$profile/demo" "$@"
