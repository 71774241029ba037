//! Batches keep-alives. Each call gets a row of its own, and is answered only from that row.

use lockstep_client_core::{CallId, ProxiedCaller, Time};
use lockstep_wire::limit::{CLIENT_FRAME_BYTES_MAX, SESSIONS_PER_BATCH_MAX, TTL_MS_MIN};
use lockstep_wire::proxy::{KeepAliveRow, RenewedRow};
use lockstep_wire::reply::Rejection;
use lockstep_wire::request::Request;
use lockstep_wire::{CellId, Rows, Status, mutant};
use smallvec::SmallVec;

use crate::exposure::refusal;
use crate::uplink::Sent;
use crate::{Error, KEEP_ALIVES, Operation, Relay, Renewed, Response, Validity};

/// Leaves room for the header and the largest row.
const BATCH_BYTES: usize = CLIENT_FRAME_BYTES_MAX - 1_024;
/// The share of the window that a full batch uses. This allows 32,768 rows in flight.
const BATCH_COST: usize = 32;

impl Relay {
    pub(crate) fn send_keep_alives(&mut self, cell: CellId, now: Time) {
        let links = &mut self.cells[usize::from(cell.0)];
        let uplink = &mut links.uplinks[KEEP_ALIVES];
        if now < links.next_batch_at {
            return;
        }
        let mut refused = Vec::new();
        while uplink.can_send() {
            let mut rows = Vec::new();
            let mut calls = SmallVec::new();
            let mut bytes = 0;
            while rows.len() < SESSIONS_PER_BATCH_MAX
                && bytes < BATCH_BYTES
                && let Some(id) = uplink.pop()
            {
                if let Some(call) = self.calls.get(&id)
                    && let Operation::KeepAlive(session) = &call.operation
                {
                    if self.exposure.affects_uplink(call, KEEP_ALIVES) {
                        refused.push(id);
                        continue;
                    }
                    let row = KeepAliveRow { caller: call.caller.identity(), proof: session.proof };
                    bytes += row.bytes_max();
                    rows.push(row);
                    calls.push(id);
                }
            }
            if !rows.is_empty() {
                let cost = (rows.len() * BATCH_COST).div_ceil(SESSIONS_PER_BATCH_MAX);
                uplink.send(
                    &Request::ProxiedKeepAlive(Rows::Slice(&rows)),
                    Sent { calls: calls.clone(), cost },
                    now,
                );
                links.next_batch_at = now.plus_ms(self.config.keep_alive_interval_ms);
                self.stats.keep_alive_frames += 1;
                self.stats.keep_alive_rows += rows.len() as u64;
                for id in calls {
                    self.calls.get_mut(&id).expect("a row has a call").sent_at = now;
                }
            }
        }
        refused.into_iter().for_each(|id| self.finish(id, Err(Error::rejected(&refusal()))));
    }

    /// Answers the calls that have a row. The others go into the next batch.
    pub(crate) fn on_renewed(&mut self, calls: &[CallId], rows: Rows<'_, RenewedRow>, now: Time) {
        for RenewedRow { index, status, ttl_ms, changes, session } in rows.iter() {
            let id = calls.get(usize::from(index)).copied();
            let Some(id) = id.filter(|id| self.renews(*id, session)) else { continue };
            let validity = self.calls.get(&id).expect("the call renews the session").validity(ttl_ms, now);
            let result = match status {
                Status::Ok => Ok(Response::Renewed(Renewed { validity, changes })),
                status => Err(Error::rejected(&Rejection::new(status, ""))),
            };
            mutant!(ProxyAcknowledgesEarly, {
                for other in self.calls.sorted_keys() {
                    if self.renews(other, session) {
                        self.finish(other, result.clone());
                    }
                }
            });
            mutant!(ProxyRenewsByItself, {
                if let (Ok(_), Some(call)) = (&result, self.calls.get_mut(&id)) {
                    call.deadline = now.plus_ms(ttl_ms.into());
                    self.results.push_back((id, result));
                    continue;
                }
            });
            self.finish(id, result);
        }
        for id in calls {
            mutant!(ProxyAcknowledgesOmitted, {
                let validity = Validity { waited_ms: 0, valid_ms: TTL_MS_MIN };
                self.finish(*id, Ok(Response::Renewed(Renewed { validity, changes: 0 })));
            });
            self.enqueue(*id);
        }
    }

    fn renews(&self, id: CallId, session: lockstep_wire::SessionId) -> bool {
        self.calls
            .get(&id)
            .is_some_and(|call| matches!(&call.operation, Operation::KeepAlive(it) if it.id() == session))
    }
}
