#!/usr/bin/env bash
# The compiler wrapper for workspace crates; .cargo/config.toml explains why it exists.
# It needs bash: some other shells drop variables with a dash in the name, such as CARGO_BIN_EXE_longboat-bench.
# The run-time path lets programs find a prebuilt RocksDB without LD_LIBRARY_PATH.
exec "$@" ${ROCKSDB_LIB_DIR:+"-Clink-arg=-Wl,-rpath,$ROCKSDB_LIB_DIR"}
