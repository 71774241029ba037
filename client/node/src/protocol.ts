//! The parts of the proxy's replies that the client reads. See server/proxy/proto/lockstep/v1/lockstep.proto.
//!
//! 64-bit integers are decimal strings, and bytes are base64.

export interface Validity {
  valid_ms?: number;
  waited_ms?: number;
}

export interface Grant extends Validity {
  token: string;
  fence: string;
  slot: number;
  release_requested: boolean;
}

export interface HoldId {
  session_id: string;
  request_id: string;
}

export interface HolderRow extends HoldId {
  client_id: string;
  fence: string;
  slot: number;
  value: string;
}

export interface Change {
  held?: HolderRow;
  ended?: HoldId;
}

export interface Problem {
  status: number;
  reason?: string;
  detail?: string;
  retry_after_ms?: number;
}

/** The body of each method's reply. */
export interface Replies {
  "open-session": Validity & { session: string };
  "keep-alive": Validity & { change_counter: string };
  "get-session": { claims: { request_id: string; release_requested: boolean }[] };
  "close-session": unknown;
  acquire: { outcome: string; grant?: Grant };
  release: { released: boolean };
  cancel: { released?: undefined };
  "acquire-lease": Replies["acquire"];
  "renew-lease": { grant: Grant };
  "release-lease": { released: boolean };
  "get-lock": { holders: HolderRow[] };
  watch: { resync: boolean; changes: Change[]; cursor: string };
}

/** Returns the local deadline. It counts from the send, because the reply may have been delayed. */
export function validUntil(sentAtMs: number, validity: Validity): number {
  return sentAtMs + (validity.waited_ms ?? 0) + (validity.valid_ms ?? 0);
}
