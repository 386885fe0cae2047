#!/usr/bin/env bash
# bench-compare.sh [ARGS...]: checks and builds the peers' load generators, builds ours, and passes ARGS to
# benches/compare/compare.py.
source "$(dirname "$0")/common.sh"
[ -n "${ROCKSDB_LIB_DIR:-}" ] || export ROCKSDB_COMPILE=1
scripts/setup.sh go python3 rust_linters

source=benches/compare/dragonboat
peer=$cache/dragonboat-bench

step "dragonboat's load generator"
unformatted=$(gofmt -l "$source")
[ -z "$unformatted" ] || die "not formatted: $unformatted. Run: gofmt -w $source"
go -C "$source" vet .
go -C "$source" build -buildvcs=false -o "$peer" .

# The raft-rs host compiles a RocksDB of its own. With ROCKSDB_LIB_DIR, all builds link the library there instead.
for name in raft-rs openraft; do
    step "$name's load generator"
    options=(--locked --release --manifest-path "benches/compare/$name/Cargo.toml" --target-dir "$cache/peers")
    scripts/clippy.sh "${options[@]}"
    cargo build "${options[@]}"
done

step "longboat-bench"
# With the peers' allocator, and with -p for the same reason as `make bench`. The profile compiles RocksDB again.
with_progress cargo build --locked --profile compare -p longboat-bench --bin longboat-bench --features mimalloc

step "comparison"
exec python3 -B benches/compare/compare.py --ours "$target_dir/compare/longboat-bench" --peer "$peer" \
    --raft-rs "$cache/peers/release/raft-rs-peer" --openraft "$cache/peers/release/openraft-peer" "$@"
