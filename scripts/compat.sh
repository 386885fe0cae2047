#!/usr/bin/env bash
# compat.sh: checks this checkout against the last release.
# compat.sh fixture COMMIT [NAME]: runs the fixture generator of COMMIT, and writes testing/compat/fixtures/NAME.tar.gz.
source "$(dirname "$0")/common.sh"
scripts/setup.sh git python3
load_rocksdb

# 0.1.4
release=11ef3ffd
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

# build_in SOURCE OUTPUT ARGS...: intermediate files, RocksDB among them, are shared with all other builds.
# Programs go to OUTPUT alone, so those of two versions never have the same path.
# The options are those of scripts/cargo.sh.
build_in() (
    cd "$1"
    CARGO_BUILD_BUILD_DIR=$target_dir with_progress cargo build "${@:3}" --locked --release --workspace --examples --target-dir "$2"
)

# build_old ARGS...: builds the unpacked commit, without optimizing its own crates, which would take many minutes. The
# wrapper's path is part of their build hash, so each commit has its own.
build_old() {
    local wrapper=$old/rustc-unoptimized.sh
    cat >"$wrapper" <<'END'
#!/usr/bin/env bash
# Cargo's queries name no package.
[ -n "${CARGO_PKG_NAME:-}" ] || exec "$@"
exec "$@" -C opt-level=0 -C debug-assertions=off -C debuginfo=0 -C lto=off
END
    chmod +x "$wrapper"
    RUSTC_WORKSPACE_WRAPPER=$wrapper build_in "$old" "$old/out" "$@"
}

write_fixture() {
    local commit archive
    commit=$(git rev-parse --verify --short=8 "$1^{commit}")
    archive=testing/compat/fixtures/${2:-$commit}.tar.gz
    [ ! -e "$archive" ] || die "$archive exists, and a fixture is never written again"
    unpack "$commit"
    build_old --bin write_fixture
    (cd "$scratch" && "$old/out/release/write_fixture" "$PWD")
    # RocksDB's diagnostic logs describe the machine, and nothing reads them.
    tar -c -C "$scratch" --sort=name --owner=0 --group=0 --numeric-owner --mtime=@1000000000 --exclude='LOG*' . |
        gzip -9 >"$archive"
    say "wrote $archive"
}

check_release() {
    local new=$scratch/release test_host
    step "build this checkout"
    RUSTC_WORKSPACE_WRAPPER=${RUSTC_WORKSPACE_WRAPPER:-$PWD/scripts/rustc-quick.sh} build_in . "$scratch" \
        --bin={chaos,longboat,range_redis,rolling_upgrade,test_host} --message-format=json-render-diagnostics >"$scratch/artifacts"

    step "build $release, with this checkout's test host"
    unpack "$release"
    test_host=$old/examples/src/bin/test_host
    if ! diff -r testing/drivers/src/bin/test_host "$test_host" >/dev/null 2>&1; then
        rm -rf "$test_host"
        cp -R testing/drivers/src/bin/test_host "$test_host"
    fi
    build_old --bin={longboat,range_redis,test_host}

    step "documented samples and command lines"
    python3 -B testing/compat/check_samples.py "$old" "$scratch/artifacts"
    python3 -B testing/compat/check_cli.py "$old/out/release" "$new" longboat range_redis

    step "stored data"
    scripts/cargo.sh build --bin range_redis
    scripts/cargo.sh test --test fixtures

    step "rolling upgrades"
    "$new/rolling_upgrade" "$old/out/release" "$new"

    step "runbooks"
    "$new/chaos" --runbooks "$old/out/release/test_host"
    step "compatible with $release"
}

case "$# ${1:-}" in
    "0 ") check_release ;;
    [23]" fixture") write_fixture "${@:2}" ;;
    *) die "usage: scripts/compat.sh [fixture COMMIT [NAME]]" ;;
esac
