"""Compares three `range_redis` hosts with three members of etcd, under go-ycsb.

Each run starts new processes on loopback, loads the rows, and runs workloads A and C on uniformly chosen keys. The
systems take turns, and each figure is the median of the runs. Both sync their logs before they answer a write, and
their reads are linearizable. A failed request fails the comparison.

A row is one field of 1,000 bytes, so that an update is one write in both drivers. The Redis driver takes one address,
so it calls the first host, whether or not that leads. The etcd driver calls the leader, which spares etcd a hop.

The key space of `range_redis` has transactions, as by default, unless --plain is given.
"""

import argparse
import contextlib
import http.client
import os
import re
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from compare import RunError, count, executable, ratio, row

THREADS = 64
ROWS = 60_000
OPERATIONS = 200_000
START_TIMEOUT_S = 120
PHASE_TIMEOUT_S = 1_800
# Each phase's command of go-ycsb, and its share of reads.
PHASES = {"Load": ("load", 0.0), "A: 50 % reads": ("run", 0.5), "C: reads": ("run", 1.0)}
# Trades memory for fewer garbage collections, in etcd and in the load generator.
GO_ENVIRONMENT = {"GOGC": "400"}
# No quota ends the run, and snapshots are ten times rarer than by default.
ETCD_FLAGS = ["--quota-backend-bytes=8589934592", "--snapshot-count=100000", "--log-level=error"]

Properties = dict[str, object]


@dataclass(frozen=True)
class Figures:
    per_s: float
    p999_ms: float

    @staticmethod
    def parse(output: str, operations: int) -> Figures:
        """Reads the last summary of go-ycsb. It prints earlier summaries as it goes, and exits with 0 after errors."""
        _, _, summary = output.partition("Run finished")
        total = re.search(r"(?m)^TOTAL +- .*Count: (\d+), OPS: ([\d.]+),.* 99\.9th\(us\): (\d+)", summary)
        if not total or "_ERROR" in summary or int(total[1]) != operations:
            raise RunError(f"go-ycsb did not complete {operations} requests: {output[-1_000:].strip()}")
        return Figures(float(total[2]), int(total[3]) / 1e3)


@dataclass(frozen=True)
class Cluster:
    """The commands of three servers, and a function that gives go-ycsb's properties once they serve."""

    driver: str
    commands: list[list[str]]
    probe: Callable[[], Properties | None]


def range_redis(binary: Path, directory: Path, is_plain: bool) -> Cluster:
    ports = free_ports(6)
    peers = "".join(f"{host} = '127.0.0.1:{ports[host + 2]}'\n" for host in (1, 2, 3))
    ranges = "[ranges]\nplain_key_spaces = ['redis']\n" if is_plain else ""
    commands = []
    for host in (1, 2, 3):
        table = f"host_id = {host}\ndata_dir = 'host-{host}'\nlisten_address = '127.0.0.1:{ports[host + 2]}'\n"
        # Hosts that are not strict found their cluster by themselves.
        config = f"[cluster]\nstrict = false\n{ranges}[host]\n{table}[host.peers]\n{peers}"
        (directory / f"{host}.toml").write_text(config)
        flags = [f"--config={host}.toml", f"--listen=127.0.0.1:{ports[host - 1]}", "--timeout-ms=60000"]
        commands.append([str(binary), *flags] + ["--create=1,2,3"] * (host == 1))

    def probe() -> Properties | None:
        with socket.create_connection(("127.0.0.1", ports[0]), START_TIMEOUT_S) as connection:
            connection.sendall(b"SET ready 1\r\n")
            if connection.recv(1) != b"+":
                return None
        # Like the etcd driver, it waits for a slow reply, and does not send the request again.
        patience: Properties = {"redis.max_retries": -1, "redis.read_timeout": "120s"}
        return patience | {"redis.addr": f"127.0.0.1:{ports[0]}", "redis.datatype": "string"}

    return Cluster("redis", commands, probe)


def etcd(binary: Path) -> Cluster:
    ports = free_ports(6)
    urls = [f"http://127.0.0.1:{port}" for port in ports]
    members = ",".join(f"{member}={urls[member + 3]}" for member in range(3))
    commands = [
        [str(binary), f"--name={member}", f"--initial-cluster={members}", *ETCD_FLAGS]
        + [f"--{flag}-client-urls={urls[member]}" for flag in ("listen", "advertise")]
        + [f"--{flag}-peer-urls={urls[member + 3]}" for flag in ("listen", "initial-advertise")]
        for member in range(3)
    ]

    def probe() -> Properties | None:
        for port in ports[:3]:
            with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, START_TIMEOUT_S)) as connection:
                connection.request("GET", "/metrics")
                if b"\netcd_server_is_leader 1\n" in connection.getresponse().read():
                    return {"etcd.endpoints": f"127.0.0.1:{port}", "etcd.serializable_reads": "false"}
        return None

    return Cluster("etcd", commands, probe)


def free_ports(number: int) -> list[int]:
    with contextlib.ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(number)]


