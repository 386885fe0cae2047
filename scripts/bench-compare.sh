#!/usr/bin/env bash
# bench-compare.sh [ARGS...]: checks and builds the peers' load generators, builds ours, and passes ARGS to
# benches/compare/compare.py. Then it compares range_redis with etcd, unless ARGS select cases. `--only etcd` does only that.
# PROFILE=release builds range_redis without link-time optimization.
source "$(dirname "$0")/common.sh"
[ -n "${ROCKSDB_LIB_DIR:-}" ] || export ROCKSDB_COMPILE=1
scripts/setup.sh go python3 rust_linters

etcd_version=v3.7.5
ycsb_version=v1.0.3

# Both modules have `replace` directives, which `go install` refuses. conda-forge's etcd is several releases older.
build_etcd_and_ycsb() (
    export CGO_ENABLED=0 GOTOOLCHAIN=auto
    module=$(mktemp -d)
    trap 'rm -rf "$module"' EXIT
    cd "$module"
    go mod init peers
    if [ ! -x "$1" ]; then
        go get "go.etcd.io/etcd/server/v3@$etcd_version"
        go build -o "$1" go.etcd.io/etcd/server/v3
    fi
    if [ ! -x "$2" ]; then
        go mod download "github.com/pingcap/go-ycsb@$ycsb_version"
        go -C "$(go env GOMODCACHE)/github.com/pingcap/go-ycsb@$ycsb_version" build -buildvcs=false -o "$2" ./cmd/go-ycsb
    fi
)

compare_with_etcd() {
    local profile=${PROFILE:-compare} etcd=$cache/etcd-$etcd_version ycsb=$cache/go-ycsb-$ycsb_version
    step "etcd and go-ycsb"
    [[ -x $etcd && -x $ycsb ]] || build_etcd_and_ycsb "$etcd" "$ycsb"

    step "range_redis"
    with_progress cargo build --locked --profile "$profile" -p longboat-examples --bin range_redis

    step "comparison with etcd"
    load_rocksdb
    python3 -B benches/compare/etcd.py --range-redis "$target_dir/$profile/range_redis" --etcd "$etcd" --ycsb "$ycsb" "$@"
}

if [[ " $* " =~ \ --only[\ =]etcd\  ]]; then
    compare_with_etcd "$@"
    exit
fi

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
python3 -B benches/compare/compare.py --ours "$target_dir/compare/longboat-bench" --peer "$peer" \
    --raft-rs "$cache/peers/release/raft-rs-peer" --openraft "$cache/peers/release/openraft-peer" "$@"
[[ " $* " =~ \ (--only|--help|-h) ]] || compare_with_etcd "$@"
