#!/usr/bin/env bash
# test.sh: builds every ordinary test, and runs them beside 250 simulator seeds and the linters.
#
# The tests of whole hosts mostly wait for timers and syncs, so two test binaries run at a time, and the jobs that only
# compute get the idle CPU time.
source "$(dirname "$0")/common.sh"

# job NAME DIRECTORY COMMAND...: prints the command's output in one piece when it has ended, and records a failure.
job() {
    local log status=0 started=$SECONDS
    log=$(mktemp -p "$scratch")
    (cd "$2" && exec "${@:3}") >"$log" 2>&1 </dev/null || status=$?
    [ $status = 0 ] || echo "$1" >>"$scratch/failed"
    { flock 9; printf '\n== %s: exit %d after %d s\n' "$1" $status $((SECONDS - started)); cat "$log"; } 9>"$scratch/lock"
}

# lane: runs each test binary that no other lane has claimed, the largest first.
lane() {
    local executable directory name
    while IFS=$'\t' read -r _ executable directory name; do
        ! mkdir "$scratch/${executable##*/}" 2>/dev/null || job "${directory##*/}: $name" "$directory" "$executable"
    done <"$scratch/binaries"
}

scripts/setup.sh rust_linters script_linters btrfs jq openssl prometheus strace
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
bin=$(readlink -m "$target_dir/release")

step "build"
scripts/cargo.sh test --no-run --message-format json-render-diagnostics >"$scratch/artifacts"
jq --raw-output 'select(.profile.test and .executable)
    | [.executable, (.manifest_path | rtrimstr("/Cargo.toml")), "\(.target.kind[0]) \(.target.name)"] | @tsv' "$scratch/artifacts" |
    while IFS=$'\t' read -r executable rest; do
        printf '%d\t%s\t%s\n' "$(wc -c <"$executable")" "$executable" "$rest"
    done | sort -rn >"$scratch/binaries"
[ -s "$scratch/binaries" ] || die "cargo listed no test binary"

step "tests"
lane &
pids=($!)
lane &
pids+=($!)
{
    job "doctests" . nice -n 19 scripts/cargo.sh test --doc --no-fail-fast
    job "lint" . nice -n 19 scripts/lint.sh
} &
pids+=($!)
{
    job "compat: Python" . python3 -B -m unittest discover --start-directory compat
    job "benches: Python" . python3 -B -m unittest discover --start-directory benches/compare
    job "simulator seeds" . nice -n 19 "$bin/longboat-sim" --seeds 0..200 --threads "$(nproc)" --json
    job "mixed simulator seeds" . nice -n 19 "$bin/longboat-sim" --seeds 8000000..8000050 --threads "$(nproc)" --json
} &
for pid in "${pids[@]}" $!; do
    wait "$pid" || die "a job ended without a result"
done
job "examples: redis-py" . env SHARDED_KV="$bin/sharded_kv" "$venv/bin/python3" -B -m unittest discover --start-directory examples/tests/redis_py

[ ! -e "$scratch/failed" ] || die "failed: $(paste -sd ',' "$scratch/failed")"
step "all tests passed"
