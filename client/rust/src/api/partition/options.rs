//! A worker's settings.

use crate::api::client::Client;

/// A builder for joining a pool of workers. See [`Client::partitions`].
#[derive(Clone, Debug)]
#[must_use = "`Partitions` does nothing until you call `run` or `join`"]
pub struct Partitions {
    pub(crate) client: Client,
    pub(super) name: String,
    pub(super) count: u32,
    pub(super) address: Vec<u8>,
    pub(super) id: Option<String>,
}

impl Partitions {
    /// Sets the value that [observers](Client::observe_partitions) see on this worker's partitions. At most
    /// 1 KiB.
    pub fn address(mut self, address: impl Into<Vec<u8>>) -> Partitions {
        self.address = address.into();
        self
    }

    /// Sets an id that is unique in the pool and that this worker keeps across restarts, such as its pod's
    /// name. It has at most 255 printable ASCII characters, without spaces. An empty id is no id.
    ///
    /// A worker owns nothing while an earlier one has its id. Without an id, each crash of a worker leaves
    /// another share of the partitions idle for a TTL.
    pub fn id(mut self, id: impl Into<String>) -> Partitions {
        self.id = Some(id.into()).filter(|id| !id.is_empty());
        self
    }
}
