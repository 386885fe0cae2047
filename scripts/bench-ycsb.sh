#!/usr/bin/env bash
# bench-ycsb.sh [ARGS...]: runs `longboat-bench ycsb ARGS` on release 0.1.3 and on this checkout in turn, and prints the medians
# and their ratios. RUNS is the number of pairs (default 3), and PROFILE the build profile (default compare).
source "$(dirname "$0")/common.sh"
scripts/setup.sh git jq
load_rocksdb

release=0c9dd528
profile=${PROFILE:-compare}
target_dir=$(readlink -m "$target_dir")
# The path is stable because it is part of the build hash.
old=$cache/ycsb-baseline
results=$target_dir/ycsb
options=(--locked --profile "$profile" -p longboat-bench --features mimalloc)

step "$release"
if [ ! -d "$old" ]; then
    mkdir -p "$old.tmp"
    git archive "$release" | tar -x -C "$old.tmp"
    mv "$old.tmp" "$old"
fi
mkdir -p "$old/benches/src/bin/ycsb" "$results"
cp -RTp benches/src/scenarios/ycsb "$old/benches/src/bin/ycsb/ycsb"
cat >"$old/benches/src/bin/ycsb/main.rs" <<'END'
#![allow(dead_code, missing_docs, unreachable_pub)]
mod ycsb;
use longboat_bench::{BoxError, harness, report};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(clap::Parser)]
struct Arguments {
    #[command(flatten)]
    options: ycsb::Options,
}

fn main() -> Result<(), BoxError> {
    let Arguments { options } = clap::Parser::parse();
    println!("{}", serde_json::to_string(&ycsb::run(&options, ".".as_ref())?)?);
    Ok(())
}
END
(cd "$old" && CARGO_BUILD_BUILD_DIR=$target_dir with_progress cargo build "${options[@]}" --bin ycsb --target-dir "$old/out")

step "this checkout"
with_progress cargo build "${options[@]}" --bin longboat-bench

rm -f "$results"/{old,new}.jsonl
for run in $(seq "${RUNS:-3}"); do
    step "pair $run"
    "$old/out/$profile/ycsb" "$@" >>"$results/old.jsonl"
    "$target_dir/$profile/longboat-bench" ycsb --json "$@" >>"$results/new.jsonl"
done

step "medians of $release and of this checkout, and their ratio; the runs are in $results"
jq -nr --slurpfile old "$results/old.jsonl" --slurpfile new "$results/new.jsonl" '
    def median($name): map(.[$name]) | sort | .[length / 2 | floor];
    def short: . * 100 | round / 100;
    $old[0] | keys[] as $name | [($old, $new) | median($name)] as [$before, $after]
    | [$name, ($before, $after | short), (if $before > 0 then $after / $before | short else "-" end)] | @tsv'
