// Runs the usual Redis clients of Node.js against `range_redis`.

import assert from "node:assert/strict";
import { after, before, describe, test } from "node:test";
import { CLIENTS, type Client, type Options } from "./clients.ts";
import { Cluster, PASSWORD, type Server } from "./server.ts";

const ROWS = Array.from({ length: 100 }, (_, n) => `row:${String(n).padStart(2, "0")}`);

const cluster = new Cluster();
let host: Server;
let frontEnd: Server;

before(async () => {
  host = await cluster.startHost();
  frontEnd = await cluster.startFrontEnd();
  using client = CLIENTS["node-redis"]({ port: host.port });
  await client.ready;
  await client.call("MSET", ...[...ROWS, "rowboat"].flatMap((key) => [key, key]));
  await client.call("SPLIT", "row:55");
});
after(() => cluster.stop());

async function keysOf(pages: AsyncIterable<string[]>): Promise<string[]> {
  return (await Array.fromAsync(pages)).flat();
}

/** Reads one page, with a cursor that passes through a number. */
async function page(client: Client, cursor: number): Promise<[number, string[]]> {
  const [next, keys] = (await client.call("SCAN", String(cursor), "MATCH", "row:*")) as [string, string[]];
  return [Number(next), keys];
}

for (const [library, create] of Object.entries(CLIENTS)) {
  async function open(options: Options): Promise<Client> {
    const client = create(options);
    await client.ready.catch((error: unknown) => {
      client[Symbol.dispose]();
      throw error;
    });
    return client;
  }

  describe(library, () => {
    test("connects with and without a password and a name, and quits", async () => {
      for (const options of [{ port: host.port }, { port: frontEnd.port, password: PASSWORD }]) {
        for (const name of [undefined, "rower"]) {
          using client = await open({ ...options, name });
          assert.deepEqual(await client.call("MGET", "rowboat", "missing"), ["rowboat", null]);
          assert.match(await client.info(), /^server_name:longboat\r$/m);
          assert.equal(await client.quit(), "OK");
        }
      }
    });

    test("reports a wrong password", async () => {
      await assert.rejects(open({ port: frontEnd.port, password: "paddles" }), /WRONGPASS/);
    });

    test("treats a needless password as it does with Redis", async () => {
      const opened = open({ port: host.port, password: PASSWORD });
      if (library === "node-redis with RESP2") return assert.rejects(opened, /without any password configured/);
      using client = await opened;
      assert.equal(await client.call("GET", "rowboat"), "rowboat");
    });

    test("stores binary keys and values", async () => {
      using client = await open({ port: host.port });
      const key = Buffer.from(Array.from({ length: 256 }, (_, byte) => byte));
      for (const value of [Buffer.alloc(0), Buffer.alloc(300_000, key)]) {
        await client.set(key, value);
        assert.deepEqual(await client.getBuffer(key), value);
      }
      assert.equal(await client.getBuffer("missing"), null);
    });

    test("gets the replies of a pipeline in order", async () => {
      using client = await open({ port: frontEnd.port, password: PASSWORD });
      const keys = ROWS.map((row) => `${library}:${row}`);
      const commands = keys.flatMap((key, n) => [
        ["get", key],
        ["set", key, String(n)],
        ["incr", key],
      ]);
      const replies = keys.flatMap((_, n) => [null, "OK", n + 1]);
      assert.deepEqual(await client.pipeline(commands), replies);
    });

    test("runs a transaction across ranges, unless a watched key has changed", async () => {
      using client = await open({ port: frontEnd.port, password: PASSWORD });
      const [left, right] = [`a:${library}`, `z:${library}`];
      const commands = [
        ["set", left, "1", "EX", "100000"],
        ["rename", left, right],
        ["incr", right],
      ];
      assert.deepEqual(await client.transaction(commands), ["OK", "OK", 2]);
      await client.call("WATCH", right);
      await client.set(right, "changed");
      // node-redis throws where ioredis returns nothing.
      assert.equal(await client.transaction(commands).catch(() => undefined), undefined);
      assert.equal(await client.call("GET", right), "changed");
    });

    test("scans across ranges", async () => {
      using client = await open({ port: host.port });
      assert.equal((await keysOf(client.scan())).length, await client.call("DBSIZE"));
      assert.deepEqual(await keysOf(client.scan("row:*", 7)), ROWS);
      assert.deepEqual(await keysOf(client.scan("?ow*[5-6]9", 30)), ["row:59", "row:69"]);
      assert.deepEqual(await keysOf(client.scan("missing*")), []);
    });

    test("continues a scan on another connection, and restarts it at another server", async () => {
      using first = await open({ port: host.port });
      using second = await open({ port: host.port });
      using elsewhere = await open({ port: frontEnd.port, password: PASSWORD });
      const [cursor] = await page(first, 0);
      assert.deepEqual((await page(second, cursor))[1], ROWS.slice(10, 20));
      assert.deepEqual((await page(elsewhere, cursor))[1], ROWS.slice(0, 10));
    });

    test("fails a scan that keeps changing servers", async () => {
      using first = await open({ port: host.port });
      using second = await open({ port: frontEnd.port, password: PASSWORD });
      let cursor = 0;
      await assert.rejects(async () => {
        for (let turn = 0; turn < 20; turn++) [cursor] = await page(turn % 2 ? second : first, cursor);
      }, /stay with one server/);
    });

    test("reconnects during a scan, and misses no key", async () => {
      using client = await open({ port: frontEnd.port, password: PASSWORD, name: "rower" });
      const seen = new Set<string>();
      for await (const keys of client.scan("row:*", 2)) {
        if (seen.size === 0) {
          const reconnected = new Promise((resolve) => client.events.once("ready", resolve));
          await frontEnd.kill();
          await frontEnd.start();
          await reconnected;
        }
        for (const key of keys) seen.add(key);
      }
      assert.deepEqual([...seen], ROWS);
    });
  });
}
