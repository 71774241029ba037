//! The priority classes of requests.

/// Decides which requests an overloaded server rejects first (`docs/design/overload.md`). The variants are in
/// that order. A class is never encoded: it follows from the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Class {
    /// Opens a session.
    Open,
    /// Adds state, such as a hold, a wait or a value.
    Acquire,
    /// Reads or watches state.
    Read,
    /// Frees state, keeps a session alive, or administers the cluster.
    Release,
}
