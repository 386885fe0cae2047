"""Shows that the comparison gives every peer Longboat's timing, in settings that the peer reads."""

import json
import re
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

HERE = Path(__file__).resolve().parent
RUST_PEERS = ["raft-rs", "openraft"]
REPORT = {"ops_per_s": 1, "cpu_us_per_op": 1, "p50_us": 1, "p99_us": 1, "peak_rss_mb": 1, "errors": 0}


def longboat_timing() -> dict[str, int]:
    """The defaults of `GroupConfig`, under the names that the Rust peers use."""
    source = (HERE / "../../nodehost/src/config/mod.rs").read_text()
    defaults = source.split("impl Default for GroupConfig")[1]
    fields = {"heartbeat_ms": "heartbeat_interval_ms", "election_ms": "election_timeout_ms"}
    return {name: int(re.findall(rf"{field}: ([\d_]+)", defaults)[0]) for name, field in fields.items()}


def settings_of(peer: str) -> dict[str, int]:
    """Runs one case on programs that only record their arguments, and returns those of `peer`."""
    with tempfile.TemporaryDirectory() as directory:
        command = [sys.executable, "-B", str(HERE / "compare.py"), "--runs=1", "--only=16 clients"]
        for flag in ["ours", peer]:
            program = Path(directory, flag)
            program.write_text(f'#!/bin/sh\necho "$@" >"$0.arguments"\necho \'{json.dumps(REPORT)}\'\n')
            program.chmod(0o755)
            command.append(f"--{flag}={program}")
        subprocess.run(command, cwd=directory, check=True, stdout=subprocess.DEVNULL)
        arguments = Path(directory, f"{peer}.arguments").read_text().split()
    return {key: int(value) for key, value in (argument.split("=") for argument in arguments)}


class PeerSettings(unittest.TestCase):
    def test_rust_peers_get_longboats_timing(self) -> None:
        for peer in RUST_PEERS:
            with self.subTest(peer):
                settings, timing = settings_of(peer), longboat_timing()
                self.assertEqual({name: settings.get(name) for name in timing}, timing)

    def test_dragonboat_has_longboats_timing(self) -> None:
        source = (HERE / "dragonboat/cluster.go").read_text()
        [ticks] = re.findall(r"tickMs, electionTicks, heartbeatTicks = (\d+), (\d+), (\d+)", source)
        tick_ms, election, heartbeat = map(int, ticks)
        self.assertEqual({"heartbeat_ms": heartbeat * tick_ms, "election_ms": election * tick_ms}, longboat_timing())

    def test_rust_peers_read_every_setting(self) -> None:
        # They ignore an unknown one, so a misspelled setting would silently leave its default.
        for peer in RUST_PEERS:
            with self.subTest(peer):
                source = "".join(path.read_text() for path in (HERE / peer / "src").glob("*.rs"))
                self.assertEqual(settings_of(peer).keys() - re.findall(r'\barg\("(\w+)"', source), set())
