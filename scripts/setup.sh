#!/usr/bin/env bash
# setup.sh [rust_linters|script_linters|btrfs|git|go|jq|nextest|node|openssl|porcupine|prometheus|python3|seaweedfs|strace|valgrind]...: installs what a build needs, then the named extras.
# Does nothing, and needs no privileges, when nothing is missing.
#
# A build needs a C++ compiler, and libclang with its headers for RocksDB's bindings. RocksDB comes from conda-forge if
# micromamba or conda is present, and is otherwise compiled. `target` becomes a link into the user's cache, so that a new
# clone finds the dependencies compiled.
source "$(dirname "$0")/common.sh"

any() { compgen -G "$1" >/dev/null; }

have_cxx() { printf '#include <cstdint>\n' | "${CXX:-c++}" -x c++ -fsyntax-only - >/dev/null 2>&1; }

have_libclang() {
    [ -n "${LIBCLANG_PATH:-}" ] && return 0
    local dir
    for dir in /usr/lib/llvm-*/lib /usr/lib/*-linux-gnu /usr/lib64/llvm*/lib /usr/lib64 /usr/lib /usr/local/lib; do
        { any "$dir/libclang.so*" || any "$dir/libclang-*.so*"; } && return 0
    done
    ldconfig -p 2>/dev/null | grep -q 'libclang[-.]'
}

have_clang_headers() {
    local dir
    for dir in /usr/lib/llvm-*/lib/clang /usr/lib/clang /usr/lib64/clang /usr/local/lib/clang; do
        any "$dir/*/include/stddef.h" && return 0
    done
    command -v clang >/dev/null && [ -f "$(clang -print-resource-dir)/include/stddef.h" ]
}

# as_root ADVICE COMMAND...: runs COMMAND as root, or exits and asks the user to run ADVICE.
as_root() {
    if [ "$(id -u)" = 0 ]; then
        "${@:2}" </dev/null
    # sudo needs a terminal to ask for a password.
    elif command -v sudo >/dev/null && { sudo -n true 2>/dev/null || [ -t 0 ]; }; then
        sudo "${@:2}" </dev/null
    else
        die "packages are missing. Run this as root, then try again: $1"
    fi
}

install_packages() {
    command -v apt-get >/dev/null ||
        die "missing Debian packages: $*. apt-get was not found: install their equivalents, then try again."
    say "installing $* with apt-get"
    local apt=(as_root "apt-get install -y $*" env DEBIAN_FRONTEND=noninteractive apt-get -qq)
    "${apt[@]}" install -y --no-install-recommends "$@" >&2 ||
        { "${apt[@]}" update >&2 && "${apt[@]}" install -y --no-install-recommends "$@" >&2; } ||
        die "apt-get could not install: $*. Install these packages by hand, then try again."
}

