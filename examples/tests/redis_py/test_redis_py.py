"""Runs redis-py against the `sharded_kv` that the environment variable SHARDED_KV names."""

import os
import subprocess
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import redis


class Resp2(unittest.TestCase):
    protocol = 2
    client: "redis.Redis"

    @classmethod
    def setUpClass(cls) -> None:
        data = cls.enterClassContext(tempfile.TemporaryDirectory())
        flags = ["--host-id", "1", "--peers", " 1 = 127.0.0.1:0", "--members", " 1", "--resp", "127.0.0.1:0"]
        command = [os.environ["SHARDED_KV"], *flags, "--groups", "8", "--data", data]
        server = cls.enterClassContext(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        cls.addClassCleanup(server.kill)
        assert server.stdout
        port = int(server.stdout.readline().rsplit(":", 1)[1])
        cls.client = cls.enterClassContext(redis.Redis("127.0.0.1", port, protocol=cls.protocol, socket_timeout=120))

    def test_counters(self) -> None:
        client = self.client
        self.assertEqual([client.incr("n"), client.incr("n", 9), client.decr("n", 3)], [1, 10, 7])
        client.set("text", "x")
        self.assertRaisesRegex(redis.ResponseError, "not an integer", client.incr, "text", 2)

    def test_missing_values_are_none(self) -> None:
        self.assertEqual(self.client.mget("none", "neither"), [None, None])
        self.assertIsNone(self.client.set("none", 1, xx=True))
        self.assertEqual(self.client.config_get("databases"), {"databases": "1"})

    def test_a_transaction_reads_its_own_writes(self) -> None:
        pipeline = self.client.pipeline()
        pipeline.set("{a}x", 1)
        pipeline.incr("{a}x", 4)
        pipeline.ping()
        pipeline.mget("{a}x", "{a}y")
        pipeline.delete("{a}x", "{a}y")
        self.assertEqual(pipeline.execute(), [True, 5, True, [b"5", None], 1])

    def test_a_transaction_across_groups_applies_nothing(self) -> None:
        pipeline = self.client.pipeline()
        pipeline.set("foo", 1)
        pipeline.set("bar", 1)
        self.assertRaisesRegex(redis.ResponseError, "one group", pipeline.execute)
        self.assertEqual(self.client.exists("foo", "bar"), 0)

    def test_transactions_are_atomic(self) -> None:
        def transfer(_: int) -> list[Any]:
            pipeline = self.client.pipeline()
            pipeline.incr("{bank}a", 5)
            pipeline.decr("{bank}b", 5)
            return pipeline.execute()

        with ThreadPoolExecutor(8) as pool:
            self.assertEqual(sorted(pool.map(transfer, range(200))), [[n, -n] for n in range(5, 1005, 5)])


class Resp3(Resp2):
    protocol = 3
