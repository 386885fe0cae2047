#!/usr/bin/env bash
# cargo.sh build|test|nextest|doc ARGS...: runs cargo with the profile and features of `make test`, so that nothing is compiled
# twice. Select targets with --lib, --bin or --test.
#
# Cargo resolves features from the selected packages, and includes those of dev-dependencies only if a test, bench or
# example is selected. Hence --workspace, and --examples as the cheapest of the three.
source "$(dirname "$0")/common.sh"

# Most tests of whole hosts wait for timers, so several share a core. The largest need about 800 MiB each for their files.
prepare_nextest() {
    local free_kib
    scripts/setup.sh nextest seaweedfs
    if ! command -v weed >/dev/null; then
        say "skipping the tests that need an S3 server"
        export NEXTEST_PROFILE=without-s3
    fi
    export NEXTEST_TEST_THREADS=${NEXTEST_TEST_THREADS:-$(($(nproc) < 6 ? 6 * $(nproc) : 32))}
    free_kib=$(df -Pk /dev/shm 2>/dev/null | awk 'NR == 2 { print $4 }') || true
    if [ "${free_kib:-0}" -ge $((NEXTEST_TEST_THREADS * 800 * 1024)) ] && LONGBOAT_MEMORY_DIR=$(mktemp -d -p /dev/shm); then
        export LONGBOAT_MEMORY_DIR
        trap 'rm -rf "$LONGBOAT_MEMORY_DIR"' EXIT
    else
        say "/dev/shm lacks space for $NEXTEST_TEST_THREADS tests at a time, so fewer run, on the disk"
        NEXTEST_TEST_THREADS=$(((NEXTEST_TEST_THREADS + 1) / 2))
    fi
}

[ $# -ge 1 ] || die "usage: scripts/cargo.sh build|test|nextest|doc ARGS..."
export RUSTC_WORKSPACE_WRAPPER=${RUSTC_WORKSPACE_WRAPPER:-$PWD/scripts/rustc-quick.sh}
options=(--locked --release --workspace)
case $1 in
    test) ;;
    nextest)
        prepare_nextest
        options=(run "${options[@]}" --config "target.'cfg(all())'.runner = ['$PWD/scripts/run-test.sh']")
        ;;
    *) options+=(--examples) ;;
esac
with_progress cargo "$1" "${options[@]}" "${@:2}"
