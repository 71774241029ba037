//! Forces a node to recycle its WAL.

use std::io;
use std::path::Path;
use std::time::Duration;

use lockstep_wal::disk::FileName;
use lockstep_wire::CellId;

use super::cluster::Cluster;
use super::filler::Filler;
use super::nodes::connect;
use super::wait_until;

const CELL: CellId = CellId(0);
const RECYCLE_TIMEOUT: Duration = Duration::from_secs(90);

/// Returns the sequence numbers of the segments in a data directory, including the preallocated ones.
fn segments(data: &Path) -> impl Iterator<Item = u64> {
    let entries = std::fs::read_dir(data).expect("a data directory can be listed");
    let names = entries.map(|entry| entry.expect("an entry can be read").file_name());
    names.filter_map(|name| match FileName::parse(name.to_str()?)? {
        FileName::Segment { sequence, .. } => Some(sequence.0),
        _ => None,
    })
}

/// Writes until a node has recycled all of its current segments.
#[track_caller]
pub(crate) fn recycle_wal(cluster: &Cluster, at: usize) {
    let data = &cluster.nodes[at].data;
    let newest = segments(data).max().expect("a log has segments");
    let is_recycled = || segments(data).min().expect("a log has segments") > newest;
    wait_until("the WAL is recycled", RECYCLE_TIMEOUT, || {
        // An error means that the leader has changed, so retry.
        let _ = fill(cluster, is_recycled);
        is_recycled().then_some(())
    });
}

fn fill(cluster: &Cluster, is_done: impl Fn() -> bool) -> io::Result<()> {
    let mut filler = Filler::new(connect(cluster, CELL), CELL)?;
    while !is_done() {
        filler.fill()?;
    }
    filler.finish()
}
