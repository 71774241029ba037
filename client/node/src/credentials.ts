// The token and the TLS files, which may be replaced while the client runs.
//
// Errors name a file by its setting and never quote its path, because that may be a misplaced secret.

import { createPrivateKey, X509Certificate } from "node:crypto";
import { closeSync, openSync, readSync } from "node:fs";
import { isAbsolute, resolve } from "node:path";
import { createSecureContext, type SecureContext } from "node:tls";
import { isDeepStrictEqual } from "node:util";
import { checkKeys, InvalidArgumentError } from "./errors.js";
import type { ClientOptions, Logger, TlsOptions } from "./settings.js";

const RELOAD_INTERVAL_MS = 100;
const FILE_BYTES_MAX = 4 << 20;
const CHUNK_BYTES = 16 << 10;
const CA = "tls.caFile (LOCKSTEP_TLS_CA)";
const CERT = "tls.certFile (LOCKSTEP_TLS_CERT)";
const KEY = "tls.keyFile (LOCKSTEP_TLS_KEY)";
/** As from `lockstep token create`. */
const WELL_FORMED_TOKEN = /^lst_[0-9a-f]{64}$/;

type Env = NonNullable<ClientOptions["env"]>;

interface PemFiles {
  ca?: string;
  cert?: string;
  key?: string;
}

export class Credentials {
  readonly hasTlsFiles: boolean;
  token: string | undefined;
  /** Shared by all connections, because it is slow to build. It changes only if a file does. */
  secureContext: SecureContext;
  readonly #loadToken: () => string | undefined;
  readonly #loadTls: () => SecureContext;
  #loadedAtMs = -Infinity;

  constructor(options: ClientOptions, env: Env, logger: Logger) {
    const tls = options.tls ?? {};
    checkKeys(tls, ["caFile", "certFile", "keyFile"]);
    const caFile = absolutePath(tls.caFile ?? env.LOCKSTEP_TLS_CA);
    const certFile = absolutePath(tls.certFile ?? env.LOCKSTEP_TLS_CERT);
    const keyFile = absolutePath(tls.keyFile ?? env.LOCKSTEP_TLS_KEY);
    if (Boolean(certFile) !== Boolean(keyFile)) throw new InvalidArgumentError(`set both ${CERT} and ${KEY}`);
    this.hasTlsFiles = Boolean(caFile || certFile);
    this.#loadTls = tlsReloader({ caFile, certFile, keyFile }, logger);
    const loadToken = tokenLoader(options, env);
    this.token = loadToken();
    this.#loadToken = reloader("the token file", loadToken, logger, this.token);
    this.secureContext = this.#loadTls();
  }

