// Starts the `range_redis` that the environment variable RANGE_REDIS names, on loopback and in a temporary directory.

import assert from "node:assert/strict";
import { type ChildProcess, spawn } from "node:child_process";
import { createSocket } from "node:dgram";
import { once } from "node:events";
import { mkdtempDisposable, writeFile } from "node:fs/promises";
import { connect, createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { text } from "node:stream/consumers";
import { setTimeout } from "node:timers/promises";

export const HOST = "127.0.0.1";
export const PASSWORD = "oars";

/** One host without a password, and any number of front ends with a password. */
export class Cluster {
  #directory = "";
  #endpoint = 0;
  readonly #cleanup = new AsyncDisposableStack();

  async startHost(): Promise<Server> {
    this.#directory = this.#cleanup.use(await mkdtempDisposable(join(tmpdir(), "range_redis-"))).path;
    this.#endpoint = await this.#freePort();
    const config = `
      admin.enabled = true
      endpoint = { listen_address = '${HOST}:${this.#endpoint}', insecure = true }
      host = { host_id = 1, data_dir = 'data', journal_segment_bytes = '16MiB', payload_bytes_max = '1MiB' }`;
    await writeFile(join(this.#directory, "host.toml"), config);
    await writeFile(join(this.#directory, "password"), PASSWORD);
    return this.#start(["--config", "host.toml", "--create", "1"]);
  }

  startFrontEnd(): Promise<Server> {
    return this.#start(["--endpoints", `${HOST}:${this.#endpoint}`, "--password-file", "password"]);
  }

  stop(): Promise<void> {
    return this.#cleanup.disposeAsync();
  }

  async #start(flags: string[]): Promise<Server> {
    const server = new Server(await this.#freePort(), flags, this.#directory);
    this.#cleanup.defer(() => server.kill());
    await server.start();
    return server;
  }

  /**
   * Claims a block of ports with a UDP socket, as `testkit::process::free_addresses` does, and returns its first port.
   * So neither another test nor an outgoing connection takes the port of a server that is down.
   */
  async #freePort(): Promise<number> {
    for (let port = 12_000; port < 28_384; port += 64) {
      const claim = this.#cleanup.use(createSocket("udp4"));
      try {
        await once(claim.bind(port, HOST), "listening");
        await using listener = createServer().listen(port, HOST);
        await once(listener, "listening");
        return port;
      } catch (error) {
        if ((error as NodeJS.ErrnoException).code !== "EADDRINUSE") throw error;
      }
    }
    assert.fail("no loopback port is free");
  }
}

export class Server {
  readonly port: number;
  readonly #flags: string[];
  readonly #directory: string;
  #process?: ChildProcess;

  constructor(port: number, flags: string[], directory: string) {
    this.port = port;
    this.#flags = [...flags, "--listen", `${HOST}:${port}`, "--timeout-ms", "3600000", "--die-with-parent"];
    this.#directory = directory;
  }

  /** Returns when the store answers. */
  async start(): Promise<void> {
    const program = process.env.RANGE_REDIS ?? assert.fail("set RANGE_REDIS");
    this.#process = spawn(program, this.#flags, { cwd: this.#directory, stdio: ["ignore", "ignore", "inherit"] });
    for (;;) {
      assert.ok(this.#isRunning(), "the server has exited");
      const socket = connect(this.port, HOST);
      socket.write(`AUTH ${PASSWORD}\r\nGET missing\r\nQUIT\r\n`);
      if ((await text(socket).catch(() => "")).includes("$-1\r\n")) return;
      await setTimeout(50);
    }
  }

  async kill(): Promise<void> {
    if (this.#process && this.#isRunning()) {
      this.#process.kill("SIGKILL");
      await once(this.#process, "exit");
    }
  }

  #isRunning(): boolean {
    return this.#process?.exitCode === null && this.#process.signalCode === null;
  }
}
