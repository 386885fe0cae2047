"""Compares longboat-bench with hosts built on dragonboat, raft-rs and openraft, and with another build of itself.

The systems take turns, so that a drift of the machine affects all of them. Each figure is the median of the runs. All
systems run their hosts in one process over loopback TCP, with fsync on, no snapshots, and Longboat's default heartbeat
interval and election timeout. Dragonboat's figures are those of its faster log store in each run.

Before each case, a sweep of short runs finds the fastest settings of each Rust peer. It changes one setting at a time,
and keeps each change that raises the rate. Its runs do not count towards the figures.

The range store's puts use sessions and new keys. At random hosts it is compared with the baseline's plain `DiskMachine`
on RocksDB, which has no sessions. At leaders it is compared with the raft-rs host on RocksDB, with equal options.
"""

import argparse
import json
import math
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

RUN_TIMEOUT_S = 300  # beyond the warm-up and the measurement
WARMUP_S = 3
SECONDS = 6
SWEEP_SECONDS = 2
RANGE_STORE_SECONDS = 60  # so that RocksDB flushes and compacts
TAN_GROUPS_MAX = 100  # dragonboat's tan store preallocates 64 MB per replica
PEER_GROUPS_MAX = 1_000  # dragonboat's and openraft's settings were tuned up to here
RAFT_RS_GROUPS_MAX = 10_000
PEER_ENVIRONMENT = {"GOGC": "400"}  # trades memory for dragonboat's best throughput
LEASE_MS = 500
# Longboat's defaults. More frequent heartbeats would cost a peer much of its rate at thousands of groups.
TIMING = {"heartbeat_ms": 250, "election_ms": 1_000}
Settings = dict[str, int]
FIXED_SETTINGS = {
    "raft-rs": TIMING,
    # No heartbeat follows an append within `suppress_ms`. openraft requires that this, a heartbeat interval and a tick
    # end before the election timeout.
    "openraft": TIMING | {"suppress_ms": 650},
}
# The values that the sweep tries, in this order. It starts from the first of each. The peers' sources explain them.
SWEPT_SETTINGS = {
    # `hold` comes first because it matters only with a writer thread.
    "raft-rs": {"hold": [1, 0], "writer": [1, 0]},
    "openraft": {
        "linger_us": [1_000, 0],
        "threads": [0, len(os.sched_getaffinity(0))],
        "window": [1, 4],
        "lazy_commit": [1, 0],
        "host_clock": [1, 0],
        "huge_pages": [1, 0],
    },
}
# Loads that only Longboat's generator has. Each is compared with the plain case.
VARIANTS = {
    "at any replica": ["--at=replica"],
    "empty DiskMachine through Client": ["--on-disk=empty", "--at=client", "--snapshot-entries=1000"],
    "RocksDB": ["--on-disk=rocksdb", "--snapshot-entries=1000"],
    "RocksDB through Client": ["--on-disk=rocksdb", "--at=client", "--snapshot-entries=1000"],
}
# Where the range store is called, and the flags for that.
RANGE_STORE = {"random hosts": [], "leaders": ["--at-leader"]}
PLAIN_ROCKSDB = ["--on-disk=rocksdb", "--at=client"]
# Like the range store in a run of this length, the peer keeps its log, and so never syncs RocksDB.
RAFT_RS_ROCKSDB = ["rocksdb=1", "compact_ms=0"]


@dataclass(frozen=True)
class Case:
    """A load: independent clients, or `inflight` requests per group."""

    groups: int
    payload: int = 128
    clients: int = 0
    inflight: int = 0
    reads: int = 0
    hosts: int = 3
    leases: bool = False
    inline: bool = False  # Longboat's reads use `read_inline`
    variant: str = ""  # a key of VARIANTS
    range_store: str = ""  # a key of RANGE_STORE

    @property
    def name(self) -> str:
        load = f"{self.clients:,} clients" if self.clients else f"batch calls, {self.inflight:,} in flight each"
        parts = [f"{self.groups:,} group{'s' * (self.groups > 1)}", load, f"{self.payload:,} B"]
        parts += [f"{self.reads} % reads"] * (self.reads > 0) + [f"{self.hosts} hosts"] * (self.hosts > 3)
        parts += ["leases"] * self.leases + ["inline"] * self.inline
        parts += [f"range store at {self.range_store}"] * bool(self.range_store)
        return ", ".join(parts + [self.variant] * bool(self.variant))

    def flags(self, dash: str) -> list[str]:
        names = ["groups", "payload", "reads", "clients" if self.clients else "inflight"] + ["hosts"] * (self.hosts > 3)
        return [f"{dash}{name}={getattr(self, name)}" for name in names]


