# `make` lists the targets. Every target installs what it needs.
.DEFAULT_GOAL := help
.PHONY: help demo demo-repair demo-scale check test verify plants portable models compat chaos soak fuzz package minimal lint fmt bench bench-report setup bench-compare bench-ycsb bench-instructions
.NOTPARALLEL:
export PATH := $(PATH):$(HOME)/.cargo/bin
# Many tests mostly wait for timers and syncs.
export RUST_TEST_THREADS ?= $(shell expr 2 \* $$(nproc))

MINUTES = 10
SECONDS = 60
STATES = 3000000
BIN := "$(or $(CARGO_TARGET_DIR),target)/release"

help: ## list the targets
	@echo "Longboat: a multi-group Raft engine. Without micromamba or conda, the first build compiles RocksDB: 10 to 40 minutes on 2 cores, once."
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-18s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

demo: ## kill hosts of a 3-host, 64-group cluster under load; check that no acknowledged write is lost
	@scripts/demo.sh

demo-repair: ## lose two of three hosts and found a new cluster from exported snapshots
	@scripts/demo.sh --repair --groups 16

demo-scale: setup ## under load, grow 3 hosts to 5, split and merge, replace a dead host, back up, restore, and recover from a lost quorum
	@scripts/cargo.sh build --bin demo_scale --bin range_redis --bin longboat
	@$(BIN)/demo_scale $(ARGS)

check: ## the short loop: format, clippy, tests of the crates changed since BASE, 20 simulator seeds
	@scripts/check.sh $(BASE)

test: ## what CI runs: every ordinary test, 250 simulator seeds and lint
	@scripts/test.sh

verify: plants portable models compat chaos fuzz ## the long checks: the next six targets

plants: setup ## check that the simulator, models, interleaving tests and chaos run catch the planted bugs
	@scripts/cargo.sh test --features plant --test plants --test interleavings

# btrfs exists only on Linux, so the fallbacks do not handle its copy-on-write.
portable: setup ## test the transport, the log store and whole hosts on the fallbacks for systems other than Linux
	@scripts/setup.sh openssl prometheus
	@scripts/cargo.sh test --features longboat-io/portable --test transport --test log_db --test hosts -- --skip btrfs::

models: setup ## model-check every configuration to STATES states (default 3000000)
	@scripts/cargo.sh build --bin longboat-sim
	@$(BIN)/longboat-sim model --states $(STATES)

compat: ## compare with release 0.1.4: documented samples, command lines, stored data, rolling upgrades under load
	@scripts/compat.sh

chaos: setup ## kill, pause and partition processes and fill disks for MINUTES (default 10); check linearizability; ARGS=--tls uses TLS
	@scripts/setup.sh strace porcupine
	@scripts/cargo.sh build --bin chaos --bin range_redis --bin test_host --bin longboat
	@$(BIN)/chaos --minutes $(MINUTES) $(ARGS)

soak: MINUTES = 30
soak: setup ## run the range store for MINUTES (default 30) on more data than memory, while hosts restart, join and leave; needs 25 GiB of disk; ARGS=--transactions soaks transactions instead
	@scripts/cargo.sh build --bin longboat-bench
	@$(BIN)/longboat-bench soak --minutes $(MINUTES) --plot $(BIN)/../soak.svg $(ARGS)

fuzz: setup ## run each fuzz target for SECONDS (default 60)
	@scripts/fuzz.sh all $(SECONDS)

package: ## build the packages, run the tutorial and the README's example from them, run that example from a git URL, and install the CLI
	@scripts/package.sh

minimal: ## check that the code compiles with the lowest version of each direct dependency
	@scripts/minimal.sh

lint: ## rustfmt, clippy, rustdoc, shellcheck, ruff, mypy, Biome, tsc, gofmt and go vet, with warnings as errors
	@scripts/lint.sh

fmt: ## format the Rust, Go, Python and TypeScript code
	@scripts/lint.sh format

# Built with -p on purpose: a workspace build enables the simulator's coverage counters in the engine.
bench: setup ## measure this machine, then run every load scenario: about a quarter of an hour
	@cargo run --locked --release -p longboat-bench -- all

bench-report: setup ## the same, written to docs/bench with plots; each plotted load runs three times
	@cargo run --locked --release -p longboat-bench -- all --runs 3 --out docs/bench

bench-compare: ## compare with raft-rs, openraft, dragonboat and etcd (needs Go 1.27): over an hour; ARGS=--help lists the options; ARGS="--only etcd" or "--only stm" runs one comparison with etcd
	@scripts/bench-compare.sh $(ARGS)

bench-ycsb: ## run YCSB's workloads on the range store of this checkout and of release 0.1.3; ARGS go to `longboat-bench ycsb`
	@scripts/bench-ycsb.sh $(ARGS)

bench-instructions: ## count instructions and cache misses per request, by function; ARGS=--help lists the options
	@scripts/bench-instructions.sh $(ARGS)

setup:
	@scripts/setup.sh
