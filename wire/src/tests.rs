//! Tests that cover all messages: golden encodings, round trips and rejection of malformed input.
//!
//! Every message kind needs a sample in `golden/`. Allocation tests are in `tests/allocation.rs`, because
//! they need their own global allocator.

mod document;
mod golden;
mod malformed;
mod message;
mod round_trip;
