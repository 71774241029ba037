//! The client's options, checked and combined with the environment.
//!
//! Errors name a path or an address by its setting and never quote it, because it may be a misplaced secret.

import { readFileSync } from "node:fs";
import { hostname } from "node:os";
import { type ConnectionOptions, createSecureContext } from "node:tls";
import { checkKeys, checkRange, checkText, InvalidArgumentError, invalid } from "./errors.js";

/** The settings of a client. An option takes precedence over its environment variable. */
export interface ClientOptions {
  /**
   * The proxies in order of preference, each as `host:port` or a URL. A string may list several, separated by
   * commas. Default: `LOCKSTEP_PROXY`, or `127.0.0.1:7410`.
   */
  proxy?: string | readonly string[];
  /** How long locks outlast a crash, an outage or a blocked event loop: 1,000 to 60,000 ms. Default: 10,000. */
  ttlMs?: number;
  /** A label of up to 128 bytes that operators and other clients see. Default: `hostname/pid`. */
  clientId?: string;
  /** Enables TLS, as does an `https://` proxy or any `LOCKSTEP_TLS_*` file. */
  tls?: TlsOptions;
  /** A bearer token. It needs TLS, except on loopback. Default: `LOCKSTEP_AUTH_TOKEN`, if no token file is set. */
  token?: string;
  /** The path of a file with the token, which may be replaced at any time. Default: `LOCKSTEP_TOKEN_FILE`. */
  tokenFile?: string;
  /** Receives warnings about retries and lost locks. Default: `console`. */
  logger?: Logger;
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
  ttlMs: number;
  clientId: string;
  logger: Logger;
  tls(): ConnectionOptions;
  token(): string | undefined;
}

type Env = NonNullable<ClientOptions["env"]>;

export function resolveSettings(options: ClientOptions): Settings {
  checkKeys(options, ["proxy", "ttlMs", "clientId", "tls", "token", "tokenFile", "logger", "env"]);
  const { env = process.env, ttlMs = 10_000, logger = console } = options;
  const { clientId = `${hostname()}/${process.pid}`, proxy = env.LOCKSTEP_PROXY || "127.0.0.1:7410" } =
    options;
  checkRange("ttlMs", ttlMs, 1_000, 60_000);
  checkText("clientId", clientId, 128);
  if (typeof logger?.warn !== "function") throw invalid("logger", "an object with a warn method", logger);

  const tls = resolveTls(options.tls ?? {}, env);
  const usesTls = options.tls !== undefined || Boolean(tls().ca || tls().cert);
  const addresses = String(proxy).split(",");
  const proxies = addresses.map((address) => parseProxy(address.trim(), usesTls));
  const token = resolveToken(options, env);
  const exposed = proxies.find((url) => url.protocol === "http:" && !isLoopback(url));
  if (exposed && token() !== undefined) {
    throw new InvalidArgumentError(
      `refusing to send a token to ${exposed.host} in plaintext; set LOCKSTEP_TLS_CA or tls.caFile`,
    );
  }
  return { proxies, ttlMs, clientId, logger, tls, token };
}

function parseProxy(address: string, usesTls: boolean): URL {
  const text = /^[^/]+:\d+$/.test(address) ? `${usesTls ? "https" : "http"}://${address}` : address;
  const url = URL.canParse(text) ? new URL(text) : undefined;
  if (!url || !/^https?:$/.test(url.protocol) || url.href !== `${url.origin}/`) {
    throw new InvalidArgumentError(
      "each proxy (LOCKSTEP_PROXY) must be host:port, http://host:port or https://host:port, without a user, password or path",
    );
  }
  if (usesTls && url.protocol === "http:")
    throw invalid("a proxy", "host:port or https:// with TLS", url.origin);
  return url;
}

function isLoopback(url: URL): boolean {
  return /^(localhost|127(\.\d+){3}|\[::1\])$/.test(url.hostname);
}

function resolveTls(options: TlsOptions, env: Env): Settings["tls"] {
  checkKeys(options, ["caFile", "certFile", "keyFile"]);
  const ca = followFile(options.caFile ?? env.LOCKSTEP_TLS_CA, "tls.caFile (LOCKSTEP_TLS_CA)");
  const cert = followFile(options.certFile ?? env.LOCKSTEP_TLS_CERT, "tls.certFile (LOCKSTEP_TLS_CERT)");
  const key = followFile(options.keyFile ?? env.LOCKSTEP_TLS_KEY, "tls.keyFile (LOCKSTEP_TLS_KEY)");
  if (Boolean(cert()) !== Boolean(key())) {
    throw new InvalidArgumentError(
      "set both tls.certFile and tls.keyFile (LOCKSTEP_TLS_CERT, LOCKSTEP_TLS_KEY)",
    );
  }
  let current: ConnectionOptions | undefined;
  return () => {
    const files = { ca: ca(), cert: cert(), key: key() };
    if (current && current.ca === files.ca && current.cert === files.cert && current.key === files.key) {
      return current;
    }
    try {
      // Connections share the context, which is slow to build. The agents pool them by the files' contents.
      current = { ...files, secureContext: createSecureContext(files) };
    } catch (cause) {
      // In a rotation, the certificate and the key do not match for a moment.
      if (!current)
        throw new InvalidArgumentError(`the TLS certificate or key is unusable: ${cause}`, { cause });
    }
    return current;
  };
}

function resolveToken(options: ClientOptions, env: Env): Settings["token"] {
  if (options.token !== undefined && options.tokenFile)
    throw new InvalidArgumentError("set a token or a token file, not both");
  const fromEnv = { token: env.LOCKSTEP_AUTH_TOKEN || undefined, tokenFile: env.LOCKSTEP_TOKEN_FILE };
  const { token, tokenFile } = options.token !== undefined || options.tokenFile ? options : fromEnv;
  const read = tokenFile ? followFile(tokenFile, "tokenFile (LOCKSTEP_TOKEN_FILE)") : () => token?.trim();
  if (!/^[!-~]+$/.test(read() ?? "none")) {
    throw new InvalidArgumentError("the token must be one word of ASCII, as from `lockstep token create`");
  }
  return read;
}

/**
 * Returns a function that reads the file, or returns its last contents while it is being replaced.
 *
 * Reads are synchronous, so that keep-alives never wait for the application's work in the thread pool.
 */
function followFile(path: string | undefined, setting: string): () => string | undefined {
  if (!path) return () => undefined;
  let contents = "";
  const read = () => {
    try {
      contents = readFileSync(path, "utf8").trim() || contents;
    } catch (error) {
      if (contents) return contents;
      const { code } = error as NodeJS.ErrnoException;
      throw new InvalidArgumentError(
        `cannot read ${setting}: ${code}; it must be a file's path, not its contents`,
      );
    }
    return contents;
  };
  if (!read()) throw new InvalidArgumentError(`the file in ${setting} is empty`);
  return read;
}
