//! The driver's side of the watches: forwards commands to the core, and batches to their consumers.

use std::collections::BTreeMap;

use lockstep_client_core::{Batch, ClientCore, Time, WatchEvent, WatchId};
use tokio::sync::{mpsc, watch};

use crate::error::Error;
use crate::runtime::log::log;

pub(crate) enum WatchCommand {
    Start(Publisher),
    Consumed { bytes: usize },
    Stop,
}

/// The sending side of a [`Watch`](crate::Watch).
pub(crate) struct Publisher {
    pub(crate) path: String,
    pub(crate) is_prefix: bool,
    /// The core bounds this queue by pausing the watch.
    pub(crate) batches: mpsc::UnboundedSender<Result<Batch, Error>>,
    pub(crate) last_contact: watch::Sender<Time>,
}

impl Publisher {
    pub(crate) fn fail(self, error: impl FnOnce(String) -> Error) {
        let _ = self.batches.send(Err(error(format!("watching {}", self.path))));
    }
}

#[derive(Default)]
pub(crate) struct Publishers {
    by_id: BTreeMap<WatchId, Publisher>,
    is_closed: bool,
}

impl Publishers {
    pub(crate) fn on_command(
        &mut self,
        id: WatchId,
        command: WatchCommand,
        core: &mut ClientCore,
        now: Time,
    ) {
        match command {
            WatchCommand::Start(publisher) if self.is_closed => {
                publisher.fail(|operation| Error::Closed { operation });
            }
            WatchCommand::Start(publisher) => {
                core.watch(id, &publisher.path, publisher.is_prefix, now);
                self.by_id.insert(id, publisher);
            }
            WatchCommand::Consumed { bytes } => core.on_consumed(id, bytes, now),
            WatchCommand::Stop => {
                self.by_id.remove(&id);
                core.unwatch(id, now);
            }
        }
    }

    /// Ends all watches and rejects new ones.
    pub(crate) fn close(&mut self, core: &mut ClientCore, now: Time) {
        self.is_closed = true;
        for (id, publisher) in std::mem::take(&mut self.by_id) {
            core.unwatch(id, now);
            publisher.fail(|operation| Error::Closed { operation });
        }
    }

    pub(crate) fn deliver(&mut self, event: WatchEvent, now: Time) {
        match event {
            WatchEvent::Batch(id, _) | WatchEvent::Progress(id) => {
                let Some(publisher) = self.by_id.get(&id) else { return };
                publisher.last_contact.send_replace(now);
                if let WatchEvent::Batch(_, batch) = event {
                    let _ = publisher.batches.send(Ok(batch));
                }
            }
            WatchEvent::Failed(id, failure) => {
                if let Some(publisher) = self.by_id.remove(&id) {
                    publisher.fail(|operation| Error::from_failure(&operation, failure));
                }
            }
            WatchEvent::Stalled(reason) => {
                log!(WARN, reason = reason; "watches are not being served; retrying")
            }
        }
    }
}
