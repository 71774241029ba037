// The start of a `withLock`, `withLocks` or `await using` block, whose locks outlast a close and a loss.

import type { Hold } from "./lock.js";

/**
 * Leaves the release of `holds` to a block that is about to run.
 *
 * @throws `LockLostError` if one was lost before, because the cluster may free it under the block. It then releases them.
 */
export function beginBlock(holds: readonly Hold[]): void {
  const uncovered = holds.filter((hold) => !hold.outlastsLoss);
  const lost = uncovered.find((hold) => hold.hasEnded && hold.loss);
  if (lost) {
    for (const hold of uncovered) void hold.release();
    throw lost.loss;
  }
  for (const hold of uncovered) hold.enterBlock({ outlastsLoss: true });
}
