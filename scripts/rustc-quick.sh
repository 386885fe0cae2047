#!/usr/bin/env bash
# The compiler wrapper of scripts/cargo.sh: optimizes each workspace crate only as far as the tests repay it.
# Another profile could say the same, but would compile RocksDB again.
set -- "${0%/*}/rustc.sh" "$@"
level=1
if [[ " $* " == *" --test "* ]]; then
    # Test code mostly waits or calls libraries. That of these packages computes.
    [[ $CARGO_PKG_NAME =~ ^longboat-(raft|rsm|logdb)$ ]] || level=0
else
    case ${CARGO_PKG_NAME:-} in
        # They have the unsafe code, which is tested as it ships. Cargo's queries name no package.
        "" | longboat-io | longboat-raft | longboat-rsm | longboat-logdb | longboat-transport) exec "$@" ;;
        longboat-cli | longboat-compat) level=0 ;;
    esac
fi
exec "$@" -C opt-level=$level -C debug-assertions=off -C lto=off -C codegen-units=4