machine() {
    command -v cargo >/dev/null || die "cargo was not found. Install Rust (https://rustup.rs), then try again."
    local missing=()
    have_cxx || missing+=(g++)
    { have_libclang && have_clang_headers; } || missing+=(libclang-dev)
    command -v make >/dev/null || missing+=(make)
    [ ${#missing[@]} = 0 ] || install_packages "${missing[@]}"
}

# An existing `target` directory and CARGO_TARGET_DIR are left alone.
target() {
    if [ -n "${CARGO_TARGET_DIR:-}" ]; then
        return
    elif [ -L target ]; then
        mkdir -p "$(readlink -m target)"
    elif [ ! -e target ]; then
        if mkdir -p "$cache/target" 2>/dev/null && [ -w "$cache/target" ]; then
            ln -s "$cache/target" target
            say "target is a link to $cache/target, which other clones share"
        fi
    fi
}

# from_conda_forge DIR PACKAGE: installs a package into DIR, once. Fails without micromamba or conda.
from_conda_forge() {
    [ ! -e "$1/installed" ] || return 0
    local conda
    conda=$(command -v micromamba || command -v conda) || return
    say "installing $2 from conda-forge into $1"
    rm -rf "$1"
    "$conda" create --quiet --yes --prefix "$1" --override-channels --channel conda-forge "$2" </dev/null >/dev/null &&
        touch "$1/installed"
}

# The generated configuration gives plain cargo commands the same library as the scripts.
rocksdb() {
    local config=.cargo/rocksdb.toml library=$prebuilt_rocksdb/lib
    # Elsewhere, durable syncs need the compiler flags in .cargo/config.toml.
    [ "$(uname)" = Linux ] && [ -z "${ROCKSDB_LIB_DIR:-}${ROCKSDB_COMPILE:-}" ] || return 0
    # The other variant links jemalloc, and crashes unless that is loaded first.
    if from_conda_forge "$prebuilt_rocksdb" "rocksdb=$rocksdb_version=*_default"; then
        grep -qsF "$library" $config ||
            printf '%s\n' "env.ROCKSDB_LIB_DIR = '$library'" "build.rustdocflags = ['-Clink-arg=-Wl,-rpath,$library']" >$config
    else
        rm -f $config
    fi
}

nextest() {
    local version=0.9.132
    command -v cargo-nextest >/dev/null || from_conda_forge "$cache/nextest" "cargo-nextest=$version" ||
        cargo install --locked --debug --root "$cache/nextest" "cargo-nextest@$version"
}

# The S3 server of the tests. Debian has none.
seaweedfs() {
    command -v weed >/dev/null || from_conda_forge "$cache/seaweedfs" seaweedfs=4.18 ||
        say "SeaweedFS could not be installed from conda-forge. To test backups in S3, put its program weed on PATH."
}

# Since 1.21, Go downloads the version that a module requires. Debian 12 has an older Go.
go_toolchain() {
    has_go() { [[ $(go env GOVERSION 2>/dev/null) =~ ^go1\.([0-9]+) ]] && [ "${BASH_REMATCH[1]}" -ge 21 ]; }
    has_go || from_conda_forge "$cache/go" go-nocgo || install_packages golang-go
    hash -r
    has_go || die "Go 1.21 or later was not found. Install it (https://go.dev/dl), then try again."
}

# The checker of the chaos run's transactions, which the run looks for beside its own program.
porcupine() {
    go_toolchain
    CGO_ENABLED=0 GOTOOLCHAIN=auto go -C testing/drivers/porcupine build -buildvcs=false \
        -o "$(readlink -m "$target_dir/release/porcupine")" .
}

program() { command -v "$1" >/dev/null || install_packages "$1"; }

component() {
    cargo "$1" --version >/dev/null 2>&1 && return
    command -v rustup >/dev/null || die "cargo $1 was not found. Install $2 for your Rust toolchain, then try again."
    rustup component add "$2"
}

script_linters() {
    program shellcheck
    program python3
    cmp -s scripts/requirements.txt "$venv/requirements.txt" && [ -x "$venv/bin/python3" ] && return
    python3 -c 'import ensurepip' 2>/dev/null || install_packages python3-venv
    say "installing ruff, mypy and redis-py into $venv"
    python3 -m venv --clear "$venv"
    "$venv/bin/pip" install --quiet --disable-pip-version-check --requirement scripts/requirements.txt
    cp scripts/requirements.txt "$venv"
}

# The Redis clients of the tests, with tsc and Biome. They stay out of the clone, whose files the checks walk.
node_packages() {
    local dir=${node_modules%/*} version=26 found
    found=$(node --print 'parseInt(process.versions.node)' 2>/dev/null) || found=0
    { [ "$found" -ge $version ] && command -v npm >/dev/null; } || from_conda_forge "$cache/nodejs" "nodejs=$version" ||
        die "Node.js $version was not found. Install it with npm (https://nodejs.org), then try again."
    hash -r
    cmp -s "$node_clients/package-lock.json" "$node_modules/installed" && return
    say "installing the packages of $node_clients into $dir"
    mkdir -p "$dir"
    cp "$node_clients"/package{,-lock}.json "$dir"
    (cd "$dir" && npm ci --ignore-scripts --no-audit --no-fund --loglevel=error >&2)
    cp "$node_clients/package-lock.json" "$node_modules/installed"
}

# Installing the package would start a server on every interface and enable it at boot. So it is unpacked into the
# cache instead, where the tests look for it.
prometheus_programs() {
    local dir=$cache/prometheus packages=(prometheus) deb
    { command -v prometheus && command -v promtool; } >/dev/null && return
    [ -x "$dir/usr/bin/prometheus" ] && [ -x "$dir/usr/bin/promtool" ] && return
    command -v apt-get >/dev/null || die "prometheus and promtool were not found. Put them on PATH, then try again."
    say "unpacking Debian's prometheus into $dir"
    rm -rf "$dir" "$dir.partial"
    mkdir -p "$dir.partial"
    download() {
        # A package of its own since Debian 13.
        ! apt-cache show promtool 2>/dev/null | grep '^Package:' >/dev/null || packages=(prometheus promtool)
        (cd "$dir.partial" && apt-get -qq download "${packages[@]}" >&2)
    }
    download || { as_root "apt-get update" apt-get -qq update >&2 && download; } ||
        die "apt-get could not download prometheus. Put prometheus and promtool on PATH, then try again."
    for deb in "$dir.partial"/*.deb; do
        dpkg-deb --extract "$deb" "$dir.partial"
        rm "$deb"
    done
    mv "$dir.partial" "$dir"
}

machine
target
rocksdb
for extra in "$@"; do
    case $extra in
        rust_linters) component fmt rustfmt; component clippy clippy ;;
        script_linters) script_linters ;;
        go) go_toolchain ;;
        porcupine) porcupine ;;
        # Only root can mount the volume that the tests make with it.
        btrfs) [ "$(id -u)" != 0 ] || ! grep -qw btrfs /proc/filesystems || command -v mkfs.btrfs >/dev/null || install_packages btrfs-progs ;;
        nextest) nextest ;;
        node) node_packages ;;
        prometheus) prometheus_programs ;;
        seaweedfs) seaweedfs ;;
        git | jq | openssl | python3 | strace | valgrind) program "$extra" ;;
        *) die "unknown extra: $extra" ;;
    esac
done
