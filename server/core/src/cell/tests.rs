//! Cell tests without I/O, on a manual clock.
//!
//! After regenerating expectations with `UPDATE_EXPECT=1`, review every changed line.

mod admission;
mod apply_budget;
mod backpressure;
mod backup;
mod bounds;
mod expiry;
mod failover;
mod handshake;
mod harness;
mod health;
mod leases;
mod levels;
mod lists;
mod locks;
mod members;
mod policy;
mod requests;
mod restore;
mod revoke;
mod sessions;
mod shares;
mod silence;
mod snapshot;
mod space;
mod succession;
mod text;
mod transfer;
mod watches;
