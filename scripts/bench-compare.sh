#!/usr/bin/env bash
# bench-compare.sh [ARGS...]: checks and builds dragonboat's load generator, builds ours, and passes ARGS to
# benches/compare/compare.py.
source "$(dirname "$0")/common.sh"
scripts/setup.sh go python3

source=benches/compare/dragonboat
peer=$cache/dragonboat-bench

step "dragonboat's load generator"
unformatted=$(gofmt -l "$source")
[ -z "$unformatted" ] || die "not formatted: $unformatted. Run: gofmt -w $source"
go -C "$source" vet .
go -C "$source" build -buildvcs=false -o "$peer" .

step "longboat-bench"
# With -p for the same reason as `make bench`.
with_progress cargo build --locked --release -p longboat-bench --bin longboat-bench

step "comparison"
exec python3 -B benches/compare/compare.py --ours "$target_dir/release/longboat-bench" --peer "$peer" "$@"
