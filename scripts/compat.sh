#!/usr/bin/env bash
# compat.sh: checks this checkout against every release.
# compat.sh fixture COMMIT: builds the fixture generator against COMMIT and writes compat/fixtures/COMMIT.tar.gz.
source "$(dirname "$0")/common.sh"
scripts/setup.sh git python3
load_rocksdb

# The released commits, by feature level: 0.1.0 to 0.1.3.
releases=(de78fd6 ab347b5 5ed098cb 0c9dd528)
root=$PWD
target_dir=$(readlink -m "$target_dir")
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT

# Unpacks a commit once and sets `old` to its directory. The path is stable because it is part of the build hash.
unpack() {
    old=$cache/releases/$1
    [ ! -d "$old" ] || return 0
    git cat-file -e "$1^{commit}" || die "commit $1 is not in this clone. If it is shallow, run: git fetch --unshallow"
    mkdir -p "$old.tmp"
    git archive "$1" | tar -x -C "$old.tmp"
    mv "$old.tmp" "$old"
}

# cargo_in SOURCE OUTPUT ARGS...: intermediate files, RocksDB among them, are shared with all other builds (from cargo
# 1.91 on). Binaries and documentation go to OUTPUT alone, so those of two versions never have the same path.
# The options are those of scripts/cargo.sh.
cargo_in() (
    cd "$1"
    CARGO_BUILD_BUILD_DIR=$target_dir with_progress cargo "${@:3}" --locked --release --workspace --examples --target-dir "$2"
)

# cargo_old OUTPUT ARGS...: runs cargo on the unpacked commit, without optimizing its own crates, which would take many
# minutes. The wrapper's path is part of their build hash, so each commit has its own.
cargo_old() {
    local wrapper=$old/rustc-unoptimized.sh
    cat >"$wrapper" <<'END'
#!/usr/bin/env bash
# Cargo's queries name no package.
[ -n "${CARGO_PKG_NAME:-}" ] || exec "$@"
exec "$@" -C opt-level=0 -C debug-assertions=off -C debuginfo=0 -C lto=off
END
    chmod +x "$wrapper"
    RUSTC_WORKSPACE_WRAPPER=$wrapper cargo_in "$old" "$@"
}

build_old() {
    [ ! -e "$old/out/built" ] || return 0
    cargo_old "$old/out" build --bins
    touch "$old/out/built"
}

write_api() { RUSTDOC=$root/scripts/rustdoc-json.sh cargo_in "$1" "$2" doc --no-deps --lib; }

write_fixture() {
    local commit
    commit=$(git rev-parse --verify --short=8 "$1^{commit}")
    unpack "$commit"
    # Before the generator is among its programs.
    [[ " ${releases[*]} " != *" $commit "* ]] || build_old
    # A name of its own, since later commits have a write_fixture already.
    generator=$old/examples/src/bin/fixture_generator
    trap 'rm -rf "$scratch" "$generator"' EXIT
    cp -RT compat/tests/fixtures "$generator"
    mv "$generator/write_fixture.rs" "$generator/main.rs"
    cargo_old "$scratch" build --bin fixture_generator
    mkdir "$scratch/data"
    (cd "$scratch/data" && ../release/fixture_generator "$PWD")
    # RocksDB's diagnostic logs describe the machine, and nothing reads them.
    tar -c -C "$scratch/data" --sort=name --owner=0 --group=0 --numeric-owner --mtime=@1000000000 --exclude='LOG*' . |
        gzip -9 >"compat/fixtures/$commit.tar.gz"
    say "wrote compat/fixtures/$commit.tar.gz"
}

# check_release LEVEL: compares the build in $scratch with the release of that feature level.
check_release() {
    local release=${releases[$1]} binaries=(chaos demo disk_kv longboat longboat-bench longboat-sim sharded_kv)
    [ "$1" -lt 1 ] || binaries+=(demo_scale)
    [ "$1" -lt 2 ] || binaries+=(range_kv)
    [ "$1" -lt 3 ] || binaries+=(range_redis)
    step "$release: build"
    unpack "$release"
    build_old
    # The JSON format depends on the toolchain.
    if [ "$(cat "$old/out/documented" 2>/dev/null)" != "$(rustdoc --version)" ]; then
        write_api "$old" "$old/out"
        rustdoc --version >"$old/out/documented"
    fi

    step "$release: public API and command lines"
    python3 compat/check_api.py "$old/out/doc" "$scratch/doc"
    python3 compat/check_cli.py "$old/out/release" "$scratch/release" "${binaries[@]}"

    step "$release: rolling upgrade"
    "$scratch/release/rolling_upgrade" "$old/out/release/sharded_kv" "$scratch/release/sharded_kv" "$1"

    if [ "$1" -ge 2 ]; then
        step "$release: rollback in mid-upgrade"
        "$scratch/release/rolling_upgrade" --rollback "$old/out/release/sharded_kv" "$scratch/release/sharded_kv" "$1"
    fi

    if [ "$1" -ge 3 ]; then
        step "$release: rolling upgrade of the range store"
        "$scratch/release/rolling_upgrade" --ranges "$old/out/release/range_redis" "$scratch/release/range_redis" "$1"
    fi

    step "$release: runbooks"
    "$scratch/release/chaos" --runbooks "$old/out/release/sharded_kv"
}

check_releases() {
    step "build this checkout"
    write_api . "$scratch"
    RUSTC_WORKSPACE_WRAPPER=${RUSTC_WORKSPACE_WRAPPER:-$root/scripts/rustc-quick.sh} cargo_in . "$scratch" build --bins

    step "stored data"
    scripts/cargo.sh test --test fixtures

    local level
    for level in "${!releases[@]}"; do
        check_release "$level"
    done
    step "compatible with ${releases[*]}"
}

case "$# ${1:-}" in
    "0 ") check_releases ;;
    "2 fixture") write_fixture "$2" ;;
    *) die "usage: scripts/compat.sh [fixture COMMIT]" ;;
esac
