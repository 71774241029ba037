//! Mutants of the host environment, which test the oracles (`docs/contributing/testing.md`).
//!
//! Each one breaks an assumption that production code makes about its host. Mutants of production code are in
//! `lockstep_wire::mutant`.

/// A deliberate bug in the simulated host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Defect {
    /// An iteration delivers input that arrived after it read the clock.
    ClockBeforeArrivals,
    /// A client's clock stops during suspend, like `CLOCK_MONOTONIC`.
    ClientClockStops,
    /// A move of cells adds its targets out of id order.
    MoveSkipsId,
}

impl Defect {
    /// All defects.
    pub const ALL: [Defect; 3] = [Defect::ClockBeforeArrivals, Defect::ClientClockStops, Defect::MoveSkipsId];

    /// The name used in reports and on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Defect::ClockBeforeArrivals => "driver-clock-before-arrivals",
            Defect::ClientClockStops => "driver-client-clock-stands",
            Defect::MoveSkipsId => "driver-move-skips-id",
        }
    }
}
