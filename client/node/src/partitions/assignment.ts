// Routing a key to its partition, and to that partition's owner.

import { checkUnicode, invalid } from "../errors.js";
import type { Holder } from "../holders.js";
import { applyBatch, type Batch } from "../watch.js";
import { checkCount, type PoolNames, toMembers } from "./pool.js";

const CRC32_POLYNOMIAL = 0xedb88320;

/** The owners of a pool's partitions at one time. It never changes. An owner's `value` is its address. */
export interface Assignment {
  /** The number of partitions, or 0 if the pool has no workers. */
  readonly count: number;
  /**
   * Returns the owner of a partition, or `null` if it has none or does not exist.
   *
   * @throws {@link InvalidArgumentError} if `index` is not an integer.
   */
  owner(index: number): Holder | null;
  /**
   * Returns the owner of a key's partition, or `null` if it has none.
   *
   * @throws {@link InvalidArgumentError} if `key` is not a string of valid Unicode.
   */
  ownerOf(key: string): Holder | null;
}

/**
 * Returns a key's partition: `crc32(key as UTF-8) % count`, as in every Lockstep library.
 *
 * @throws {@link InvalidArgumentError} unless `key` is a string of valid Unicode, and `count` is from 1 to 1,000.
 */
export function partitionOf(key: string, count: number): number {
  checkCount(count);
  return hashKey(key) % count;
}

export async function* followOwners(
  names: PoolNames,
  batches: AsyncIterable<Batch>,
): AsyncGenerator<Assignment> {
  const members = new Map<string, Holder>();
  const slots = new Map<string, Holder>();
  for await (const batch of batches) {
    applyBatch(batch, names.members, members);
    applyBatch(batch, names.slots, slots);
    yield toAssignment(members.values(), slots.values());
  }
}

function toAssignment(memberHolders: Iterable<Holder>, slotHolders: Iterable<Holder>): Assignment {
  const members = toMembers(memberHolders);
  const count = members[0]?.count ?? 0;
  const sessions = new Set(members.filter((it) => it.count === count).map((it) => it.session));
  const owners = new Map<number, Holder>();
  for (const holder of slotHolders) {
    if (holder.slot < count && sessions.has(holder.session)) owners.set(holder.slot, Object.freeze(holder));
  }
  const owner = (index: number) => {
    if (!Number.isInteger(index)) throw invalid("index", "an integer", index);
    return owners.get(index) ?? null;
  };
  const ownerOf = (key: string) => {
    const hash = hashKey(key);
    return count === 0 ? null : owner(hash % count);
  };
  return Object.freeze({ count, owner, ownerOf });
}

/** `zlib.crc32` needs Node.js 20.15. */
function hashKey(key: string): number {
  checkUnicode("key", key);
  let crc = ~0;
  for (const byte of Buffer.from(key)) {
    crc ^= byte;
    for (let bit = 0; bit < 8; bit++) crc = (crc >>> 1) ^ (crc & 1 ? CRC32_POLYNOMIAL : 0);
  }
  return ~crc >>> 0;
}
