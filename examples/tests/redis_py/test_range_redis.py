"""Runs redis-py against the `range_redis` that the environment variable RANGE_REDIS names."""

import contextlib
import os
import socket
import subprocess
import tempfile
import time
import unittest
from pathlib import Path

import redis
from redis.exceptions import TryAgainError

CONFIG = "[host]\nhost_id = 1\ndata_dir = 'data'\njournal_segment_bytes = '16MiB'\npayload_bytes_max = '1MiB'\n"


class Defaults(unittest.TestCase):
    protocol: int | None = None
    client: redis.Redis

    @classmethod
    def setUpClass(cls) -> None:
        directory = cls.enterClassContext(tempfile.TemporaryDirectory())
        Path(directory, "host.toml").write_text(CONFIG)
        with socket.create_server(("127.0.0.1", 0)) as listener:
            port = listener.getsockname()[1]
        flags = ["--config", "host.toml", "--listen", f"127.0.0.1:{port}", "--create", "1", "--timeout-ms", "120000"]
        server = cls.enterClassContext(subprocess.Popen([os.environ["RANGE_REDIS"], *flags], cwd=directory))
        cls.addClassCleanup(server.kill)
        cls.client = cls.enterClassContext(redis.Redis("127.0.0.1", port, protocol=cls.protocol, socket_timeout=300))
        while server.poll() is None:
            with contextlib.suppress(redis.ConnectionError, TryAgainError):
                cls.client.get("missing")
                return
            time.sleep(0.1)
        raise AssertionError("the server has exited")

    def test_single_keys(self) -> None:
        client = self.client
        self.assertEqual([client.incr("n"), client.incr("n", 9), client.decr("n", 3)], [1, 10, 7])
        self.assertEqual([client.set("once", 1, nx=True), client.set("once", 2, nx=True)], [True, None])
        self.assertEqual([client.get("once"), client.get("never"), client.echo("hi")], [b"1", None, b"hi"])

    def test_many_keys_across_ranges(self) -> None:
        client, keys = self.client, [b"row:%03d" % n for n in range(100)]
        self.assertTrue(client.mset({key: key for key in [*keys, b"rowboat"]}))
        client.execute_command("SPLIT", "row:055")  # type: ignore[no-untyped-call]
        self.assertEqual(client.mget(*keys, "never"), [*keys, None])
        self.assertEqual(client.exists(*keys, "never"), 100)
        self.assertEqual(list(client.scan_iter("row:*", count=7)), keys)
        self.assertEqual(client.delete(*keys, "never"), 100)
        self.assertEqual(list(client.scan_iter("row*")), [b"rowboat"])

    def test_a_transaction_runs_unless_a_command_is_refused(self) -> None:
        self.client.execute_command("SPLIT", "tx:m")  # type: ignore[no-untyped-call]
        pipeline = self.client.pipeline()
        pipeline.set("tx:a", 1, ex=100_000)
        pipeline.incr("tx:z")
        pipeline.mget("tx:a", "tx:z")
        self.assertEqual(pipeline.execute(), [True, 1, [b"1", b"1"]])
        self.assertIn(self.client.ttl("tx:a"), range(90_000, 100_001))
        pipeline.delete("tx:a")
        pipeline.set("tx:z", b"x" * (2 << 20))
        self.assertRaisesRegex(redis.ResponseError, "limit of 1048576 bytes", pipeline.execute)
        self.assertEqual(self.client.get("tx:a"), b"1")

    def test_a_transaction_fails_if_a_watched_key_has_changed(self) -> None:
        with self.client.pipeline() as pipeline:
            pipeline.execute_command("WATCH", "watched")  # type: ignore[no-untyped-call]
            self.client.set("watched", "theirs")
            pipeline.multi()
            pipeline.set("watched", "ours")
            self.assertRaises(redis.WatchError, pipeline.execute)
        self.assertEqual(self.client.get("watched"), b"theirs")

    def test_a_large_pipeline_is_written_before_it_is_read(self) -> None:
        pipeline, values = self.client.pipeline(transaction=False), [b"%010d" % n * 10_000 for n in range(500)]
        for value in values:
            pipeline.set("large", value)
            pipeline.get("large")
        self.assertTrue(pipeline.execute() == [reply for value in values for reply in (True, value)])

    def test_each_command_of_a_pipeline_sees_the_earlier_writes(self) -> None:
        pipeline = self.client.pipeline(transaction=False)
        expected: list[object] = []
        for n in range(1_250):
            key = f"pipelined:{n % 100}"
            pipeline.get(key)
            pipeline.set(key, n)
            pipeline.incr(key, 100)
            pipeline.get(key)
            expected += [b"%d" % n if n >= 100 else None, True, n + 100, b"%d" % (n + 100)]
        self.assertTrue(pipeline.execute() == expected)

    def test_each_of_equal_increments_gets_its_own_count(self) -> None:
        pipeline = self.client.pipeline(transaction=False)
        for _ in range(5_000):
            pipeline.decr("repeated", 3)
        self.assertTrue(pipeline.execute() == list(range(-3, -15_001, -3)))
        pipeline.set("repeated", 2**63 - 2)
        for _ in range(2):
            pipeline.incr("repeated")
        _, fits, overflows = pipeline.execute(raise_on_error=False)
        self.assertEqual(fits, 2**63 - 1)
        self.assertIn("overflow", str(overflows))

    def test_an_oversized_command_is_skipped(self) -> None:
        pipeline = self.client.pipeline(transaction=False)
        pipeline.incr("around")
        pipeline.set("huge", b"x" * (32 << 20))
        pipeline.delete(*["around"] * 3_000)
        pipeline.incr("around")
        pipeline.get("huge")
        before, too_large, too_many, after, huge = pipeline.execute(raise_on_error=False)
        self.assertEqual([before, after, huge], [1, 2, None])
        self.assertIn("limit of 1048576 bytes", str(too_large))
        self.assertIn("limit of 2048 arguments", str(too_many))


class Resp2(Defaults):
    protocol = 2
