//! Admission: whether a request is valid, and whether the cell has room for it.

pub(super) mod backlog;
pub(super) mod lease_requests;
pub(super) mod quota;
pub(super) mod request;
