// The client's options, checked and combined with the environment.

import { hostname } from "node:os";
import { Credentials } from "./credentials.js";
import { checkKeys, checkRange, checkText, InvalidArgumentError, invalid, quote } from "./errors.js";
import { checkListener, type Listener } from "./listener.js";
import { stderrLogger } from "./stderr.js";

export const DEFAULT_PROXY = "127.0.0.1:7410";
/** `URL` accepts quotes and other punctuation in a host name. */
const HOST = /^([\w.-]+|\[.+\])$/;
/** A sign of a password, of a URL's query or fragment, or of a misplaced token. */
const SECRET = /[@?#]|lst_/;

/** The settings of a client. An option takes precedence over its environment variable. */
export interface ClientOptions {
  /**
   * The proxies, each as `host:port` or a URL. A string may list several, separated by commas. The client uses one
   * until it fails. Default: `LOCKSTEP_PROXY`, or `127.0.0.1:7410`.
   */
  proxy?: string | readonly string[];
  /**
   * Tries the proxies in the given order, and a name's addresses in the resolver's, with IPv4 first. Otherwise the
   * client shuffles both, so that a fleet spreads over them. Default: `LOCKSTEP_KEEP_PROXY_ORDER`, or `false`.
   */
  keepProxyOrder?: boolean;
  /**
   * How long locks outlast a crash, an outage or a blocked event loop: 1,000 to 60,000 ms. Default: 10,000.
   * The cluster frees them after a further tenth of this time, but at most 1 s.
   */
  ttlMs?: number;
  /**
   * Limits a call that does not wait for a lock, including its retries: a try, a read, an update of a value, and a
   * lease's renewal or release. From 1 ms to 1 h. Default: 10,000.
   */
  callTimeoutMs?: number;
  /** A label of up to 128 bytes that operators and other clients see. Default: `hostname/pid`. */
  clientId?: string;
  /**
   * The `cluster` field of `lockstep status --json`. A proxy of another cluster then executes no call, and counts as
   * failed. Default: `LOCKSTEP_CLUSTER_ID`, or any cluster.
   */
  clusterId?: string;
  /** Enables TLS, as does an `https://` proxy or any `LOCKSTEP_TLS_*` file. */
  tls?: TlsOptions;
  /** A bearer token. It needs TLS, except on loopback. Default: `LOCKSTEP_AUTH_TOKEN`, if no token file is set. */
  token?: string;
  /** The path of a file with the token, which may be replaced at any time. Default: `LOCKSTEP_TOKEN_FILE`. */
  tokenFile?: string;
  /** Receives warnings about retries and lost locks, and must not block. Default: stderr. */
  logger?: Logger;
  /** Receives wait times, hold times, losses and retries, for metrics. */
  listener?: Listener;
  /** The source of the defaults. Pass `{}` to ignore the environment. Default: `process.env`. */
  env?: Readonly<Record<string, string | undefined>>;
}

/** The paths of PEM files, which may be replaced at any time. */
export interface TlsOptions {
  /** The trusted CAs. Default: `LOCKSTEP_TLS_CA`, or the CAs that Node.js trusts. */
  caFile?: string;
  /** The client certificate. Default: `LOCKSTEP_TLS_CERT`. */
  certFile?: string;
  /** The client certificate's private key. Default: `LOCKSTEP_TLS_KEY`. */
  keyFile?: string;
}

/** A destination for warnings, such as `console` or a pino or winston logger. */
export interface Logger {
  /** Logs one line. It never contains a secret. */
  warn(message: string): void;
}

export interface Settings {
  proxies: URL[];
  keepProxyOrder: boolean;
  ttlMs: number;
  clientId: string;
  clusterId: string | undefined;
  logger: Logger;
  listener: Listener;
  credentials: Credentials;
  callTimeoutMs: number;
  /** How long a call's first attempt waits for a proxy. */
  attemptTimeoutMs: number;
}

const KEYS = [
  "proxy",
  "keepProxyOrder",
  "ttlMs",
  "callTimeoutMs",
  "clientId",
  "clusterId",
  "tls",
  "token",
  "tokenFile",
  "logger",
  "listener",
  "env",
];

export function resolveSettings(options: ClientOptions): Settings {
  checkKeys(options, KEYS);
  const {
    env = process.env,
    ttlMs = 10_000,
    callTimeoutMs = 10_000,
    logger = stderrLogger,
    listener = {},
  } = options;
  const { clientId = `${hostname()}/${process.pid}`, proxy = env.LOCKSTEP_PROXY || DEFAULT_PROXY } = options;
  const keepProxyOrder =
    options.keepProxyOrder ?? parseKeepProxyOrder(env.LOCKSTEP_KEEP_PROXY_ORDER || "false");
  if (typeof keepProxyOrder !== "boolean") throw invalid("keepProxyOrder", "a boolean", keepProxyOrder);
  checkRange("ttlMs", ttlMs, 1_000, 60_000);
  checkRange("callTimeoutMs", callTimeoutMs, 1, 3_600_000);
  checkListener(listener);
  checkText("clientId", clientId, 128);
  const clusterId = parseClusterId(options.clusterId ?? (env.LOCKSTEP_CLUSTER_ID || undefined));
  if (typeof logger?.warn !== "function") throw invalid("logger", "an object with a warn method", logger);

  const guardedLogger = guardLogger(logger);
  const credentials = new Credentials(options, env, guardedLogger);
  const usesTls = options.tls !== undefined || credentials.hasTlsFiles;
  const proxies = parseProxies(String(proxy), usesTls);
  const exposed = proxies.find((url) => url.protocol === "http:" && !isLoopback(url));
  if (exposed && credentials.token !== undefined) {
    throw new InvalidArgumentError(
      `refusing to send a token to ${exposed.host} in plaintext; set LOCKSTEP_TLS_CA or tls.caFile`,
    );
  }
  const attemptTimeoutMs = Math.min(Math.max(Math.ceil(ttlMs / 6), 250), 1_000);
  return {
    proxies,
    keepProxyOrder,
    ttlMs,
    clientId,
    clusterId,
    logger: guardedLogger,
    listener,
    credentials,
    callTimeoutMs,
    attemptTimeoutMs,
  };
}

/** Returns a logger that neither throws nor rejects. */
function guardLogger(logger: Logger): Logger {
  return {
    async warn(message) {
      try {
        await logger.warn(message);
      } catch {
        // There is no other place to report this.
      }
    },
  };
}

function parseKeepProxyOrder(text: string): boolean {
  if (text !== "true" && text !== "false") throw invalid("LOCKSTEP_KEEP_PROXY_ORDER", "true or false", text);
  return text === "true";
}

function parseClusterId(id: unknown): string | undefined {
  if (id === undefined) return undefined;
  if (typeof id === "string" && /^(?!0+$)[0-9a-f]{32}$/i.test(id)) return id.toLowerCase();
  throw new InvalidArgumentError(
    "clusterId (LOCKSTEP_CLUSTER_ID): expected a cluster id of 32 hexadecimal digits, as in `lockstep status --json`",
  );
}

function parseProxies(list: string, usesTls: boolean): URL[] {
  return list.split(",").map((entry) => {
    const address = entry.trim();
    const url = parseProxy(address, usesTls);
    if (url) return url;
    // A password can contain a comma, so its other part may be in any entry.
    const shown = SECRET.test(list) ? "a value that may contain a secret" : quote(address);
    throw new InvalidArgumentError(
      `each proxy (LOCKSTEP_PROXY) must be host:port, http://host:port or https://host:port, without quotes, a user, password or path; got ${shown}`,
    );
  });
}

/** Returns `undefined` if the address is malformed. */
function parseProxy(address: string, usesTls: boolean): URL | undefined {
  // `URL` would drop a line break, and so join two host names.
  if (/\p{Cc}/u.test(address)) return undefined;
  const text = /^[^/]+:\d+$/.test(address) ? `${usesTls ? "https" : "http"}://${address}` : address;
  const url = URL.canParse(text) ? new URL(text) : undefined;
  if (!url || !/^https?:$/.test(url.protocol) || !HOST.test(url.hostname)) return undefined;
  if (url.href !== `${url.origin}/`) return undefined;
  if (usesTls && url.protocol === "http:")
    throw invalid("a proxy", "host:port or https:// with TLS", url.origin);
  return url;
}

function isLoopback(url: URL): boolean {
  return /^(localhost|127(\.\d+){3}|\[::1\])$/.test(url.hostname);
}
