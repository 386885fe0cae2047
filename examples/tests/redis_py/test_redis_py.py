"""Runs redis-py against the `sharded_kv` that the environment variable SHARDED_KV names."""

import contextlib
import os
import socket
import subprocess
import tempfile
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import redis
from redis.backoff import NoBackoff
from redis.exceptions import TryAgainError
from redis.retry import Retry


def start(data: str, *flags: str) -> "subprocess.Popen[str]":
    command = [os.environ["SHARDED_KV"], *flags, "--resp", "127.0.0.1:0", "--groups", "8", "--data", data]
    return subprocess.Popen(command, stdout=subprocess.PIPE, text=True)


def client_port(server: "subprocess.Popen[str]") -> int:
    assert server.stdout
    return int(server.stdout.readline().rsplit(":", 1)[1])


class Resp2(unittest.TestCase):
    protocol = 2
    client: "redis.Redis"

    @classmethod
    def setUpClass(cls) -> None:
        data = cls.enterClassContext(tempfile.TemporaryDirectory())
        flags = ["--host-id", "1", "--peers", " 1 = 127.0.0.1:0", "--members", " 1"]
        server = cls.enterClassContext(start(data, *flags))
        cls.addClassCleanup(server.kill)
        port = client_port(server)
        client = redis.Redis("127.0.0.1", port, protocol=cls.protocol, socket_timeout=120, client_name="tests")
        cls.client = cls.enterClassContext(client)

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

    def test_a_client_name_is_accepted(self) -> None:
        self.assertIn(self.client.client_getname(), ["tests", b"tests"])

    def test_a_large_pipeline_is_written_before_it_is_read(self) -> None:
        pipeline, value = self.client.pipeline(transaction=False), b"x" * 100_000
        for _ in range(100):
            pipeline.set("large", value)
            pipeline.get("large")
        self.assertTrue(pipeline.execute() == [True, value] * 100)

    def test_a_value_above_the_limit_names_it(self) -> None:
        with self.assertRaisesRegex(redis.ResponseError, "limit of 1048576 bytes"):
            self.client.set("huge", b"x" * (32 << 20))
        self.client.connection_pool.disconnect()


class Resp3(Resp2):
    protocol = 3


class WithoutQuorum(unittest.TestCase):
    def start_host(self, host: int) -> tuple["subprocess.Popen[str]", int]:
        server = self.enterContext(start(f"{self.data}/{host}", "--host-id", str(host), "--peers", self.peers))
        self.addCleanup(server.kill)
        return server, client_port(server)

    def setUp(self) -> None:
        self.data = self.enterContext(tempfile.TemporaryDirectory())
        with socket.create_server(("127.0.0.1", 0)) as one, socket.create_server(("127.0.0.1", 0)) as two:
            self.peers = f"1=127.0.0.1:{one.getsockname()[1]},2=127.0.0.1:{two.getsockname()[1]}"

    def test_an_increment_whose_client_has_timed_out_is_not_retried(self) -> None:
        _, port = self.start_host(1)
        impatient = self.enterContext(redis.Redis("127.0.0.1", port, socket_timeout=120, retry=Retry(NoBackoff(), 0)))
        connection = impatient.connection_pool.get_connection()
        connection.send_command("INCR", "n")
        with self.assertRaises((redis.TimeoutError, TryAgainError)):
            connection.read_response(timeout=1)
        connection.disconnect()
        patient = self.enterContext(redis.Redis("127.0.0.1", port, socket_timeout=120))
        patient.ping()
        self.start_host(2)
        for _ in range(30):
            with contextlib.suppress(TryAgainError):
                patient.get("n")
                # A retry would land by now.
                time.sleep(1)
                self.assertIsNone(patient.get("n"))
                return
        self.fail("the hosts have formed no quorum")
