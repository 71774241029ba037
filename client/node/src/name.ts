// Lock names.

import { checkText, checkUnicode, invalid } from "./errors.js";

const NAME_BYTES_MAX = 512;
/** Captures the namespace and the last segment after it. */
const PATH = /^\/ls\/([^/\p{Cc}]+)(\/[^/\p{Cc}]+)*$/u;

/**
 * Turns any text, such as a user's input, into one segment of a lock name. Different texts give different segments,
 * and all Lockstep libraries give the same one. A byte can grow to three, and a whole name may have 512.
 *
 * @throws {@link InvalidArgumentError} if `text` is not a string of valid Unicode.
 */
export function escapeSegment(text: string): string {
  checkUnicode("a segment", text);
  const percentEncode = (character: string) => `%${character.charCodeAt(0).toString(16).toUpperCase()}`;
  return encodeURIComponent(text).replace(/[!'()*]/g, percentEncode) || "%";
}

/** Checks a lock's name, and returns its namespace. */
export function parseName(name: string): string {
  checkText("a lock name", name, NAME_BYTES_MAX);
  const [, namespace, segment] = PATH.exec(name) ?? [];
  if (!namespace || !segment)
    throw invalid("a lock name", "/ls/NAMESPACE/PATH, such as /ls/shop/import", name);
  return namespace;
}

export function checkPrefix(path: string): void {
  checkText("a prefix", path, NAME_BYTES_MAX);
  if (!PATH.test(path))
    throw invalid("a prefix", "/ls/NAMESPACE or /ls/NAMESPACE/PATH, without a final slash", path);
}

/** Removes duplicates, and sorts by UTF-8 bytes. JavaScript's own order could deadlock with other languages. */
export function orderNames(names: readonly string[]): string[] {
  if (!Array.isArray(names) || names.length === 0)
    throw invalid("names", "an array of at least one lock name", names);
  for (const name of names) parseName(name);
  const encoded = Array.from(new Set(names), (name) => Buffer.from(name));
  return encoded.sort(Buffer.compare).map(String);
}