SECTIONS = {
    "Independent clients: single calls on all sides": [
        Case(1_000, clients=256),
        Case(1_000, clients=4_096),
        Case(1_000, clients=256, reads=95),
        Case(1_000, clients=256, reads=95, leases=True),
        Case(1_000, clients=256, reads=95, leases=True, inline=True),
        Case(1_000, clients=16),
        Case(1, clients=256),
        Case(48, clients=256),
        Case(1_000, clients=256, hosts=25),
        Case(10_000, clients=256),
        Case(30_000, clients=256),
        Case(100_000, clients=256),
    ],
    "A database's calls, against a counter in memory at its leader": [
        Case(1_000, clients=256, reads=95 * (variant == "at any replica"), variant=variant) for variant in VARIANTS
    ],
    "The range store": [Case(1_000, clients=256, range_store=at) for at in RANGE_STORE],
    "Deep queues: Longboat makes batch calls, dragonboat single calls": [
        Case(1, 16, inflight=1),
        Case(1, 16, inflight=2_048),
        Case(1, 1_024, inflight=2_048),
        Case(48, 16, inflight=2_048),
        Case(48, 16, inflight=256),
        Case(48, 128, inflight=256),
        Case(48, 1_024, inflight=256),
        Case(1_000, 16, inflight=16),
        Case(1_000, 16, inflight=128),
        Case(48, 16, inflight=256, reads=100),
        Case(1_000, 16, inflight=16, reads=100),
    ],
}


@dataclass(frozen=True)
class Figures:
    """The result of a run. If no request completed, its cost and latency are infinite."""

    per_s: float
    core_us: float
    p50_ms: float
    p99_ms: float
    peak_mb: float
    errors: float

    @staticmethod
    def parse(line: str) -> Figures:
        report = json.loads(line)
        if "puts_per_s" in report:  # a failed put fails the range store's run
            report |= {"ops_per_s": report["puts_per_s"], "cpu_us_per_op": report["cpu_per_put_us"], "errors": 0}
        per_s = report["ops_per_s"] if "ops_per_s" in report else report["proposals_per_s"] + report["reads_per_s"]
        costs = [report["cpu_us_per_op"], report["p50_us"] / 1e3, report["p99_us"] / 1e3] if per_s else [math.inf] * 3
        return Figures(per_s, costs[0], costs[1], costs[2], report["peak_rss_mb"], report["errors"])

    @staticmethod
    def median(runs: list[Figures]) -> Figures:
        return Figures(
            *(statistics.median(values) for values in zip(*(vars(run).values() for run in runs), strict=True))
        )


@dataclass(frozen=True)
class System:
    """A contestant in one case, with the settings that were chosen for that case."""

    measure: Callable[[], Figures]
    settings: str = ""


def words(settings: Settings) -> list[str]:
    return [f"{key}={value}" for key, value in settings.items()]


class RunError(Exception):
    """A load generator gave no result."""


@dataclass(frozen=True)
class Runner:
    """Runs load generators, each in a new directory under `parent`."""

    seconds: int
    parent: Path

    def longboat(self, binary: Path, case: Case) -> Figures:
        command = [str(binary), "clients" if case.clients else "throughput", *case.flags("--"), "--json"]
        command += [f"--lease-ms={LEASE_MS}"] * case.leases + VARIANTS.get(case.variant, [])
        command += ["--at=leader-inline"] * case.inline + PLAIN_ROCKSDB * bool(case.range_store)
        return self.run([*command, f"--warmup={WARMUP_S}", f"--duration={self.seconds}", "--dir"], {})

    def range_store(self, binary: Path, case: Case) -> Figures:
        command = [str(binary), "range-store", f"--ranges={case.groups}", f"--clients={case.clients}"]
        command += [f"--payload={case.payload}", *RANGE_STORE[case.range_store], "--json"]
        return self.run([*command, f"--warmup={WARMUP_S}", f"--duration={self.seconds}", "--dir"], {})

    def dragonboat(self, binary: Path, case: Case) -> Figures:
        command = [str(binary), *case.flags("-"), f"-warmup={WARMUP_S}s", f"-duration={self.seconds}s"]
        stores = [("pebble", 1)] + [("tan", 4)] * (case.groups <= TAN_GROUPS_MAX)
        commands = [[*command, f"-logdb={store}", f"-exec={n}", f"-shards={n}", "-dir"] for store, n in stores]
        return max((self.run(command, PEER_ENVIRONMENT) for command in commands), key=lambda figures: figures.per_s)

    def rust_peer(self, name: str, binary: Path, case: Case, settings: Settings) -> Figures:
        command = [str(binary), *case.flags(""), f"seconds={self.seconds}", *["lease=1"] * case.leases]
        command += words(FIXED_SETTINGS[name] | settings) + RAFT_RS_ROCKSDB * bool(case.range_store)
        return self.run(command, {})

    def run(self, command: list[str], environment: dict[str, str]) -> Figures:
        """Runs in a new directory, which is the TMPDIR, and the value of a final flag."""
        with tempfile.TemporaryDirectory(prefix="compare-", dir=self.parent) as directory:
            timeout = RUN_TIMEOUT_S + WARMUP_S + self.seconds
            command = command + [directory] * command[-1].endswith("-dir")
            environment = os.environ | environment | {"TMPDIR": directory}
            try:
                done = subprocess.run(command, capture_output=True, text=True, timeout=timeout, env=environment)
            except (OSError, subprocess.TimeoutExpired) as error:
                raise RunError(str(error)) from error
        lines = [line for line in done.stdout.splitlines() if line.startswith("{")]
        if not lines:
            raise RunError(f"{command[0]} gave no result (status {done.returncode}): {done.stderr[-500:].strip()}")
        return Figures.parse(lines[-1])


