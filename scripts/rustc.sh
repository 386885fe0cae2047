#!/usr/bin/env bash
# The compiler wrapper for workspace crates; .cargo/config.toml explains why it exists.
# It needs bash: some other shells drop variables with a dash in the name, such as CARGO_BIN_EXE_longboat-bench.

# This code mostly waits, runs briefly or runs in optimized libraries, so it is not optimized.
is_unoptimized() {
    [[ ${CARGO_PKG_NAME:-} == longboat-compat ]] && return
    [[ " $* " == *" --test "* ]] || return
    [[ ${CARGO_PKG_NAME:-} =~ ^longboat(-(cli|cluster|docs|engine|examples|transport))?$ ]] ||
        [[ ${CARGO_CRATE_NAME:-} =~ ^longboat_(bench|sim)$ ]]
}
if is_unoptimized "$@"; then
    exec "$@" -C opt-level=0 -C debug-assertions=off
fi
exec "$@"
