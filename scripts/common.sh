# Sourced by the other scripts. Changes to the repository root.
# shellcheck shell=bash disable=SC2034
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
PATH="$PATH:${HOME:-/}/.cargo/bin"

cache=${XDG_CACHE_HOME:-${HOME:-}/.cache}/longboat
target_dir=${CARGO_TARGET_DIR:-target}
venv=$cache/venv
node_clients=examples/tests/node_clients
node_modules=$cache/node_clients/node_modules
# Set-up installs Node.js and Go only if the machine's version is too old, so those directories come first.
PATH="$cache/nodejs/bin:$cache/go/bin:$PATH:$cache/nextest/bin:$cache/seaweedfs/bin"
# Where set-up installs conda-forge's build of the RocksDB version that Cargo.lock names.
rocksdb_version=$(sed -n '/^name = "librocksdb-sys"/{n;s/.*+\(.*\)"/\1/p;}' Cargo.lock)
prebuilt_rocksdb=$cache/rocksdb-$rocksdb_version

say() { printf '%s: %s\n' "${0##*/}" "$*" >&2; }
die() { say "$@"; exit 1; }
elapsed() { printf '%dm%02ds' $((SECONDS / 60)) $((SECONDS % 60)); }
step() { printf '\n== %s [%s]\n' "$*" "$(elapsed)"; }

# Runs a command in a copy of the Node.js tests, because Node.js and tsc look for packages only beside the sources.
with_node_modules() (
    copy=$(mktemp -d)
    trap 'rm -rf "$copy"' EXIT
    cp "$node_clients"/*.{json,ts} "$copy"
    ln -s "$node_modules" "$copy/node_modules"
    cd "$copy" && "$@"
)

# Has later builds link the prebuilt RocksDB, if set-up has installed it, and has their programs find it. The user's own
# ROCKSDB_LIB_DIR takes precedence, and ROCKSDB_COMPILE=1 compiles RocksDB instead.
load_rocksdb() {
    if [ -n "${ROCKSDB_COMPILE:-}" ]; then
        unset ROCKSDB_LIB_DIR
    elif [ -z "${ROCKSDB_LIB_DIR:-}" ] && [ -e "$prebuilt_rocksdb/installed" ]; then
        export ROCKSDB_LIB_DIR=$prebuilt_rocksdb/lib
    fi
    [ -z "${ROCKSDB_LIB_DIR:-}" ] || export LD_LIBRARY_PATH=$ROCKSDB_LIB_DIR${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}
}

# Runs a cargo command, and reports every 30 seconds until RocksDB is built: cargo prints nothing during that time.
with_progress() (
    load_rocksdb
    # The loop never ends by itself, or the trap could signal another process that has its ID by then.
    while sleep 30 >/dev/null 2>&1; do
        [ -z "${ROCKSDB_LIB_DIR:-}" ] || continue
        ! compgen -G "$target_dir/release/build/librocksdb-sys/*/out/librocksdb.a" >/dev/null || continue
        say "still compiling RocksDB ($(elapsed)): 10 to 40 minutes on 2 cores, once"
    done &
    trap 'kill $! 2>/dev/null || true' EXIT
    "$@"
)
