# Sourced by the other scripts. Changes to the repository root.
# shellcheck shell=bash disable=SC2034
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
PATH="$PATH:${HOME:-/}/.cargo/bin"

cache=${XDG_CACHE_HOME:-${HOME:-}/.cache}/longboat
target_dir=${CARGO_TARGET_DIR:-target}
venv=$cache/venv

say() { printf '%s: %s\n' "${0##*/}" "$*" >&2; }
die() { say "$@"; exit 1; }
elapsed() { printf '%dm%02ds' $((SECONDS / 60)) $((SECONDS % 60)); }
step() { printf '\n== %s [%s]\n' "$*" "$(elapsed)"; }

# Runs a command, and reports every 30 seconds until RocksDB is built: cargo prints nothing during that time.
with_progress() (
    # The loop never ends by itself, or the trap could signal another process that has its ID by then.
    while sleep 30 >/dev/null 2>&1; do
        [ -z "${ROCKSDB_LIB_DIR:-}" ] || continue
        ! compgen -G "$target_dir/release/build/librocksdb-sys-*/out/librocksdb.a" >/dev/null || continue
        say "still compiling RocksDB ($(elapsed)): 10 to 20 minutes on 2 cores, once"
    done &
    trap 'kill $! 2>/dev/null || true' EXIT
    "$@"
)
