#!/usr/bin/env bash
# check.sh [BASE]: format, clippy, the tests of the crates that differ from BASE, and 20 simulator seeds.
# BASE defaults to the merge base with the upstream branch, or to HEAD if there is none.
source "$(dirname "$0")/common.sh"
scripts/setup.sh rust_linters git jq porcupine

base=${1:-$(git merge-base HEAD '@{upstream}' 2>/dev/null || echo HEAD)}
changed=$({ git diff --name-only --no-renames "$base" -- && git ls-files --others --exclude-standard; } | grep -oE '^(testing/)?[^/]+' | sed 's,testing/,,' | sort -u || true)
packages=$(cargo metadata --no-deps --format-version 1 | jq --arg changed "$changed" '
    [.packages[] | select(.manifest_path | split("/")[-2] | IN($changed | split("\n")[]))]')
selection=$(jq --raw-output '.[].targets[] | select(.test and (has("required-features") | not))
    | if .kind == ["lib"] then "--lib" else "--\(.kind[0])=\(.name)" end' <<<"$packages" | sort -u)

step "format"
cargo fmt --all --check

step "clippy"
with_progress scripts/clippy.sh --locked --release --workspace --all-targets --all-features

step "tests of the crates changed since $base"
if [ -n "$selection" ]; then
    mapfile -t targets <<<"$selection"
    # Selecting crates with -p would rebuild them with other features.
    scripts/cargo.sh nextest "${targets[@]}" --no-tests=pass \
        --filterset "$(jq --raw-output 'map("package(=\(.name))") | join(" | ")' <<<"$packages")"
else
    echo "no crate has changed; \`make check BASE=COMMIT\` compares with another commit"
fi

step "20 simulator seeds"
scripts/cargo.sh build --bin longboat-sim
"$target_dir/release/longboat-sim" --seeds 0..20 --threads "$(nproc)" --json

step "check passed"
