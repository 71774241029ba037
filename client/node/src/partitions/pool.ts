// A pool's locks, its workers and their quotas. All Lockstep libraries must agree on these rules.

import { checkRange, invalid } from "../errors.js";
import type { Holder } from "../holders.js";
import { parseName } from "../name.js";

const COUNT_MAX = 1_000;
const STUCK_INDEXES_MAX = 100;

export interface PoolNames {
  members: string;
  slots: string;
}

export interface Member {
  session: string;
  count: number;
  /** Empty if the worker has none. */
  id: string;
  isLeaving: boolean;
}

export function checkCount(count: number): void {
  checkRange("count", count, 1, COUNT_MAX);
}

export function checkId(id: string): void {
  if (typeof id !== "string" || !/^[!-~]{0,255}$/.test(id)) {
    throw invalid("id", "at most 255 printable ASCII characters, without spaces", id);
  }
}

/** Checks a pool's name, and returns those of its locks. */
export function parsePoolName(name: string): PoolNames {
  parseName(name);
  const slots = `${name}/partitions`;
  parseName(slots);
  return { members: `${name}/members`, slots };
}

/** Returns the value of a worker's hold on `members`. */
export function formatMember(
  { count, id, isLeaving }: Omit<Member, "session">,
  stuck: number[] = [],
): string {
  const words = [`count=${count}`];
  if (id) words.push(`id=${id}`);
  if (isLeaving) words.push("leaving");
  const lowest = stuck.toSorted((a, b) => a - b).slice(0, STUCK_INDEXES_MAX);
  if (lowest.length > 0) words.push(`stuck=${lowest.join(",")}`);
  return words.join(" ");
}

/** Returns the workers among the holders of `members`, earliest first. */
export function toMembers(holders: Iterable<Holder>): Member[] {
  return [...holders].sort(compareHolders).flatMap(({ session, value }) => {
    const [first = "", ...words] = value.split(" ");
    const digits = /^count=([1-9]\d*)$/.exec(first)?.[1];
    if (!digits || Number(digits) > COUNT_MAX) return [];
    const id = words.find((word) => word.startsWith("id="))?.slice("id=".length) ?? "";
    return [{ session, count: Number(digits), id, isLeaving: words.includes("leaving") }];
  });
}

export function quotaOf(own: Member, members: Member[]): number {
  const active: Member[] = [];
  const ids = new Set<string>();
  for (const member of members) {
    if (member.count !== own.count) break;
    if (!member.isLeaving && !ids.has(member.id)) active.push(member);
    if (member.id) ids.add(member.id);
  }
  const rank = active.indexOf(own);
  if (rank < 0) return 0;
  return Math.floor(own.count / active.length) + (rank < own.count % active.length ? 1 : 0);
}

function compareHolders(a: Holder, b: Holder): number {
  return Number(a.token - b.token || sessionId(a) - sessionId(b) || a.requestId - b.requestId);
}

/** A session's name is `CELL:ID`, and all holders of a lock are in one cell. */
function sessionId({ session }: Holder): bigint {
  return BigInt(session.slice(session.indexOf(":") + 1));
}
