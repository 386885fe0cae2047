#!/usr/bin/env bash
# test.sh: checks the format and clippy, and then runs every ordinary test in one queue.
#
# The tests of whole hosts mostly wait for timers, so rustdoc, the doctests and 250 simulator seeds get the idle CPU time.
source "$(dirname "$0")/common.sh"

# job NAME COMMAND...: keeps the command's output for the end, and records a failure.
job() {
    local log status=0 started=$SECONDS
    log=$(mktemp -p "$scratch")
    "${@:2}" >"$log" 2>&1 </dev/null || status=$?
    [ $status = 0 ] || echo "$1" >>"$scratch/failed"
    { printf '\n== %s: exit %d after %d s\n' "$1" $status $((SECONDS - started)); cat "$log"; } >"$log.report"
}

scripts/setup.sh rust_linters script_linters btrfs nextest node openssl porcupine prometheus strace
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
bin=$(readlink -m "$target_dir/release")

scripts/lint.sh code

step "build"
scripts/cargo.sh test --no-run

step "tests"
{
    job "compat: Python" python3 -B -m unittest discover --start-directory testing/compat
    job "benches: Python" python3 -B -m unittest discover --start-directory benches/compare
    job "examples: redis-py" env RANGE_REDIS="$bin/range_redis" \
        "$venv/bin/python3" -B -m unittest discover --start-directory examples/tests/redis_py
    job "examples: Node.js clients" with_node_modules env RANGE_REDIS="$bin/range_redis" node --test
    # Not first, because nextest needs cargo's lock to start.
    job "doctests" nice -n 10 scripts/cargo.sh test --doc --no-fail-fast
    job "rustdoc" nice -n 10 scripts/lint.sh docs
} &
pids=($!)
{
    job "simulator seeds" nice -n 19 "$bin/longboat-sim" --seeds 0..200 --threads "$(nproc)" --json
    job "mixed simulator seeds" nice -n 19 "$bin/longboat-sim" --seeds 8000000..8000050 --threads "$(nproc)" --json
} &
pids+=($!)
scripts/cargo.sh nextest || echo tests >>"$scratch/failed"
for pid in "${pids[@]}"; do
    wait "$pid" || die "a job ended without a result"
done
cat "$scratch"/*.report

[ ! -e "$scratch/failed" ] || die "failed: $(paste -sd ',' "$scratch/failed")"
step "all tests passed"
