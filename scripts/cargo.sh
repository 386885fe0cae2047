#!/usr/bin/env bash
# cargo.sh build|test|nextest|doc ARGS...: runs cargo with the profile and features of `make test`, so that nothing is compiled
# twice. Select targets with --lib, --bin or --test.
#
# Cargo resolves features from the selected packages, and includes those of dev-dependencies only if a test, bench or
# example is selected. Hence --workspace, and --examples as the cheapest of the three.
source "$(dirname "$0")/common.sh"

[ $# -ge 1 ] || die "usage: scripts/cargo.sh build|test|nextest|doc ARGS..."
export RUSTC_WORKSPACE_WRAPPER=${RUSTC_WORKSPACE_WRAPPER:-$PWD/scripts/rustc-quick.sh}
options=(--locked --release --workspace)
case $1 in
    test) ;;
    nextest) options=(run "${options[@]}") ;;
    *) options+=(--examples) ;;
esac
with_progress cargo "$1" "${options[@]}" "${@:2}"
