//! Backups (`docs/design/snapshots.md`).

pub mod schedule;