def sweep(name: str, start: Settings, measure: Callable[[Settings], Figures]) -> Settings:
    """The fastest settings that were tried. A run without a result loses."""

    def rate(settings: Settings) -> float:
        try:
            return measure(settings).per_s
        except RunError as error:
            print(f"{name} with {' '.join(words(settings))}: {error}", file=sys.stderr)
            return 0

    best, best_per_s = start, rate(start)
    for key, values in SWEPT_SETTINGS[name].items():
        for value in values[1:]:
            if (per_s := rate(best | {key: value})) > best_per_s:
                best, best_per_s = best | {key: value}, per_s
    return best


def ratio(dividend: float, divisor: float) -> str:
    return f"{dividend / divisor:.2f}" if 0 < dividend < math.inf and 0 < divisor < math.inf else "-"


def row(*cells: str) -> None:
    print(f"| {' | '.join(cells)} |", flush=True)


def compare(case: Case, systems: dict[str, System], runs: int) -> dict[str, list[Figures]]:
    """Prints a row for each system; the first is the reference of the ratios. Returns the runs, if complete."""
    results: dict[str, list[Figures]] = {name: [] for name in systems}
    try:
        for _ in range(runs):
            for name, system in systems.items():
                results[name].append(system.measure())
    except RunError as error:
        print(f"{case.name}: {error}", file=sys.stderr)
        return {}
    medians = {name: Figures.median(figures) for name, figures in results.items()}
    ours = next(iter(medians.values()))
    for name, median in medians.items():
        rates = [run.per_s for run in results[name]]
        ratios = ["", ""] if median is ours else [ratio(ours.per_s, median.per_s), ratio(median.core_us, ours.core_us)]
        row(
            case.name if median is ours else "",
            name,
            f"{median.per_s:,.0f} ({min(rates):,.0f} to {max(rates):,.0f})",
            *(f"{value:,.2f}" for value in (median.core_us, median.p50_ms, median.p99_ms)),
            *(f"{value:,.0f}" for value in (median.peak_mb, median.errors)),
            *ratios,
            systems[name].settings,
        )
    return results


def plotted(runs: list[Figures]) -> dict[str, object]:
    """The fields that `longboat-bench plot` reads: the medians, and the same for each run."""

    def fields(run: Figures) -> dict[str, object]:
        return {"proposals_per_s": run.per_s, "p99_us": run.p99_ms * 1e3 if math.isfinite(run.p99_ms) else 0}

    return fields(Figures.median(runs)) | {"runs": [fields(run) for run in runs]}


