//! The route rows and the token offset, with their encoding.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lockstep_wire::cursor::{Reader, Writer};
use lockstep_wire::limit::NAME_BYTES_MAX;
use lockstep_wire::route::{Route, RouteState};
use lockstep_wire::{DecodeError, DecodeResult, Field, LogIndex, Revision, validate_namespace};

use crate::table::digest::{self, Fact};

/// What a cell knows about a namespace that it has tried to move, received, or found in a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RouteRow {
    /// The newest route that this cell took part in.
    pub route: Route,
    /// This cell's role.
    pub state: RouteState,
    /// The revision at which the namespace last arrived, or 0 if it has been here since the epoch began.
    pub adopted: Revision,
    /// The locks after this name have yet to be visited for the latest change of `state`.
    pub sweep: Option<Arc<str>>,
}

impl RouteRow {
    fn put(&self, namespace: &str, out: &mut Vec<u8>) {
        out.put_bytes(namespace.as_bytes());
        self.route.put(out);
        self.state.put(out);
        out.put_u64(self.adopted.0);
        out.put_bytes(self.sweep.as_deref().unwrap_or_default().as_bytes());
    }

    pub(in crate::table) fn fact(&self, namespace: &str) -> u64 {
        let mut bytes = Vec::new();
        self.put(namespace, &mut bytes);
        digest::fact(Fact::Route, &[digest::bytes(&bytes)])
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Routes {
    /// Added to the log index in tokens, revisions and session ids.
    pub(crate) offset: u64,
    pub(crate) rows: BTreeMap<Arc<str>, RouteRow>,
    /// The rows with a move in progress.
    pub(crate) moving: BTreeSet<Arc<str>>,
    /// The rows with a sweep in progress.
    pub(crate) sweeping: BTreeSet<Arc<str>>,
}

impl Routes {
    /// The sum of all facts.
    pub(crate) fn facts(&self) -> u64 {
        self.rows
            .iter()
            .fold(self.offset_fact(), |sum, (namespace, row)| sum.wrapping_add(row.fact(namespace)))
    }

    pub(in crate::table) fn offset_fact(&self) -> u64 {
        if self.offset == 0 { 0 } else { digest::fact(Fact::Route, &[0, self.offset]) }
    }

    pub(in crate::table) fn insert(&mut self, namespace: &str, row: RouteRow) -> Option<RouteRow> {
        let namespace: Arc<str> = namespace.into();
        for (set, is_member) in
            [(&mut self.moving, row.state.is_moving()), (&mut self.sweeping, row.sweep.is_some())]
        {
            if is_member {
                set.insert(Arc::clone(&namespace));
            } else {
                set.remove(&namespace);
            }
        }
        self.rows.insert(namespace, row)
    }

    /// Appends the body of the snapshot item.
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        if self.offset > 0 || !self.rows.is_empty() {
            out.put_u64(self.offset);
            self.rows.iter().for_each(|(namespace, row)| row.put(namespace, out));
        }
    }

    /// Decodes the item of a snapshot that was taken at `applied`.
    pub(crate) fn read(item: &[u8], applied: LogIndex) -> DecodeResult<Routes> {
        let mut routes = Routes::default();
        let reader = &mut Reader::new(item);
        if !reader.is_empty() {
            routes.offset = reader.u64("offset")?;
        }
        if routes.offset.saturating_add(applied.0) >= 1 << 48 {
            return Err(DecodeError::TooLarge("offset"));
        }
        while !reader.is_empty() {
            let namespace = reader.text(NAME_BYTES_MAX, "namespace")?;
            let is_ordered = routes.rows.last_key_value().is_none_or(|(last, _)| **last < *namespace);
            if !is_ordered || validate_namespace(namespace).is_err() {
                return Err(DecodeError::Invalid("namespace"));
            }
            let row = RouteRow {
                route: Route::read(reader, "route")?,
                state: RouteState::read(reader, "state")?,
                adopted: Revision(reader.u64("adopted")?),
                sweep: Some(reader.text(NAME_BYTES_MAX, "sweep")?).filter(|it| !it.is_empty()).map(Arc::from),
            };
            routes.insert(namespace, row);
        }
        Ok(routes)
    }
}
