#!/usr/bin/env bash
# A rustdoc that writes JSON on stable Rust. Do not set RUSTC_BOOTSTRAP for cargo itself: build scripts watch that
# variable, and RocksDB would be compiled again. `api_check` reveals the released items that the documentation hides.
RUSTC_BOOTSTRAP=1 exec rustdoc "$@" -Z unstable-options --output-format json --cap-lints allow --cfg api_check
