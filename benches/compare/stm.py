"""Compares the transactions of three Longboat hosts with the STM of three members of etcd.

Clients in a fourth process make transfers between two random accounts: a transfer reads both balances in one call, and
writes both. Each run starts new processes on loopback, and checks the total at its end. The systems take turns, and
each figure is the median of the runs. Both sync their logs before they answer a commit.

etcd's clients call its leader, with serializable isolation and prefetch. Longboat runs with its accounts in one range,
and in 16 ranges.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

from compare import RunError, count, executable, row
from etcd import GO_ENVIRONMENT, PHASE_TIMEOUT_S, Figures, cells, etcd, running

ACCOUNTS = 10_000
RANGES = (1, 16)
WARMUP_S = 3


def transfers(command: list[str]) -> Figures:
    environment = os.environ | GO_ENVIRONMENT
    done = subprocess.run(command, capture_output=True, text=True, timeout=PHASE_TIMEOUT_S, env=environment)
    if done.returncode != 0:
        raise RunError(f"the clients have failed: {done.stderr[-1_000:].strip()}")
    report = json.loads(done.stdout)
    return Figures(report["transfers_per_s"], report["transfers_p999_ms"])


def measure_longboat(args: argparse.Namespace, ranges: int, directory: Path) -> Figures:
    load = [f"--accounts={ACCOUNTS}", f"--clients={args.clients}", f"--warmup={WARMUP_S}", f"--duration={args.seconds}"]
    case = ["--case=front-end", f"--ranges={ranges}", "--rounds=1", f"--dir={directory}", "--json"]
    return transfers([args.ours, "transactions", *case, *load])


def measure_etcd(args: argparse.Namespace, directory: Path) -> Figures:
    load = [f"-accounts={ACCOUNTS}", f"-clients={args.clients}", f"-warmup={WARMUP_S}s", f"-duration={args.seconds}s"]
    with running(etcd(args.etcd), directory) as properties:
        return transfers([args.stm, f"-endpoint={properties['etcd.endpoints']}", *load])


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ours", type=executable, required=True, help="the longboat-bench to measure")
    parser.add_argument("--etcd", type=executable, required=True)
    parser.add_argument("--stm", type=executable, required=True, help="etcd-stm")
    parser.add_argument("--only", choices=["stm"], help="without it, the other options of compare.py are ignored")
    parser.add_argument("--runs", type=count, default=3, help="runs of each system (default: 3)")
    parser.add_argument("--seconds", type=count, default=10, help="the length of each measurement (default: 10)")
    parser.add_argument("--clients", type=count, default=256, help="each has one transfer at a time (default: 256)")
    parser.add_argument("--dir", type=Path, default=Path(), help="parent of the data directories (default: .)")
    args, others = parser.parse_known_args()
    if args.only and others:
        parser.error(f"unrecognized arguments: {' '.join(others)}")
    if not args.dir.is_dir():
        parser.error(f"--dir: {str(args.dir)!r} is not a directory")
    return args


def main() -> None:
    args = parse_arguments()
    systems: dict[str, Callable[[Path], Figures]] = {"etcd": partial(measure_etcd, args)}
    systems |= {f"ranges: {ranges}": partial(measure_longboat, args, ranges) for ranges in RANGES}
    results: dict[str, list[Figures]] = {name: [] for name in systems}
    for run in range(args.runs):
        for name, measure in systems.items():
            print(f"run {run + 1} of {args.runs}: {name}", file=sys.stderr)
            try:
                with tempfile.TemporaryDirectory(prefix="compare-", dir=args.dir) as directory:
                    results[name].append(measure(Path(directory)))
            except (RunError, subprocess.TimeoutExpired) as error:
                sys.exit(f"{name}: {error}")

    print(f"\n## Transactions and etcd's STM: {args.clients} clients, transfers among {ACCOUNTS:,} accounts\n")
    header = ["Longboat's ranges", "Transfers/s (range)", "etcd's", "Rate over etcd's"]
    header += ["p99.9, ms (range)", "etcd's", "p99.9 over etcd's"]
    row(*header)
    row(*["---"] * len(header))
    for ranges in RANGES:
        row(str(ranges), *cells(results[f"ranges: {ranges}"], results["etcd"]))


if __name__ == "__main__":
    main()
