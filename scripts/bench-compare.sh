#!/usr/bin/env bash
# bench-compare.sh [ARGS...]: checks and builds the peers' load generators, builds ours, and passes ARGS to
# benches/compare/compare.py. Unless ARGS select cases, it then compares range_redis with etcd, and transactions with
# etcd's STM. `--only etcd` and `--only stm` run only that comparison. PROFILE=release builds our side of these two
# comparisons without link-time optimization.
source "$(dirname "$0")/common.sh"
[ -n "${ROCKSDB_LIB_DIR:-}" ] || export ROCKSDB_COMPILE=1
scripts/setup.sh go python3 rust_linters

etcd_version=v3.7.5
ycsb_version=v1.0.3
etcd=$cache/etcd-$etcd_version
ycsb=$cache/go-ycsb-$ycsb_version
profile=${PROFILE:-compare}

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
    step "etcd and go-ycsb"
    [[ -x $etcd && -x $ycsb ]] || build_etcd_and_ycsb "$etcd" "$ycsb"

    step "range_redis"
    with_progress cargo build --locked --profile "$profile" -p longboat-examples --bin range_redis

    step "comparison with etcd"
    load_rocksdb
    python3 -B benches/compare/etcd.py --range-redis "$target_dir/$profile/range_redis" --etcd "$etcd" --ycsb "$ycsb" "$@"
}

# check_and_build_go SOURCE BINARY
check_and_build_go() {
    local unformatted
    unformatted=$(gofmt -l "$1")
    [ -z "$unformatted" ] || die "not formatted: $unformatted. Run: gofmt -w $1"
    go -C "$1" vet .
    go -C "$1" build -buildvcs=false -o "$2" .
}

# build_longboat_bench PROFILE
build_longboat_bench() {
    step "longboat-bench"
    # With the peers' allocator, and with -p for the same reason as `make bench`. The profile `compare` compiles RocksDB
    # again.
    with_progress cargo build --locked --profile "$1" -p longboat-bench --bin longboat-bench --features mimalloc
}

compare_with_stm() {
    local stm=$cache/etcd-stm
    step "etcd and its STM client"
    [ -x "$etcd" ] || build_etcd_and_ycsb "$etcd" "$ycsb"
    CGO_ENABLED=0 check_and_build_go benches/compare/etcd-stm "$stm"
    build_longboat_bench "$profile"

    step "comparison with etcd's STM"
    load_rocksdb
    python3 -B benches/compare/stm.py --ours "$target_dir/$profile/longboat-bench" --etcd "$etcd" --stm "$stm" "$@"
}

if [[ " $* " =~ \ --only[\ =](etcd|stm)\  ]]; then
    "compare_with_${BASH_REMATCH[1]}" "$@"
    exit
fi

peer=$cache/dragonboat-bench

step "dragonboat's load generator"
check_and_build_go benches/compare/dragonboat "$peer"

# The raft-rs host compiles a RocksDB of its own. With ROCKSDB_LIB_DIR, all builds link the library there instead.
for name in raft-rs openraft; do
    step "$name's load generator"
    options=(--locked --release --manifest-path "benches/compare/$name/Cargo.toml" --target-dir "$cache/peers")
    scripts/clippy.sh "${options[@]}"
    cargo build "${options[@]}"
done

build_longboat_bench compare

step "comparison"
python3 -B benches/compare/compare.py --ours "$target_dir/compare/longboat-bench" --peer "$peer" \
    --raft-rs "$cache/peers/release/raft-rs-peer" --openraft "$cache/peers/release/openraft-peer" "$@"
if [[ ! " $* " =~ \ (--only|--help|-h) ]]; then
    compare_with_etcd "$@"
    compare_with_stm "$@"
fi
