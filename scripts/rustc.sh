#!/usr/bin/env bash
# The compiler wrapper for workspace crates; .cargo/config.toml explains why it exists.
# It needs bash: some other shells drop variables with a dash in the name, such as CARGO_BIN_EXE_longboat-bench.
exec "$@"
