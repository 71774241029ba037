//! The memory that a node needs in the worst case (`docs/ops/capacity.md`). The Helm chart has the same
//! formula.

/// An allowance for the kernel, its socket buffers and system services.
pub const SYSTEM_MIB: u32 = 2_048;

/// The size that a cell's state can reach, in percent of its quota (`docs/design/shard.md`).
pub const PEAK_PERCENT: u32 = 250;

/// Returns the memory of a node for everything but its cells' state.
pub fn reserve_mib(shards: u32) -> u32 {
    // TLS doubles the client buffers.
    let buffers_mib = 2 * (64 * shards).max(256);
    let caches_mib = 32 * shards;
    let watches_mib = 256;
    let program_mib = 96;
    buffers_mib + caches_mib + watches_mib + program_mib
}
