#!/usr/bin/env bash
# The compiler wrapper for workspace crates; .cargo/config.toml explains why it exists.
# It needs bash: some other shells drop variables with a dash in the name, such as CARGO_BIN_EXE_longboat-bench.

# The tests of these packages mostly wait or run in optimized libraries, so their own code is not optimized.
if [[ ${CARGO_PKG_NAME:-} =~ ^longboat(-(cli|cluster|compat|docs|engine|examples|transport))?$ && " $* " == *" --test "* ]]; then
    exec "$@" -C opt-level=0 -C debug-assertions=off
fi
exec "$@"
