/**
 * A fake client and a real server for an application's tests. They work with any test framework.
 *
 * @module lockstep-client/testing
 */

import { type ChildProcess, execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import type { Socket } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { promisify } from "node:util";
import { Client } from "./client.js";
import { checkKeys, LockstepError, quote } from "./errors.js";
import { parseName } from "./name.js";
import type { ClientOptions } from "./settings.js";
import { keepProcessAlive } from "./time.js";

export { FakeClient } from "./fake.js";

const START_TIMEOUT_MS = 60_000;

/** How to start a {@link TestServer}. */
export interface TestServerOptions {
  /** The path of the `lockstep` binary. Default: `LOCKSTEP_BINARY`, or `lockstep` on `PATH`. */
  binary?: string;
}

/** An empty, single-node `lockstep dev` cluster on free ports. It stops when this process exits, at the latest. */
export class TestServer implements AsyncDisposable {
  readonly #binary: string;
  readonly #data = mkdtempSync(join(tmpdir(), "lockstep-test-"));
  readonly #process: ChildProcess;
  readonly #exited: Promise<unknown>;
  readonly #clients: Client[] = [];
  /** Has no `LOCKSTEP_*` variables, which may name a real cluster and its credentials. */
  readonly #env = Object.fromEntries(
    Object.entries(process.env).filter(([key]) => !key.startsWith("LOCKSTEP_")),
  );
  #endpoints = "";
  #proxy = "";

  private constructor(binary: string) {
    this.#binary = binary;
    const args = ["dev", "--replicas=1", "--cells=1", "--listen=127.0.0.1:0", `--data=${this.#data}`];
    this.#process = spawn(binary, args, { env: this.#env, stdio: ["ignore", "pipe", "inherit"] });
    this.#exited = once(this.#process, "exit").catch((error) => error);
    process.on("exit", this.#destroy);
  }

  /**
   * Starts a server, and waits until it grants locks.
   *
   * @throws `LockstepError` if the binary is missing or fails to start.
   */
  static async start(options: TestServerOptions = {}): Promise<TestServer> {
    checkKeys(options, ["binary"]);
    const server = new TestServer(options.binary ?? (process.env.LOCKSTEP_BINARY || "lockstep"));
    try {
      await server.#readAddresses();
      await server.client().get("/ls/test/ready");
      return server;
    } catch (error) {
      await server.close();
      throw error;
    }
  }

  /** The proxy's URL, for the `proxy` option or `LOCKSTEP_PROXY`. */
  get proxy(): string {
    return this.#proxy;
  }

  /** The node's address, for the `--endpoints` of a `lockstep` command. */
  get endpoints(): string {
    return this.#endpoints;
  }

  /** Returns a new client that ignores the environment, and is closed with the server. */
  client(options: ClientOptions = {}): Client {
    const client = new Client({ proxy: this.#proxy, env: {}, ...options });
    this.#clients.push(client);
    return client;
  }

  /**
   * Ends all holds of a lock, or with `force: false` asks for their release.
   * A holder notices within a third of its `ttlMs`, and a lease when it is renewed.
   */
  async revoke(name: string, { force = true }: { force?: boolean } = {}): Promise<void> {
    parseName(name);
    const { holders } = JSON.parse(await this.#command("get", name, "--json"));
    for (const { token, session } of holders) {
      await this.#command("revoke", name, token, `--session=${session}`, ...(force ? ["--force"] : []));
    }
  }

  /** Freezes the server while `work` runs, and returns its result. */
  async outage<T>(work: () => T | PromiseLike<T>): Promise<T> {
    this.#process.kill("SIGSTOP");
    try {
      return await keepProcessAlive(work());
    } finally {
      this.#process.kill("SIGCONT");
    }
  }

  /** Closes the clients, stops the server and deletes its data. */
  async close(): Promise<void> {
    await Promise.all(this.#clients.map((client) => client.close()));
    this.#process.kill("SIGKILL");
    await keepProcessAlive(this.#exited);
    this.#destroy();
  }

  /** Calls {@link close} at the end of an `await using` block. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  readonly #destroy = () => {
    process.off("exit", this.#destroy);
    this.#process.kill("SIGKILL");
    rmSync(this.#data, { recursive: true, force: true, maxRetries: 3 });
  };

  async #readAddresses(): Promise<void> {
    const output = this.#process.stdout as Socket;
    const watchdog = setTimeout(() => this.#process.kill("SIGKILL"), START_TIMEOUT_MS);
    for await (const line of createInterface(output)) {
      const [label, address = ""] = line.split(" ");
      if (label === "endpoints:") this.#endpoints = address;
      if (label === "proxy:") this.#proxy = address;
      if (this.#endpoints && this.#proxy) break;
    }
    clearTimeout(watchdog);
    if (!this.#proxy) {
      const advice = "see its output, and check that it is on PATH or named by LOCKSTEP_BINARY";
      throw new LockstepError(`cannot start ${quote(this.#binary)}; ${advice}`, {
        cause: await this.#exited,
      });
    }
    output.resume().unref();
    this.#process.unref();
  }

  async #command(...args: string[]): Promise<string> {
    const env = { ...this.#env, LOCKSTEP_ENDPOINTS: this.#endpoints };
    return (await promisify(execFile)(this.#binary, args, { env })).stdout;
  }
}
