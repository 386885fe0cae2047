#!/usr/bin/env bash
# package.sh: builds the library and CLI packages and uses the working tree as a user would: the
# README's example from the unpacked packages and from a git URL, the tutorial on three hosts, and `cargo install`.
# CARGO names another cargo, and PROFILE another profile than release.
source "$(dirname "$0")/common.sh"
# Users compile RocksDB, and so does this check, unless ROCKSDB_LIB_DIR names a library.
[ -n "${ROCKSDB_LIB_DIR:-}" ] || export ROCKSDB_COMPILE=1
scripts/setup.sh git
# In one directory, the two builds of RocksDB would replace each other.
[ ! -e "$prebuilt_rocksdb" ] || target_dir=$target_dir/from-source

root=$PWD
cargo=${CARGO:-cargo}
profile=${PROFILE:-release}
version=$(sed -n '/^version = /{s/.*"\(.*\)"/\1/p;q;}' Cargo.toml)
libraries=(longboat-{raft,tracing,io,rsm,logdb,transport,engine,cluster} longboat longboat-ranges)
packages=("${libraries[@]}" longboat-cli)
CARGO_TARGET_DIR=$(readlink -m "$target_dir")
export CARGO_TARGET_DIR
target_dir=$CARGO_TARGET_DIR
# Outside the checkout. The path is stable because it is part of the build hash.
scratch=$cache/package
mkdir -p "$cache"
exec 9>"$scratch.lock"
flock 9
rm -rf "$scratch"
mkdir "$scratch"
trap 'rm -rf "$scratch"' EXIT

# new_project NAME DEPENDENCY: a workspace with the README's example, in which `longboat` is DEPENDENCY.
# It has this repository's lock file and third-party profile settings, so that the compiled RocksDB is reused.
new_project() {
    mkdir -p "$scratch/$1/src"
    cd "$scratch/$1"
    awk '/^```$/ && inside { exit } inside; /^```rust$/ { inside = 1 }' "$root/README.md" >src/main.rs
    grep -q 'fn main' src/main.rs || die "the first Rust sample in README.md is not a program"
    cp "$root/Cargo.lock" .
    cat >Cargo.toml <<EOF
[package]
name = "readme-$1"
edition = "2024"

[dependencies]
longboat = $2

$(sed -n '/^\[profile/,${/^longboat/!p;}' "$root/Cargo.toml")

[workspace]
EOF
}

run() { with_progress "$cargo" run --profile "$profile" "$@"; }

step "build the packages"
# Verifying would compile each package in a directory of its own, RocksDB included. The next step compiles them once.
"$cargo" package --locked --allow-dirty --no-verify "${packages[@]/#/--package=}"

step "the README's example and the CLI, from the packages"
new_project packaged "\"$version\""
# With both selected, the two programs share one build of the libraries.
cat >>Cargo.toml <<EOF
members = ["longboat-cli-$version"]
default-members = [".", "longboat-cli-$version"]

[patch.crates-io]
EOF
for package in "${packages[@]}"; do
    # -m: the archives have a fixed date, which would make an earlier build look current.
    tar -xmzf "$target_dir/package/$package-$version.crate"
    for file in LICENSE README.md; do
        cmp "$root/$file" "$package-$version/$file" || die "$package does not have the project's $file"
    done
    ! grep -rn 'CARGO_MANIFEST_DIR.*"/\?\.\./' "$package-$version/src" || die "$package reads files outside its package"
done
for package in "${libraries[@]}"; do
    printf '%s = { path = "%s" }\n' "$package" "$package-$version" >>Cargo.toml
done
run --bin readme-packaged
run --bin longboat -- snapshot --help

step "the tutorial's program, from the packages"
mkdir src/bin
awk '/^```$/ && inside { exit } inside; /^```rust,no_run$/ { inside = 1 }' "$root/docs/guide/tutorial.md" >src/bin/tutorial.rs
sed -i "/^longboat = \"/a longboat-ranges = \"$version\"\nserde = { version = \"1\", features = [\"derive\"] }" Cargo.toml
# Cargo has pruned the lock file. Resolving the new dependencies would change those of RocksDB, and compile it again.
cp "$root/Cargo.lock" .
# `cargo run` knows where the program is, whatever the profile.
run --bin tutorial --config "target.'cfg(all())'.runner = ['$root/scripts/tutorial.sh']"

step "the README's example, from a git URL"
mkdir "$scratch/repository"
cd "$root"
git ls-files -z --cached --others --exclude-standard | tar -c --null --ignore-failed-read -T - | tar -x -C "$scratch/repository"
(
    cd "$scratch/repository"
    git init --quiet
    git add --all
    # Fixed dates give an unchanged tree the same commit, and so the same build.
    GIT_AUTHOR_DATE='@1000000000 +0000' GIT_COMMITTER_DATE='@1000000000 +0000' \
        git -c user.name=package -c user.email=package@localhost commit --quiet --no-verify --no-gpg-sign --message 'Working tree'
)
new_project git "{ git = \"file://$scratch/repository\" }"
run

step "cargo install"
cd "$root"
with_progress "$cargo" install --locked --profile "$profile" --path cli --root "$scratch/installed"
"$scratch/installed/bin/longboat" snapshot --help

step "the packages in $target_dir/package work"
