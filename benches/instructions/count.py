"""Counts instructions and cache misses per request with callgrind, in total and by function."""

import argparse
import subprocess
import sys
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path

LOADS = ["writes-16", "writes-256", "reads-256"]
CALLGRIND = [
    "valgrind",
    "--tool=callgrind",
    "--quiet",
    "--compress-strings=no",
    "--instr-atstart=no",
    # Fixed sizes, so that machines agree. The last level is a core's own second-level cache.
    "--cache-sim=yes",
    "--I1=32768,8,64",
    "--D1=32768,8,64",
    "--LL=524288,8,64",
    # Collection starts in the first function, and pauses in the simulated disk.
    "--toggle-collect=longboat_instructions::counted",
    "--toggle-collect=<longboat_io::sim::*>::submit_write_sync",
    "--toggle-collect=<longboat_io::sim::*>::poll_write_sync",
]
# Each column is a sum of callgrind's events.
COLUMNS = {
    "instructions": ["Ir"],
    "L1 code misses": ["I1mr"],
    "L1 data misses": ["D1mr", "D1mw"],
    "L2 misses": ["ILmr", "DLmr", "DLmw"],
}


@dataclass
class Profile:
    """The events of a run by function, without those of its callees."""

    requests: int
    functions: dict[str, dict[str, int]]

    def row(self, label: str, functions: list[str]) -> str:
        """Formats the functions' columns per request."""
        sums = [sum(self.functions[f][e] for f in functions for e in events) for events in COLUMNS.values()]
        return "".join(f"{total / self.requests:16.1f}" for total in sums) + f"  {label}"


def parse(path: Path) -> dict[str, dict[str, int]]:
    """Reads a callgrind file."""
    functions: dict[str, dict[str, int]] = defaultdict(lambda: defaultdict(int))
    events: list[str] = []
    function = ""
    lines = iter(path.read_text().splitlines())
    for line in lines:
        if line.startswith("events:"):
            events = line.split()[1:]
        elif line.startswith("fn="):
            function = line.removeprefix("fn=")
        elif line.startswith("calls="):
            next(lines)  # the callee's cost
        elif line and line[0] in "0123456789+-*":
            # A position comes first, and trailing zeros are omitted.
            for event, count in zip(events, line.split()[1:], strict=False):
                functions[function][event] += int(count)
    return functions


def measure(program: Path, load: str, out: Path) -> Profile:
    """Runs a load under callgrind, and leaves its file at `out`."""
    command = [*CALLGRIND, f"--callgrind-out-file={out}", str(program), load]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as run:
        if run.stdout is not None and run.stdout.readline() == "ready\n":
            subprocess.run(["vgdb", f"--pid={run.pid}", "instrumentation", "on"], capture_output=True, check=False)
        requests, _ = run.communicate()
    if run.returncode != 0:
        sys.exit(f"{load} failed with status {run.returncode}")
    functions = parse(out)
    if not any("run_round" in function for function in functions):
        sys.exit(
            f"{load}: callgrind counted no round. vgdb must be allowed to use ptrace, and the program needs symbols"
        )
    return Profile(int(requests), functions)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--program", type=Path, required=True, help="the longboat-instructions binary")
    parser.add_argument("--out", type=Path, required=True, help="the directory for callgrind's files")
    parser.add_argument("--load", action="append", choices=LOADS, help="a load to run (default: all)")
    parser.add_argument("--functions", type=int, default=25, help="the functions to list per load (default: 25)")
    args = parser.parse_args()
    args.out.mkdir(parents=True, exist_ok=True)
    for load in args.load or LOADS:
        out = args.out / f"{load}.callgrind"
        profile = measure(args.program, load, out)
        ranked = sorted(profile.functions, key=lambda function: -profile.functions[function]["Ir"])
        print(f"\n{load}, per request ({profile.requests} requests, {out})")
        print("".join(f"{column:>16}" for column in COLUMNS))
        print(profile.row("total", ranked))
        for function in ranked[: args.functions]:
            print(profile.row(function, [function]))
        print(profile.row("other functions", ranked[args.functions :]), flush=True)


if __name__ == "__main__":
    main()
