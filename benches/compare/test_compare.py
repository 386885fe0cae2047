"""Shows that the comparison gives every peer Longboat's timing and RocksDB, in settings that the peer reads."""

import json
import re
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

HERE = Path(__file__).resolve().parent
PEER_CASES = [("raft-rs", "16 clients"), ("raft-rs", "range store at leaders"), ("openraft", "16 clients")]
REPORT = {"ops_per_s": 1, "cpu_us_per_op": 1, "p50_us": 1, "p99_us": 1, "peak_rss_mb": 1, "errors": 0}


def longboat_timing() -> dict[str, int]:
    """The defaults of `GroupConfig`, under the names that the Rust peers use."""
    source = (HERE / "../../nodehost/src/config/mod.rs").read_text()
    defaults = source.split("impl Default for GroupConfig")[1]
    fields = {"heartbeat_ms": "heartbeat_interval_ms", "election_ms": "election_timeout_ms"}
    return {name: int(re.findall(rf"{field}: ([\d_]+)", defaults)[0]) for name, field in fields.items()}


def calls_of(case: str, others: list[str], runs: int = 1) -> list[list[str]]:
    """Runs a case on programs that only record their names and arguments, and returns those in order."""
    with tempfile.TemporaryDirectory() as directory:
        command = [sys.executable, "-B", str(HERE / "compare.py"), f"--runs={runs}", f"--only={case}"]
        for flag in ["ours", *others]:
            program = Path(directory, flag)
            program.write_text(f"#!/bin/sh\necho {flag} \"$@\" >>calls\necho '{json.dumps(REPORT)}'\n")
            program.chmod(0o755)
            command.append(f"--{flag}={program}")
        subprocess.run(command, cwd=directory, check=True, stdout=subprocess.DEVNULL)
        return [line.split() for line in Path(directory, "calls").read_text().splitlines()]


def settings_of(peer: str, case: str = "16 clients") -> dict[str, int]:
    [_, [_, *arguments]] = calls_of(case, [peer])
    return {key: int(value) for key, value in (argument.split("=") for argument in arguments)}


def rocksdb_options(path: str) -> set[str]:
    """The calls in a file's function `options`, with the values of constants."""
    source = (HERE / path).read_text()
    body = source.split("fn options(")[1].split("\n}")[0]
    for name, value in re.findall(r"const (\w+): \w+ = (.*);", source):
        body = re.sub(rf"\b{name}\b", value, body)
    return set(re.findall(r"(?m)^ +(?:options|blocks)\.\w+\(.*\);$", body) + re.findall(r'"\w+=.*?"', body))


class PeerSettings(unittest.TestCase):
    def test_rust_peers_get_longboats_timing(self) -> None:
        for peer, case in PEER_CASES:
            with self.subTest(peer=peer, case=case):
                settings, timing = settings_of(peer, case), longboat_timing()
                self.assertEqual({name: settings.get(name) for name in timing}, timing)

    def test_dragonboat_has_longboats_timing(self) -> None:
        source = (HERE / "dragonboat/cluster.go").read_text()
        [ticks] = re.findall(r"tickMs, electionTicks, heartbeatTicks = (\d+), (\d+), (\d+)", source)
        tick_ms, election, heartbeat = map(int, ticks)
        self.assertEqual({"heartbeat_ms": heartbeat * tick_ms, "election_ms": election * tick_ms}, longboat_timing())

    def test_rust_peers_read_every_setting(self) -> None:
        # They ignore an unknown one, so a misspelled setting would silently leave its default.
        for peer, case in PEER_CASES:
            with self.subTest(peer=peer, case=case):
                source = "".join(path.read_text() for path in (HERE / peer / "src").glob("*.rs"))
                self.assertEqual(settings_of(peer, case).keys() - re.findall(r'\barg\("(\w+)"', source), set())


class RangeStore(unittest.TestCase):
    def test_each_case_alternates_with_its_rival_for_a_minute(self) -> None:
        calls = calls_of("range store", ["baseline", "raft-rs", "openraft"], runs=2)
        self.assertEqual([call[0] for call in calls], ["ours", "baseline"] * 2 + ["ours", "raft-rs"] * 2)
        anywhere, baseline, at_leaders, peer = (set(call) for call in calls[:2] + calls[4:6])
        self.assertNotIn("--at-leader", anywhere)
        self.assertLessEqual({"range-store", "--duration=60"}, anywhere)
        self.assertLessEqual({"clients", "--on-disk=rocksdb", "--at=client", "--duration=60"}, baseline)
        self.assertLessEqual({"range-store", "--at-leader", "--duration=60"}, at_leaders)
        self.assertLessEqual({"rocksdb=1", "seconds=60"}, peer)

    def test_the_peer_has_the_same_rocksdb_options(self) -> None:
        ours = rocksdb_options("../../ranges/src/store/tuning.rs")
        self.assertIn("    options.set_manual_wal_flush(true);", ours)
        self.assertEqual(rocksdb_options("raft-rs/src/rows.rs"), ours)

    def test_the_peer_has_the_same_rocksdb(self) -> None:
        locks = [(HERE / directory / "Cargo.lock").read_text() for directory in ["../..", "raft-rs"]]
        [ours], [peers] = (re.findall(r'name = "librocksdb-sys"\nversion = (.*)', lock) for lock in locks)
        self.assertEqual(peers, ours)
