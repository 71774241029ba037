// The default logger, which does not wait for the reader of stderr.
//
// `console` blocks the event loop on a stopped terminal, and on a full pipe that a child process has inherited. On
// any other full pipe, it keeps the process from exiting. A write in the thread pool would do the latter too.

import { closeSync, constants, fstatSync, openSync, writeSync } from "node:fs";
import { isatty } from "node:tty";
import type { Logger } from "./settings.js";

const STDERR = 2;

export const stderrLogger: Logger = {
  warn(message) {
    const descriptor = reopen();
    if (descriptor === undefined) return console.warn(message);
    try {
      writeSync(descriptor, `${message}\n`);
    } catch {
      // The output is full or closed, so the warning is dropped.
    } finally {
      closeSync(descriptor);
    }
  },
};

/** Opens a pipe or terminal again, because other processes share the flags of the inherited descriptor. */
function reopen(): number | undefined {
  if (process.platform !== "linux") return undefined;
  try {
    if (!fstatSync(STDERR).isFIFO() && !isatty(STDERR)) return undefined;
    const { O_WRONLY, O_NONBLOCK, O_NOCTTY } = constants;
    return openSync(`/proc/self/fd/${STDERR}`, O_WRONLY | O_NONBLOCK | O_NOCTTY);
  } catch {
    return undefined;
  }
}
