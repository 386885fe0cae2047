#!/usr/bin/env bash
# lint.sh [code|docs]: every format and lint check, or one part of them. lint.sh format: formats the code instead.
source "$(dirname "$0")/common.sh"
scripts/setup.sh rust_linters script_linters go node
export RUFF_NO_CACHE=true
python=(testing/compat benches/compare benches/instructions examples/tests/redis_py)
others=(testing/fuzz/Cargo.toml benches/compare/{raft-rs,openraft}/Cargo.toml)
checker=testing/drivers/porcupine

biome() { (cd "$node_clients" && "$node_modules/.bin/biome" "$@"); }

if [ "${1:-}" = format ]; then
    cargo fmt --all
    for manifest in "${others[@]}"; do cargo fmt --manifest-path "$manifest"; done
    gofmt -w benches/compare $checker
    biome check --write --linter-enabled=false
    exec "$venv/bin/ruff" format "${python[@]}"
fi

lint_code() {
    step "format"
    cargo fmt --all --check
    for manifest in "${others[@]}"; do cargo fmt --manifest-path "$manifest" --check; done
    "$venv/bin/ruff" format --check "${python[@]}"
    unformatted=$(gofmt -l benches/compare $checker)
    [ -z "$unformatted" ] || die "not formatted: $unformatted. Run: make fmt"

    step "scripts"
    shellcheck --external-sources --source-path=scripts .ci/run scripts/*.sh deploy/kubernetes/start.sh
    "$venv/bin/ruff" check "${python[@]}"
    "$venv/bin/mypy" --strict --cache-dir "$cache/mypy" "${python[@]}"
    biome check --error-on-warnings
    with_node_modules node_modules/.bin/tsc --noEmit
    # bench-compare.sh vets its own programs, whose dependencies are large.
    CGO_ENABLED=0 GOTOOLCHAIN=auto go -C $checker vet .

    step "clippy"
    with_progress scripts/clippy.sh --locked --release --workspace --all-targets --all-features

    step "clippy, the code that those features replace"
    scripts/clippy.sh --locked --release --package longboat-io --package longboat-raft --all-targets

    step "clippy, a front end"
    # Only the libraries: the dev-dependencies would enable `host` again.
    scripts/clippy.sh --locked --release --package=longboat{,-ranges,-txn} --no-default-features --lib

    step "clippy, fuzz targets"
    scripts/clippy.sh --locked --manifest-path testing/fuzz/Cargo.toml --target-dir "$cache/fuzz/target"
}

lint_docs() {
    step "rustdoc"
    doc() { RUSTDOCFLAGS="-D warnings" scripts/clippy.sh exec scripts/cargo.sh doc --no-deps --all-features "$@"; }
    # Binaries named after a library share its output directory: hence a run of its own for `longboat`, and no --bins.
    doc --bin longboat
    doc --lib --bin={change_stream,chaos,demo,demo_scale,disk_kv,export_import,file_system,hash_shards,hello,on_disk,test_host,tls,tokio_tasks}
}

[ "${1:-}" = docs ] || lint_code
[ "${1:-}" = code ] || lint_docs
step "lints passed"
