//! Reports the nodes of other clusters that were skipped.
//!
//! Every link of every client redials such a node, so a process reports each one only once.

use std::collections::BTreeSet;
use std::sync::{Mutex, OnceLock};

use lockstep_client_core::link::{AddressBook, ForeignNode};

use crate::runtime::log::{self, log};

/// Beyond this many nodes, the reports start over.
const REPORTED_MAX: usize = 1_024;

static REPORTED: Mutex<BTreeSet<ForeignNode>> = Mutex::new(BTreeSet::new());
static OUTPUT: OnceLock<fn(&str)> = OnceLock::new();

/// Passes the reports to `print`, on the log's thread. For a program that has no `tracing` subscriber.
pub fn set_output(print: fn(&str)) {
    OUTPUT.get_or_init(|| print);
}

/// Reports the nodes that the links of `book` have skipped. Never blocks.
pub fn report(book: &AddressBook) {
    while let Some(node) = book.poll_foreign_node() {
        if is_reported(&node) {
            continue;
        }
        let ForeignNode { address, found, expected } = node;
        let text = format!(
            "skipping {address}, which belongs to cluster {found}, not {expected}; check the endpoints and \
             the expected cluster id"
        );
        match OUTPUT.get() {
            Some(print) => log::defer(move || print(&text)),
            None => log!(WARN; "{text}"),
        }
    }
}

/// Returns whether `node` was reported before, and records it.
fn is_reported(node: &ForeignNode) -> bool {
    // A fork can leave the mutex locked forever. A repeated report is harmless.
    let Ok(mut reported) = REPORTED.try_lock() else { return false };
    if reported.len() >= REPORTED_MAX {
        reported.clear();
    }
    !reported.insert(node.clone())
}
