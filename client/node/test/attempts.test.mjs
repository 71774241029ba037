// The descriptions of failed attempts.

import assert from "node:assert/strict";
import { test } from "node:test";
import { explain } from "../dist/transport/attempts.js";

test("only a refusal at the default address suggests lockstep dev", () => {
  for (const [code, address, port, hint] of [
    ["ECONNREFUSED", "127.0.0.1", 7410, "; for local development, start a cluster with `lockstep dev`"],
    ["ETIMEDOUT", "127.0.0.1", 7410, ""],
    ["ECONNREFUSED", "127.0.0.1", 7411, ""],
    ["ECONNREFUSED", "127.0.0.2", 7410, ""],
  ]) {
    const failure = Object.assign(new Error(`connect ${code} ${address}:${port}`), { code, address, port });
    assert.equal(explain(failure, false), failure.message + hint);
  }
});
