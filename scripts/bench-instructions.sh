#!/usr/bin/env bash
# bench-instructions.sh [ARGS...]: builds the fixed loads, and passes ARGS to benches/instructions/count.py.
source "$(dirname "$0")/common.sh"
scripts/setup.sh python3 valgrind

# With -p: a workspace build enables the simulator's coverage counters in the engine, and needs RocksDB.
cargo build --locked --release -p longboat-instructions
exec python3 -B benches/instructions/count.py --program "$target_dir/release/longboat-instructions" \
    --out "$target_dir/instructions" "$@"
