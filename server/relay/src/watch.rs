//! Delivers the batches of watches, and ends those that are out of date or use too much memory.

use std::collections::BTreeMap;

use lockstep_client_core::{CallId, Failure, Time, WatchEvent, WatchId};
use lockstep_wire::{CellId, Status};

use crate::{Cursor, Error, Relay, Response, WatchUpdate};

/// A watch ends after this long without progress. That allows for replacing one silent member.
const WATCH_SILENCE_MS_MAX: u64 = 15_000;

impl Relay {
    pub(crate) fn flush_watches(&mut self, cell: CellId, now: Time) {
        let links = self.links(cell);
        links.watches.on_tick(now);
        links.watches.flush(now);
        while let Some(event) = self.links(cell).watches.poll_event() {
            match event {
                WatchEvent::Batch(WatchId(id), batch) => {
                    let id = CallId(id);
                    let cursor = Cursor::new(self.discovery.cluster(), cell, batch.revision);
                    if !self.calls.contains_key(&id) {
                        continue;
                    }
                    self.on_watch_progress(id, now);
                    self.results.push_back((id, Ok(Response::Watched(WatchUpdate { cursor, batch }))));
                }
                WatchEvent::Failed(WatchId(id), Failure::Moved(route)) => {
                    self.on_moved(CallId(id), route, now)
                }
                WatchEvent::Failed(WatchId(id), failure) => {
                    let error = match failure {
                        Failure::Rejected { status: status @ Status::QuotaExceeded, detail } => {
                            Error { status, ..Error::overloaded(&detail) }
                        }
                        Failure::Rejected { status, detail } => Error::new(status, detail),
                        Failure::Backlog => Error::overloaded("the proxy's memory for watches is full"),
                        _ => Error::new(Status::NoQuorum, "the proxy cannot reach the cluster"),
                    };
                    self.finish(CallId(id), Err(error));
                }
                WatchEvent::Progress(WatchId(id)) => self.on_watch_progress(CallId(id), now),
                WatchEvent::Stalled(_) => {}
            }
        }
    }

    /// Members report progress only while they are up to date, so a caller can rely on a quiet watch.
    pub(crate) fn on_watch_progress(&mut self, id: CallId, now: Time) {
        let Some(call) = self.calls.get_mut(&id) else { return };
        call.deadline = now.plus_ms(WATCH_SILENCE_MS_MAX);
        self.schedule(id);
    }

    /// Fails the largest watches of the flows that use the most memory, until the rest fit.
    pub(crate) fn limit_watch_memory(&mut self) {
        let limit = self.config.watches_bytes_max;
        if self.cells.iter().map(|links| links.watches.unchecked_bytes()).sum::<usize>() <= limit / 4 {
            return;
        }
        let mut flows = BTreeMap::<_, Vec<_>>::new();
        let mut total = 0;
        for (bytes, id) in self.cells.iter_mut().flat_map(|links| links.watches.measure()) {
            let Some(call) = self.calls.get(&CallId(id.0)) else { continue };
            total += bytes;
            flows.entry(call.caller.flow).or_default().push((bytes, id, call.cell));
        }
        // Each watch is ranked by what its flow uses once its larger watches are gone.
        let mut ranking = Vec::new();
        for mut watches in flows.into_values() {
            watches.sort_unstable();
            ranking.extend(watches.into_iter().scan(0, |used, watch| {
                *used += watch.0;
                Some((*used, watch))
            }));
        }
        ranking.sort_unstable();
        while total > limit
            && let Some((_, (bytes, id, cell))) = ranking.pop()
        {
            total -= bytes;
            self.links(cell).watches.fail(id, Failure::Backlog);
        }
    }
}
