// Runs `lockstep` processes, and takes leases over the binary protocol.

import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import net from 'node:net';
import { setTimeout as sleep } from 'node:timers/promises';
import { crc32 } from 'node:zlib';

export const TIMEOUT_MS = 90_000;

/** Returns the first truthy result of `attempt`. */
export async function until(what, attempt) {
  for (const deadline = Date.now() + TIMEOUT_MS; Date.now() < deadline; await sleep(250)) {
    const result = await attempt();
    if (result) return result;
  }
  assert.fail(`timed out waiting for ${what}`);
}

async function freeAddress(host) {
  const server = net.createServer().listen(0, host);
  await once(server, 'listening');
  const { port } = server.address();
  await once(server.close(), 'close');
  return `${host}:${port}`;
}

/** A directory, and the processes that run in it until the test ends. */
export class Cluster {
  env = {};
  /** The cluster id, after `init`. */
  id;
  #children = [];

  constructor(test) {
    this.directory = mkdtempSync(`${process.env.WORK_DIRECTORY}/cluster-`);
    test.after(async () => {
      this.#children.forEach((child) => child.kill('SIGKILL'));
      await Promise.all(this.#children.map((child) => child.exited));
      rmSync(this.directory, { recursive: true });
    });
  }

  /** Starts `lockstep`. Only `line` is split at spaces. */
  start(line, ...rest) {
    const options = { cwd: this.directory, env: { ...process.env, ...this.env }, timeout: 1_800_000 };
    const child = spawn(process.env.LOCKSTEP, [...line.split(' '), ...rest], options);
    Object.assign(child, { output: '', errors: '', exited: once(child, 'exit'), closed: once(child, 'close') });
    child.stdout.on('data', (data) => (child.output += data));
    child.stderr.on('data', (data) => (child.errors += data));
    this.#children.push(child);
    return child;
  }

  /** Runs `lockstep` to success, and returns its output. */
  async run(line, ...rest) {
    const child = this.start(line, ...rest);
    assert.equal((await child.closed)[0], 0, `${line}: ${child.errors}`);
    return child.output;
  }

  write(file, text) {
    writeFileSync(`${this.directory}/${file}`, text);
  }

  async dev(options) {
    const child = this.start(`dev --listen 127.0.0.1:0 --data data ${options}`);
    const banner = await until('the banner', () => child.output.match(/endpoints: (.*)\n[^]*dashboard: (.*)\n/));
    this.env.LOCKSTEP_ENDPOINTS = banner[1];
    return banner[2];
  }

  /** Starts three empty nodes with `extra(id)` in their configuration. */
  async serve(cells, extra = () => '') {
    const nodes = [];
    for (const node of [1, 2, 3]) {
      const free = () => freeAddress(`127.0.0.${node + 1}`);
      nodes.push({ node, client: await free(), peer: await free(), http: await free() });
    }
    const list = nodes.map(({ node, client, peer }) => `{ name = 'db${node}', client = '${client}', peer = '${peer}' }`);
    const table = `cluster = { members = [${list}], cells = ${cells}, shards = 1, segment_mib = 4 }`;
    for (const it of nodes) {
      const lines = [`data = 'data${it.node}'`, `name = 'db${it.node}'`, table, `listen.http = '${it.http}'`];
      this.write(`${it.node}.toml`, [...lines, extra(it.node)].join('\n'));
      it.process = this.start(`serve --config ${it.node}.toml`);
    }
    this.env.LOCKSTEP_ENDPOINTS = nodes.map((it) => it.client).join();
    return nodes;
  }

  async init(options = '') {
    const output = await this.run(`init --ignore-peers --timeout 1m ${options}`.trim());
    [, this.id] = output.match(/initialized cluster (\w+)/);
    await this.ready(options);
  }

  ready(options = '') {
    return until('a healthy cluster', async () => (await this.start(`health ${options}`.trim()).closed)[0] === 0);
  }
}

const integer = (bytes) => (value) => {
  const buffer = Buffer.alloc(bytes);
  buffer.writeUIntLE(value, 0, Math.min(bytes, 6));
  return buffer;
};
const [u8, u16, u32, u64] = [1, 2, 4, 8].map(integer);
const text = (value) => Buffer.concat([u16(Buffer.byteLength(value)), Buffer.from(value)]);

/** A plaintext connection to a node with one cell. Requests resolve to their first status code. */
export class Leases {
  #pending = new Map();
  #correlation = 0;

  constructor(test, endpoint) {
    const [host, port] = endpoint.split(':');
    this.socket = net.connect({ host, port, noDelay: true });
    test.after(() => this.socket.destroy());
    let input = Buffer.alloc(0);
    this.socket.on('error', () => {}).on('data', (data) => {
      for (input = Buffer.concat([input, data]); input.length >= 8 && input.length >= 8 + input.readUInt32LE(); ) {
        const correlation = input.readUIntLE(16, 6);
        this.#pending.get(correlation)?.(input[24]);
        this.#pending.delete(correlation);
        input = input.subarray(8 + input.readUInt32LE());
      }
    });
    this.#request(0x0001, u16(1), u16(1), Buffer.alloc(16), u8(0), text(''));
  }

  #request(kind, ...fields) {
    const frame = Buffer.concat([u16(kind), u16(0), u16(0), u16(2), u64(++this.#correlation), ...fields]);
    if (!this.socket.writableCorked) {
      this.socket.cork();
      process.nextTick(() => this.socket.uncork());
    }
    this.socket.write(Buffer.concat([u32(frame.length), u32(crc32(frame)), frame]));
    return new Promise((resolve) => this.#pending.set(this.#correlation, resolve));
  }

  acquire(name, owner, { ttlMs = 3_600_000, waitMs = 3_600_000 } = {}) {
    const terms = [u32(ttlMs), u16(1), u32(waitMs), Buffer.alloc(12)];
    return this.#request(0x0116, text(name), text(owner.padEnd(16)), ...terms, text(owner), text(''));
  }
}
