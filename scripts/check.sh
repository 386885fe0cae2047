#!/usr/bin/env bash
# check.sh [BASE]: format, clippy, the tests of the crates that differ from BASE, and 20 simulator seeds.
# BASE defaults to the merge base with the upstream branch, or to HEAD if there is none.

# Cargo calls this file as its test runner. Selecting crates with -p instead would rebuild them with other features.
if [ "${1:-}" = --runner ]; then
    grep -qxF "${CARGO_MANIFEST_DIR##*/}" <<<"$LONGBOAT_CHANGED" && exec "${@:2}"
    exec echo "skipped: $CARGO_PKG_NAME is unchanged"
fi

source "$(dirname "$0")/common.sh"
scripts/setup.sh rust_linters git jq

base=${1:-$(git merge-base HEAD '@{upstream}' 2>/dev/null || echo HEAD)}
changed=$({ git diff --name-only --no-renames "$base" -- && git ls-files --others --exclude-standard; } | cut -d/ -f1 | sort -u)
selection=$(cargo metadata --no-deps --format-version 1 | jq --raw-output --arg changed "$changed" '
    .packages[] | select(.manifest_path | split("/")[-2] | IN($changed | split("\n")[]))
    | .targets[] | select(.test and (has("required-features") | not))
    | if .kind == ["lib"] then "--lib" else "--\(.kind[0])=\(.name)" end' | sort -u)

step "format"
cargo fmt --all --check

step "clippy"
with_progress scripts/clippy.sh --locked --release --workspace --all-targets --all-features

step "tests of the crates changed since $base"
if [ -n "$selection" ]; then
    mapfile -t targets <<<"$selection"
    LONGBOAT_CHANGED=$changed scripts/cargo.sh test "${targets[@]}" \
        --config 'target."cfg(all())".runner = ["scripts/check.sh", "--runner"]'
else
    echo "no crate has changed; \`make check BASE=COMMIT\` compares with another commit"
fi

step "20 simulator seeds"
scripts/cargo.sh build --bin longboat-sim
"$target_dir/release/longboat-sim" --seeds 0..20 --threads "$(nproc)" --json

step "check passed"