@contextlib.contextmanager
def running(cluster: Cluster, directory: Path) -> Iterator[Properties]:
    with contextlib.ExitStack() as stack:
        log = stack.enter_context((directory / "log").open("w"))
        servers = []
        for command in cluster.commands:
            server = subprocess.Popen(command, cwd=directory, stdout=log, stderr=log, env=os.environ | GO_ENVIRONMENT)
            servers.append(stack.enter_context(server))
            stack.callback(server.kill)

        def require(condition: bool) -> None:
            if not condition or any(server.poll() is not None for server in servers):
                raise RunError(f"a server has exited or does not serve: {(directory / 'log').read_text()[-1_000:]}")

        deadline = time.monotonic() + START_TIMEOUT_S
        properties = None
        while not properties:
            require(time.monotonic() < deadline)
            time.sleep(0.2)
            with contextlib.suppress(OSError, http.client.HTTPException):
                properties = cluster.probe()
        yield properties
        require(True)


def measure(cluster: Cluster, directory: Path, args: argparse.Namespace) -> dict[str, Figures]:
    results = {}
    with running(cluster, directory) as properties:
        properties |= {"threadcount": THREADS, "recordcount": args.rows, "operationcount": args.operations}
        properties |= {"fieldcount": 1, "fieldlength": 1_000, "requestdistribution": "uniform"}
        # By default its profiler listens on every interface.
        properties |= {"debug.pprof": "127.0.0.1:0"}
        for phase, (verb, reads) in PHASES.items():
            properties |= {"readproportion": reads, "updateproportion": 1 - reads}
            command = [args.ycsb, verb, cluster.driver, *(f"--prop={key}={value}" for key, value in properties.items())]
            environment = os.environ | GO_ENVIRONMENT
            done = subprocess.run(command, capture_output=True, text=True, timeout=PHASE_TIMEOUT_S, env=environment)
            results[phase] = Figures.parse(done.stdout + done.stderr, args.rows if verb == "load" else args.operations)
    return results


def cells(ours: list[Figures], theirs: list[Figures]) -> list[str]:
    """For the rate and for the p99.9: each system's median and range, and the ratio of the medians."""
    result = []
    for field, style in [("per_s", ",.0f"), ("p999_ms", ",.1f")]:
        both = [[getattr(run, field) for run in runs] for runs in (ours, theirs)]
        result += [f"{statistics.median(runs):{style}} ({min(runs):{style}} to {max(runs):{style}})" for runs in both]
        result.append(ratio(*map(statistics.median, both)))
    return result


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--range-redis", type=executable, required=True)
    parser.add_argument("--etcd", type=executable, required=True)
    parser.add_argument("--ycsb", type=executable, required=True, help="go-ycsb")
    parser.add_argument("--only", choices=["etcd"], help="without it, the other options of compare.py are ignored")
    parser.add_argument("--plain", action="store_true", help="give range_redis a key space without transactions")
    parser.add_argument("--runs", type=count, default=3, help="runs of each system (default: 3)")
    parser.add_argument("--rows", type=int, default=ROWS, help=f"rows to load (default: {ROWS})")
    parser.add_argument("--operations", type=int, default=OPERATIONS, help=f"per workload (default: {OPERATIONS})")
    parser.add_argument("--dir", type=Path, default=Path(), help="parent of the data directories (default: .)")
    args, others = parser.parse_known_args()
    if args.only and others:
        parser.error(f"unrecognized arguments: {' '.join(others)}")
    if min(args.rows, args.operations) < THREADS:
        parser.error(f"--rows and --operations must be at least {THREADS}")
    if not args.dir.is_dir():
        parser.error(f"--dir: {str(args.dir)!r} is not a directory")
    return args


def main() -> None:
    args = parse_arguments()
    systems: dict[str, Callable[[Path], Cluster]] = {
        "range_redis": lambda directory: range_redis(args.range_redis, directory, args.plain),
        "etcd": lambda _: etcd(args.etcd),
    }
    results: dict[str, list[dict[str, Figures]]] = {name: [] for name in systems}
    for run in range(args.runs):
        for name, cluster in systems.items():
            print(f"run {run + 1} of {args.runs}: {name}", file=sys.stderr)
            try:
                with tempfile.TemporaryDirectory(prefix="compare-", dir=args.dir) as directory:
                    results[name].append(measure(cluster(Path(directory)), Path(directory), args))
            except (RunError, subprocess.TimeoutExpired) as error:
                sys.exit(f"{name}: {error}")

    version = subprocess.run([args.etcd, "--version"], capture_output=True, text=True, check=True).stdout.split()[2]
    name = "range_redis without transactions" if args.plain else "range_redis"
    print(f"\n## {name} and etcd {version}: go-ycsb, {THREADS} threads, {args.rows:,} rows of 1 KB\n")
    header = ["Workload", "Requests/s (range)", "etcd's", "Rate over etcd's"]
    header += ["p99.9, ms (range)", "etcd's", "p99.9 over etcd's"]
    row(*header)
    row(*["---"] * len(header))
    for phase in PHASES:
        row(phase, *cells(*([run[phase] for run in runs] for runs in results.values())))


if __name__ == "__main__":
    main()
