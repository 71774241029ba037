//! The real cell in memory, for the tests of this crate and for `lockstep_client::testing`.

pub mod faulty;
pub mod replica;
