//! The machine that runs the generator: its limits, its description, and the usage of its processes.

pub(crate) mod cgroup;
pub(crate) mod environment;
pub(crate) mod gauge;
pub(crate) mod limits;
pub(crate) mod other_load;