  /** Reads the files again, unless it just has. */
  refresh(): void {
    if (performance.now() - this.#loadedAtMs < RELOAD_INTERVAL_MS) return;
    this.#loadedAtMs = performance.now();
    this.token = this.#loadToken();
    this.secureContext = this.#loadTls();
  }

  /** Makes the next `refresh` read the files. */
  invalidate(): void {
    this.#loadedAtMs = -Infinity;
  }
}

/**
 * Returns a function that calls `load`, but keeps the previous value after a failure. In a
 * rotation, a file may be missing or incomplete for a moment, or the certificate may not match the key.
 */
function reloader<T>(what: string, load: () => T, logger: Logger, initial: T): () => T {
  let value = initial;
  let isBroken = false;
  return () => {
    try {
      value = load();
      isBroken = false;
    } catch (error) {
      if (!isBroken) logger.warn(`lockstep: cannot reload ${what}; using the previous contents: ${error}`);
      isBroken = true;
    }
    return value;
  };
}

function tokenLoader(options: ClientOptions, env: Env): () => string | undefined {
  if (options.token !== undefined && options.tokenFile)
    throw new InvalidArgumentError("set a token or a token file, not both");
  const fromEnv = { token: env.LOCKSTEP_AUTH_TOKEN || undefined, tokenFile: env.LOCKSTEP_TOKEN_FILE };
  const { token, tokenFile } = options.token !== undefined || options.tokenFile ? options : fromEnv;
  const path = absolutePath(tokenFile);
  let wasWellFormed = false;
  return () => {
    const text = read(path, "tokenFile (LOCKSTEP_TOKEN_FILE)") ?? token?.trim();
    if (text !== undefined && !/^[!-~]+$/.test(text)) {
      throw new InvalidArgumentError("the token must be one word of ASCII, as from `lockstep token create`");
    }
    const isWellFormed = WELL_FORMED_TOKEN.test(text ?? "");
    if (wasWellFormed && !isWellFormed) {
      throw new InvalidArgumentError("the token is malformed; expected lst_ and 64 hex digits");
    }
    wasWellFormed = isWellFormed;
    return text;
  };
}

/** The CAs and the key pair are reloaded separately, so that a half-replaced pair does not hide a new CA. */
function tlsReloader({ caFile, certFile, keyFile }: TlsOptions, logger: Logger): () => SecureContext {
  const readCa = () => ({ ca: read(caFile, CA) });
  const readPair = () => ({ cert: read(certFile, CERT), key: read(keyFile, KEY) });
  let loaded: PemFiles = { ...readCa(), ...readPair() };
  let context = buildContext(loaded);
  const apply = (part: PemFiles) => {
    const files = { ...loaded, ...part };
    if (isDeepStrictEqual(files, loaded)) return;
    context = buildContext(files);
    loaded = files;
  };
  const reloadCa = reloader("the TLS files", () => apply(readCa()), logger, undefined);
  const reloadPair = reloader("the TLS files", () => apply(readPair()), logger, undefined);
  return () => {
    reloadCa();
    reloadPair();
    return context;
  };
}

function buildContext(files: PemFiles): SecureContext {
  // OpenSSL finds a boundary only on a line of its own, which concatenated files and byte-order marks prevent.
  const repair = (text?: string) => text?.replace(/\uFEFF?-----BEGIN /g, "\n-----BEGIN ");
  const ca = repair(files.ca);
  const cert = repair(files.cert);
  const key = repair(files.key);
  if (ca) checkCertificates(ca, CA);
  if (cert) checkCertificates(cert, CERT);
  try {
    // OpenSSL checks this only for a key of the certificate's type.
    if (cert && key && !new X509Certificate(cert).checkPrivateKey(createPrivateKey(key))) {
      throw new Error("the key does not match the certificate");
    }
    // Otherwise a CA file would need the root, even if it has the intermediate that issued the proxy's certificate.
    return createSecureContext({ ca, cert, key, allowPartialTrustChain: ca !== undefined });
  } catch (cause) {
    throw new InvalidArgumentError(`the TLS certificate or key is unusable: ${cause}`, { cause });
  }
}

/** Node.js would silently ignore an unreadable CA certificate, and all that follow it. */
function checkCertificates(pem: string, setting: string): void {
  const blocks = pem.split(/(?=-----BEGIN )/).filter((block) => /CERTIFICATE-----/.test(block));
  if (blocks.length === 0) throw new InvalidArgumentError(`the file in ${setting} has no PEM certificate`);
  for (const [index, block] of blocks.entries()) {
    try {
      new X509Certificate(block);
    } catch (cause) {
      throw new InvalidArgumentError(`certificate ${index + 1} in ${setting} is unreadable`, { cause });
    }
  }
}

/**
 * Keeps a path's meaning if the working directory changes. It resolves no symbolic link, because a rotation may swap
 * one, and keeps `..`, whose meaning depends on the links before it.
 */
function absolutePath(path: string | undefined): string | undefined {
  if (!path || typeof path !== "string" || isAbsolute(path)) return path;
  try {
    // Windows itself removes `..`, and has paths that are relative to a drive.
    return process.platform === "win32" ? resolve(path) : `${process.cwd()}/${path}`;
  } catch (cause) {
    throw new InvalidArgumentError("cannot find the working directory for a relative path", { cause });
  }
}

/** It is synchronous, so that keep-alives never wait for the application's work in the thread pool. */
function read(path: string | undefined, setting: string): string | undefined {
  if (!path) return undefined;
  let bytes: Buffer;
  try {
    bytes = readStart(path, FILE_BYTES_MAX + 1);
  } catch (error) {
    const { code } = error as NodeJS.ErrnoException;
    throw new InvalidArgumentError(
      `cannot read ${setting}: ${code}; it must be a file's path, not its contents`,
    );
  }
  if (bytes.length > FILE_BYTES_MAX)
    throw new InvalidArgumentError(`the file in ${setting} is larger than 4 MiB`);
  const contents = bytes.toString().trim();
  if (!contents) throw new InvalidArgumentError(`the file in ${setting} is empty`);
  return contents;
}

/** Reads up to `bytesMax` bytes. It does not ask for the file's size, because a pipe or a device has none. */
function readStart(path: string, bytesMax: number): Buffer {
  const descriptor = openSync(path, "r");
  try {
    const buffer = Buffer.allocUnsafe(CHUNK_BYTES);
    const chunks: Buffer[] = [];
    for (let left = bytesMax; left > 0; ) {
      const length = readSync(descriptor, buffer, { length: Math.min(left, CHUNK_BYTES) });
      if (length === 0) break;
      chunks.push(Buffer.from(buffer.subarray(0, length)));
      left -= length;
    }
    return Buffer.concat(chunks);
  } finally {
    closeSync(descriptor);
  }
}
