// One interface to the Redis clients. Each client keeps its defaults, except for time limits.

import type { EventEmitter } from "node:events";
import { Redis } from "ioredis";
import { Redis as Valkey } from "iovalkey";
import { createClient, RESP_TYPES } from "redis";
import { HOST } from "./server.ts";

export interface Options {
  port: number;
  password?: string;
  name?: string;
}

export interface Client extends Disposable {
  events: EventEmitter;
  /** Fails with the first error of the handshake. */
  ready: Promise<unknown>;
  call(command: string, ...words: string[]): Promise<unknown>;
  set(key: Buffer | string, value: Buffer | string): Promise<unknown>;
  getBuffer(key: Buffer | string): Promise<Buffer | null>;
  info(): Promise<string>;
  pipeline(commands: string[][]): Promise<unknown[] | undefined>;
  transaction(commands: string[][]): Promise<unknown[] | undefined>;
  scan(match?: string, count?: number): AsyncIterable<string[]>;
  quit(): Promise<unknown>;
}

export const CLIENTS: Record<string, (options: Options) => Client> = {
  ioredis: (options) => fromIoredis(new Redis(ioredisOptions(options))),
  "ioredis with RESP2": (options) => fromIoredis(new Redis({ ...ioredisOptions(options), protocol: 2 })),
  // This fork of ioredis has the same methods, with types of its own.
  iovalkey: (options) => fromIoredis(new Valkey(ioredisOptions(options)) as unknown as Redis),
  "node-redis": (options) => nodeRedis(options),
  "node-redis with RESP2": (options) => nodeRedis(options, 2),
};

function ioredisOptions({ port, password, name }: Options) {
  return { host: HOST, port, password, connectionName: name, connectTimeout: 0, maxRetriesPerRequest: null };
}

function fromIoredis(client: Redis): Client {
  return {
    events: client,
    ready: new Promise((resolve, reject) => client.on("ready", resolve).on("error", reject)),
    call: (command, ...words) => client.call(command, ...words),
    set: (key, value) => client.set(key, value),
    getBuffer: (key) => client.getBuffer(key),
    info: () => client.info(),
    async pipeline(commands) {
      const replies = await client.pipeline(commands).exec();
      return replies?.map(([error, reply]) => error ?? reply);
    },
    async transaction(commands) {
      const replies = await client.multi(commands).exec();
      return replies?.map(([error, reply]) => error ?? reply);
    },
    scan: (match, count) => client.scanStream({ match, count }),
    quit: () => client.quit(),
    [Symbol.dispose]: () => client.disconnect(),
  };
}

function nodeRedis({ port, password, name }: Options, RESP?: 2): Client {
  const socket = { host: HOST, port, connectTimeout: 0 };
  const client = createClient({ socket, password, name, RESP, commandOptions: { timeout: undefined } });
  return {
    events: client,
    ready: new Promise((resolve, reject) => client.on("error", reject).connect().then(resolve, reject)),
    call: (...words) => client.sendCommand(words),
    set: (key, value) => client.set(key, value),
    getBuffer: (key) => client.withTypeMapping({ [RESP_TYPES.BLOB_STRING]: Buffer }).get(key),
    info: () => client.info(),
    pipeline(commands) {
      const pipeline = client.multi();
      for (const [command, ...words] of commands) pipeline.addCommand([command, ...words]);
      return pipeline.execAsPipeline();
    },
    transaction(commands) {
      const transaction = client.multi();
      for (const [command, ...words] of commands) transaction.addCommand([command, ...words]);
      return transaction.exec();
    },
    scan: (MATCH, COUNT) => client.scanIterator({ MATCH, COUNT }),
    quit: () => client.quit(),
    [Symbol.dispose]: () => client.isOpen && client.destroy(),
  };
}
