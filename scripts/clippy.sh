#!/usr/bin/env bash
# clippy.sh ARGS...: `cargo clippy ARGS -- -D warnings` for this clone. `cargo clippy` itself replaces the workspace
# wrapper, and so confuses clones that share a target directory (see .cargo/config.toml).
# clippy.sh exec COMMAND...: runs a command with the same wrapper, so that `cargo doc` reuses the checked crates.
# This file is also that wrapper: cargo calls it with the compiler's arguments.
set -euo pipefail
if [ -n "${LONGBOAT_CLIPPY:-}" ]; then
    exec clippy-driver "$@"
fi
RUSTC_WORKSPACE_WRAPPER="$(cd "$(dirname "$0")" && pwd)/clippy.sh"
export RUSTC_WORKSPACE_WRAPPER LONGBOAT_CLIPPY=1 CLIPPY_ARGS="-D__CLIPPY_HACKERY__warnings__CLIPPY_HACKERY__"
[ "${1:-}" != exec ] || exec "${@:2}"
exec cargo check "$@"
