//! Tests the table against `docs/reference/semantics.md`, using scripts with expected output and property
//! tests over random entries and concurrent snapshots.

mod invariants;
mod properties;
mod recovery;
mod script;
mod scripts;
mod snapshots;
