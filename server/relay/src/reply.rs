//! Turns a leader's replies into results, further requests or retries.

use lockstep_client_core::retry::Decision;
use lockstep_client_core::{CallId, LockInfo, PageInfo, PageRows, SessionInfo, Time, WatchId};
use lockstep_wire::reply::{EndReason, Grant, Rejection, Reply};
use lockstep_wire::request::SessionProof;
use lockstep_wire::{CellId, Correlation, FencingToken, Revision, Rows, SessionName, Status, mutant};

use crate::exposure::refusal;
use crate::{
    Acquired, CALL_MS_MAX, Call, Checked, Closed, Cursor, Error, KEEP_ALIVES, LeaseRelease, LeaseRenewal,
    LockPage, Opened, Operation, PageToken, Relay, Response, SessionHandle, State,
};

impl Relay {
    pub(crate) fn on_reply(
        &mut self,
        cell: CellId,
        uplink: usize,
        correlation: Correlation,
        reply: &Reply<'_>,
        now: Time,
    ) {
        let is_batch = uplink == KEEP_ALIVES;
        let is_queued = matches!(reply, Reply::Queued { .. });
        let uplink = &mut self.cells[usize::from(cell.0)].uplinks[uplink];
        let calls = uplink.on_reply(correlation, !is_queued);
        if !matches!(reply, Reply::Rejected(_)) {
            uplink.link.on_progress();
        }
        if is_batch {
            let rows = if let Reply::Renewed(rows) = reply { *rows } else { Rows::Slice(&[]) };
            return self.on_renewed(&calls, rows, now);
        }
        let Some((id, call)) = calls.first().and_then(|id| Some((*id, self.calls.get_mut(id)?))) else {
            return drop(uplink.link.finish(correlation));
        };
        match (reply, &call.operation) {
            (Reply::Queued { position }, _) => {
                call.state = State::Queued(correlation);
                call.position = Some(*position);
                self.schedule(id);
            }
            // A denial is left to the acquire, as in a cluster with one cell.
            (Reply::Lock(_) | Reply::Rejected(Rejection { status: Status::Denied, .. }), _)
                if call.must_locate(self.stats.cells) =>
            {
                call.is_located = true;
                self.enqueue(id);
            }
            // This request has no field that can be invalid, so the node has failed to decode its kind.
            (Reply::Rejected(Rejection { status: Status::Invalid, .. }), Operation::ExpireSession(_)) => {
                let detail = "the cell's leader does not know this request; upgrade the nodes";
                self.on_rejected(id, &Rejection::new(Status::Unsupported, detail), now);
            }
            (Reply::Rejected(rejection), _) => self.on_rejected(id, rejection, now),
            (Reply::Granted(grant), _) if call.needs_confirmation(grant) => {
                let deadline = now.plus_ms(self.config.call_timeout_ms);
                call.deadline = deadline.min(call.arrived_at.plus_ms(CALL_MS_MAX));
                call.attempts.mark_in_doubt();
                // Otherwise the lease is about to end, or was granted before this call began.
                if call.position.take().is_some() { self.enqueue(id) } else { self.delay(id, 0, now) }
            }
            (Reply::Lock(_), Operation::Watch { .. }) if self.exposure.affects_watch(call) => {
                self.on_rejected(id, &refusal(), now);
            }
            (Reply::Lock(view), Operation::Watch { path, is_prefix, cursor }) => {
                let latest = Cursor::new(self.discovery.cluster(), cell, view.revision);
                let since = cursor.filter(|it| it.precedes(latest)).map_or(Revision(0), |it| it.revision);
                let watches = &mut self.cells[usize::from(cell.0)].watches;
                watches.add_relayed(
                    WatchId(id.0),
                    path,
                    *is_prefix,
                    Box::new(call.caller.clone()),
                    since,
                    view.revision,
                );
                call.state = State::Watching;
            }
            _ => match call.complete(reply, self.stats.cells, now) {
                Some(result) => self.finish(id, result),
                None => self.enqueue(id),
            },
        }
    }

    pub(crate) fn on_rejected(&mut self, id: CallId, rejection: &Rejection<'_>, now: Time) {
        if let Some(route) = rejection.route() {
            return self.on_moved(id, route, now);
        }
        let Some(call) = self.calls.get_mut(&id) else { return };
        // A repeat may have superseded this poll. Resending could take the reply away from it.
        if let (Status::OutcomeUnknown, Some(position)) = (rejection.status, call.position) {
            return self.finish(id, Ok(Response::Acquired(Acquired::Queued { position })));
        }
        match call.attempts.on_rejected(rejection, now) {
            Decision::BackOff => self.delay(id, rejection.retry_after_ms, now),
            Decision::Reattach => self.enqueue(id),
            Decision::NotExecuted => self.finish(id, Err(Error::rejected(rejection))),
            Decision::OutcomeUnknown | Decision::TimeOut => {
                self.finish(id, Err(Error { status: Status::OutcomeUnknown, ..Error::rejected(rejection) }));
            }
        }
    }

    pub(crate) fn delay(&mut self, id: CallId, retry_after_ms: u32, now: Time) {
        let Some(call) = self.calls.get_mut(&id) else { return };
        call.state = State::Delayed(now.plus_ms(call.attempts.next_delay_ms(retry_after_ms, now)));
        self.schedule(id);
    }
}

