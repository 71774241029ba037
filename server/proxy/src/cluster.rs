//! Refuses the calls that are meant for another cluster.

use axum::http::HeaderMap;
use lockstep_client::Status;
use lockstep_wire::ClusterId;

use crate::problem::Problem;
use crate::upstream::Upstream;

/// The optional header, or gRPC metadata, with the id of the cluster that the caller expects.
const HEADER: &str = "lockstep-cluster-id";

pub(crate) fn check(headers: &HeaderMap, upstream: &Upstream) -> Result<(), Problem> {
    for value in headers.get_all(HEADER) {
        let expected: ClusterId = String::from_utf8_lossy(value.as_bytes())
            .parse()
            .map_err(|detail| Problem::invalid(format!("invalid `{HEADER}` header: {detail}")))?;
        // A call that waited in the upstream would go to whichever cluster responds first.
        let served = upstream.stats().cluster.ok_or_else(|| {
            let detail = "the proxy has not reached a cluster yet, so it cannot check the cluster id; see \
                          the proxy's log";
            Problem::new(Status::NoQuorum, detail)
        })?;
        if served != expected {
            return Err(Problem::wrong_cluster(served, expected));
        }
    }
    Ok(())
}
