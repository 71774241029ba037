//! The data structures that store the table's records. They know nothing about locks or sessions.

pub(super) mod list;
pub(super) mod name_map;
pub(super) mod slab;
pub(super) mod slot_hints;