def systems_for(case: Case, runner: Runner, args: argparse.Namespace) -> dict[str, System]:
    """Longboat, and then the given systems that can run `case`. This runs the sweeps."""

    def rust_peer(name: str, binary: Path) -> System:
        settings = {key: values[0] for key, values in SWEPT_SETTINGS[name].items()}
        if not args.no_sweep:
            brief = replace(runner, seconds=min(runner.seconds, SWEEP_SECONDS))
            settings = sweep(name, settings, partial(brief.rust_peer, name, binary, case))
        return System(lambda: runner.rust_peer(name, binary, case, settings), " ".join(words(settings)))

    systems = {"Longboat": System(lambda: runner.longboat(args.ours, case))}
    if case.range_store:
        systems["Longboat"] = System(lambda: runner.range_store(args.ours, case))
        if args.baseline and case.range_store == "random hosts":
            systems["baseline on RocksDB"] = System(lambda: runner.longboat(args.baseline, case))
        if args.raft_rs and case.range_store == "leaders":
            systems["raft-rs on RocksDB"] = rust_peer("raft-rs", args.raft_rs)
        return systems
    if case.variant:
        return systems | {"counter at leader": System(lambda: runner.longboat(args.ours, replace(case, variant="")))}
    if args.baseline and not case.leases:
        systems["baseline"] = System(lambda: runner.longboat(args.baseline, case))
    if args.raft_rs and case.clients and case.hosts == 3 and case.groups <= RAFT_RS_GROUPS_MAX:
        systems["raft-rs"] = rust_peer("raft-rs", args.raft_rs)
    if case.hosts == 3 and case.groups <= PEER_GROUPS_MAX and not case.leases:
        if args.openraft and case.clients:
            systems["openraft"] = rust_peer("openraft", args.openraft)
        if args.peer:
            systems["dragonboat"] = System(lambda: runner.dragonboat(args.peer, case))
    return systems


def executable(text: str) -> Path:
    if not (Path(text).is_file() and os.access(text, os.X_OK)):
        raise argparse.ArgumentTypeError(f"{text!r} is not an executable file")
    return Path(text).resolve()


def count(text: str) -> int:
    if not 1 <= int(text) <= 3_600:
        raise argparse.ArgumentTypeError(f"expected 1 to 3600, got {text}")
    return int(text)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ours", type=executable, required=True, help="the longboat-bench to measure")
    parser.add_argument("--peer", type=executable, help="dragonboat-bench")
    parser.add_argument("--raft-rs", type=executable, help="raft-rs-peer")
    parser.add_argument("--openraft", type=executable, help="openraft-peer")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the results there, for `longboat-bench plot`")
    parser.add_argument("--baseline", type=executable, help="another longboat-bench")
    parser.add_argument("--runs", type=count, default=3, help="runs of each system in each case (default: 3)")
    default = f"{SECONDS}, and {RANGE_STORE_SECONDS} for the range store"
    parser.add_argument("--seconds", type=count, help=f"measured seconds of a run (default: {default})")
    parser.add_argument("--no-sweep", action="store_true", help="give the Rust peers the same settings in all cases")
    parser.add_argument("--only", action="append", metavar="TEXT", help="cases with TEXT in their name; $ is its end")
    parser.add_argument("--dir", type=Path, default=Path(), help="parent of the data directories (default: .)")
    args = parser.parse_args()
    if not args.dir.is_dir():
        parser.error(f"--dir: {str(args.dir)!r} is not a directory")

    def is_wanted(case: Case) -> bool:
        return any(text in case.name + "$" for text in args.only or [""])

    sections = {title: wanted for title, cases in SECTIONS.items() if (wanted := list(filter(is_wanted, cases)))}
    if not sections:
        names = "\n".join(case.name for cases in SECTIONS.values() for case in cases)
        parser.error(f"--only matches none of these cases:\n{names}")

    for name, binary in [("raft-rs", args.raft_rs), ("openraft", args.openraft)]:
        if binary:
            print(f"- {name} runs with `{' '.join(words(FIXED_SETTINGS[name]))}` and the settings in its rows")

    complete = True
    records: list[dict[str, object]] = []
    header = ["Case", "System", "Requests/s (range)", "Core-us", "p50, ms", "p99, ms", "Peak MB", "Errors"]
    header += [
        "Longboat's rate over this",
        "This CPU over Longboat's",
        "Settings" if args.no_sweep else "Best settings",
    ]
    for title, cases in sections.items():
        print(f"\n## {title}\n")
        row(*header)
        row(*["---"] * len(header))
        for case in cases:
            runner = Runner(args.seconds or (RANGE_STORE_SECONDS if case.range_store else SECONDS), args.dir)
            systems = systems_for(case, runner, args)
            results = compare(case, systems, args.runs)
            complete &= bool(results)
            for name, runs in results.items():
                records.append(vars(case) | {"system": name, "settings": systems[name].settings} | plotted(runs))
    if args.json:
        args.json.write_text(json.dumps(records) + "\n")
    sys.exit(0 if complete else "some cases have no result")


if __name__ == "__main__":
    main()
