//! A deterministic simulator that runs the production core, WAL, wire and client code.
//!
//! The same seed always produces the same trace, byte for byte. Only the disk, network and clock are
//! simulated. The lock table is also compared with a reference model.

pub mod fuzz;
pub mod knob;
pub mod mark;
pub mod mutants;
pub mod oracle;
pub mod random;
pub mod reference;
pub mod search;
pub mod shrink;
pub mod world;