impl Call {
    /// Whether the grant's validity is missing or counts from before the wait. A repeat states it afresh.
    fn needs_confirmation(&self, grant: &Grant) -> bool {
        mutant!(ProxySkipsConfirmation, { return false });
        match &self.operation {
            Operation::AcquireLease { .. } => grant.hold_left_ms == 0,
            Operation::Acquire { lock, .. } => lock.options.max_hold_ms > 0 && self.position.is_some(),
            _ => false,
        }
    }

    /// Returns the result, or `None` if the call continues with another page.
    fn complete(&mut self, reply: &Reply<'_>, cells: u16, now: Time) -> Option<Result<Response, Error>> {
        let cell = self.cell;
        let response = match (&mut self.operation, *reply) {
            (Operation::OpenSession { namespace, nonce, .. }, Reply::Opened { session: id, ttl_ms, .. }) => {
                let proof = SessionProof { session: id, nonce: *nonce };
                let session = SessionHandle { proof, cell, namespace: namespace.as_str().into() };
                let validity = self.validity(ttl_ms, now);
                Response::Opened(Opened { session, name: SessionName { cell, id }, ttl_ms, validity })
            }
            (_, Reply::Closed { released_total, released }) => Response::Closed(Closed {
                released_total,
                released: released.iter().map(str::to_owned).collect(),
            }),
            (Operation::RenewLease { .. }, Reply::Granted(grant)) => {
                let validity = self.validity(grant.hold_left_ms, now);
                Response::LeaseRenewal(LeaseRenewal::Renewed { grant, validity })
            }
            (Operation::RenewLease { .. }, Reply::Lost { token, reason }) => {
                Response::LeaseRenewal(LeaseRenewal::Lost { token, reason })
            }
            (Operation::RenewLease { .. }, Reply::StaleToken) => {
                Response::LeaseRenewal(LeaseRenewal::Unknown)
            }
            (Operation::ReleaseLease { .. }, reply) => Response::LeaseRelease(match reply {
                Reply::Done => LeaseRelease::Released,
                Reply::Lost { reason: EndReason::Released, .. } if self.attempts.is_in_doubt() => {
                    LeaseRelease::Released
                }
                Reply::Lost { token, reason } => LeaseRelease::Lost { token, reason },
                _ => LeaseRelease::Unknown,
            }),
            (Operation::Acquire { lock, .. }, Reply::Granted(grant)) if lock.options.max_hold_ms == 0 => {
                Response::Acquired(Acquired::Granted { grant, validity: None })
            }
            (_, Reply::Granted(grant)) => {
                let validity = Some(self.validity(grant.hold_left_ms, now));
                Response::Acquired(Acquired::Granted { grant, validity })
            }
            // An earlier attempt of this call ended the key.
            (_, Reply::Lost { token: FencingToken(0), reason: EndReason::Expired })
                if self.attempts.is_in_doubt() =>
            {
                Response::Acquired(Acquired::TimedOut { grace_left_ms: 0 })
            }
            (_, Reply::Lost { token, reason }) => Response::Acquired(Acquired::Lost { token, reason }),
            (_, Reply::TimedOut { grace_left_ms }) => {
                Response::Acquired(Acquired::TimedOut { grace_left_ms })
            }
            (_, Reply::Cancelled) => Response::Acquired(Acquired::Cancelled),
            (_, Reply::Done) => Response::Updated(true),
            // Callers report `false` as a lost lock, so it must not result from an earlier attempt of this
            // call.
            (Operation::Release { .. }, Reply::StaleToken) => Response::Updated(self.attempts.is_in_doubt()),
            (_, Reply::StaleToken) => Response::Updated(false),
            (
                Operation::CheckToken { holder, .. },
                Reply::Checked { is_current, latest_token, fence_floor },
            ) => {
                // A session of another cell can only have held the lock before a move.
                let is_current = is_current && holder.is_none_or(|holder| holder.cell == cell);
                Response::Checked(Checked { is_current, latest_token, fence_floor })
            }
            (_, Reply::Lock(view)) => Response::Lock(LockInfo::from_wire(cell, view)),
            (_, Reply::Session(view)) if view.claims.len() < view.claims_total as usize => {
                let mut session = SessionInfo::from(view);
                session.claims = Vec::new();
                self.claims = Some(Box::new((session, Vec::new())));
                return None;
            }
            (_, Reply::Session(view)) => Response::Session(view.into()),
            (operation, Reply::Page(page)) => {
                match (operation, PageInfo::from_wire(cell, page), self.claims.take()) {
                    (
                        Operation::ListLocks { path, page },
                        PageInfo { rows: PageRows::Locks(locks), next, .. },
                        _,
                    ) => {
                        let is_last = next.is_empty() && (!path.is_empty() || cell.0 + 1 == cells);
                        *page = PageToken { cell: CellId(cell.0 + u16::from(next.is_empty())), after: next };
                        if locks.is_empty() && !is_last {
                            return None;
                        }
                        let next_page_token = if is_last { String::new() } else { page.to_string() };
                        Response::Page(LockPage { locks, next_page_token })
                    }
                    (_, PageInfo { rows: PageRows::Claims(claims), next, .. }, Some(mut read)) => {
                        read.0.claims.extend(claims);
                        if !next.is_empty() {
                            read.1 = next;
                            self.claims = Some(read);
                            return None;
                        }
                        read.0.claims_total = u32::try_from(read.0.claims.len()).unwrap_or(u32::MAX);
                        Response::Session(read.0)
                    }
                    _ => return Some(Err(unexpected_reply())),
                }
            }
            _ => return Some(Err(unexpected_reply())),
        };
        Some(Ok(response))
    }
}

fn unexpected_reply() -> Error {
    Error::new(Status::OutcomeUnknown, "the cluster sent an unexpected reply")
}
