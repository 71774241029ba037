//! Node groups under faults, following `docs/ops/groups.md`.

mod clients;
mod moves;
mod restore;
