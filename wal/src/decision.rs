//! Recovery's decision table, which distinguishes a torn write from corruption.
//!
//! Recovery only repairs damage that a power loss during the last write can explain. It fails on anything
//! else. The table relies on the write order:
//!
//! - Only one write is in flight, so an invalid batch can be torn only if no valid batch follows it in any
//!   segment.
//! - A power loss leaves each sector of that write with its old or its new contents. Any other sector is
//!   damage, and its batch may have been acknowledged.
//! - A seal is written only after the next segment's header and directory entry are durable.
//! - A segment's first batch is written only after the previous seal is durable.

use lockstep_wire::mutant;

/// Where the scan of a segment's batches stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// At a seal.
    Sealed,
    /// At sectors that are zeroed, stale or torn, or at the end of the segment.
    Open,
    /// At an invalid batch that a power loss does not explain.
    Damaged,
    /// At a batch with a valid checksum that does not continue the chain.
    Foreign,
    /// Before the first batch, although earlier segments were removed. That is an error, because a segment is
    /// removed only after a batch in a later one is durable.
    NoFirstBatch,
}

/// State of the next segment's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NextHeader {
    /// The file does not exist.
    Absent,
    /// The file exists but has no valid header for its sequence number.
    Invalid,
    Valid,
}

/// Observations at the end of a segment's valid batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Evidence {
    pub(crate) end: End,
    /// Another batch was found later in the same segment.
    pub(crate) has_later_batch: bool,
    pub(crate) next_header: NextHeader,
    /// A later segment contains a valid batch.
    pub(crate) later_segments_written: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    /// Continue with the next segment.
    Advance,
    /// The log ends here. Discard any torn write and treat later segments as spares.
    Tail,
    /// Valid batches follow the damage, so truncating would lose data.
    Corrupt,
    /// Nothing follows the damage, but truncating could lose an acknowledged write.
    LastBatchDamaged,
    /// The log did not write this batch at this position.
    ForeignBatch,
    /// The seal names a segment with an invalid header.
    BadHeader,
    /// The seal names a segment that does not exist.
    MissingSegment,
}

pub(crate) fn decide(evidence: Evidence) -> Decision {
    mutant!(TruncateAtCorruption, {
        if matches!(evidence.end, End::Open | End::Damaged) {
            return Decision::Tail;
        }
    });
    mutant!(DamageTakenForTear, {
        if evidence.end == End::Damaged {
            return decide(Evidence { end: End::Open, ..evidence });
        }
    });
    match evidence {
        Evidence { end: End::Foreign, .. } => Decision::ForeignBatch,
        Evidence { end: End::NoFirstBatch, .. } => Decision::Corrupt,
        // A valid batch after a seal or an invalid batch contradicts the write order.
        Evidence { has_later_batch: true, .. } => Decision::Corrupt,
        Evidence { end: End::Sealed, next_header: NextHeader::Valid, .. } => Decision::Advance,
        Evidence { end: End::Sealed, next_header: NextHeader::Invalid, .. } => Decision::BadHeader,
        Evidence { end: End::Sealed, next_header: NextHeader::Absent, .. } => Decision::MissingSegment,
        Evidence { end: End::Open | End::Damaged, later_segments_written: true, .. } => Decision::Corrupt,
        Evidence { end: End::Open, later_segments_written: false, .. } => Decision::Tail,
        Evidence { end: End::Damaged, later_segments_written: false, .. } => Decision::LastBatchDamaged,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Columns: `end`, `has_later_batch`, `next_header`, `later_segments_written`, expected decision.
    #[test]
    fn decision_table_covers_every_case() {
        use Decision::*;
        use End::*;
        use NextHeader::*;
        #[rustfmt::skip]
        let table = [
            (Sealed,  false, Absent,  false, MissingSegment),
            (Sealed,  false, Absent,  true,  MissingSegment),
            (Sealed,  false, Invalid, false, BadHeader),
            (Sealed,  false, Invalid, true,  BadHeader),
            (Sealed,  false, Valid,   false, Advance),
            (Sealed,  false, Valid,   true,  Advance),
            (Sealed,  true,  Absent,  false, Corrupt),
            (Sealed,  true,  Absent,  true,  Corrupt),
            (Sealed,  true,  Invalid, false, Corrupt),
            (Sealed,  true,  Invalid, true,  Corrupt),
            (Sealed,  true,  Valid,   false, Corrupt),
            (Sealed,  true,  Valid,   true,  Corrupt),
            (Open,    false, Absent,  false, Tail),
            (Open,    false, Absent,  true,  Corrupt),
            (Open,    false, Invalid, false, Tail),
            (Open,    false, Invalid, true,  Corrupt),
            (Open,    false, Valid,   false, Tail),
            (Open,    false, Valid,   true,  Corrupt),
            (Open,    true,  Absent,  false, Corrupt),
            (Open,    true,  Absent,  true,  Corrupt),
            (Open,    true,  Invalid, false, Corrupt),
            (Open,    true,  Invalid, true,  Corrupt),
            (Open,    true,  Valid,   false, Corrupt),
            (Open,    true,  Valid,   true,  Corrupt),
            (Damaged, false, Absent,  false, LastBatchDamaged),
            (Damaged, false, Absent,  true,  Corrupt),
            (Damaged, false, Invalid, false, LastBatchDamaged),
            (Damaged, false, Invalid, true,  Corrupt),
            (Damaged, false, Valid,   false, LastBatchDamaged),
            (Damaged, false, Valid,   true,  Corrupt),
            (Damaged, true,  Absent,  false, Corrupt),
            (Damaged, true,  Absent,  true,  Corrupt),
            (Damaged, true,  Invalid, false, Corrupt),
            (Damaged, true,  Invalid, true,  Corrupt),
            (Damaged, true,  Valid,   false, Corrupt),
            (Damaged, true,  Valid,   true,  Corrupt),
            (Foreign, false, Absent,  false, ForeignBatch),
            (Foreign, false, Absent,  true,  ForeignBatch),
            (Foreign, false, Invalid, false, ForeignBatch),
            (Foreign, false, Invalid, true,  ForeignBatch),
            (Foreign, false, Valid,   false, ForeignBatch),
            (Foreign, false, Valid,   true,  ForeignBatch),
            (Foreign, true,  Absent,  false, ForeignBatch),
            (Foreign, true,  Absent,  true,  ForeignBatch),
            (Foreign, true,  Invalid, false, ForeignBatch),
            (Foreign, true,  Invalid, true,  ForeignBatch),
            (Foreign, true,  Valid,   false, ForeignBatch),
            (Foreign, true,  Valid,   true,  ForeignBatch),
            (NoFirstBatch,   false, Absent,  false, Corrupt),
            (NoFirstBatch,   false, Absent,  true,  Corrupt),
            (NoFirstBatch,   false, Invalid, false, Corrupt),
            (NoFirstBatch,   false, Invalid, true,  Corrupt),
            (NoFirstBatch,   false, Valid,   false, Corrupt),
            (NoFirstBatch,   false, Valid,   true,  Corrupt),
            (NoFirstBatch,   true,  Absent,  false, Corrupt),
            (NoFirstBatch,   true,  Absent,  true,  Corrupt),
            (NoFirstBatch,   true,  Invalid, false, Corrupt),
            (NoFirstBatch,   true,  Invalid, true,  Corrupt),
            (NoFirstBatch,   true,  Valid,   false, Corrupt),
            (NoFirstBatch,   true,  Valid,   true,  Corrupt),
        ];
        let mut rows = table.iter();
        for end in [Sealed, Open, Damaged, Foreign, NoFirstBatch] {
            for has_later_batch in [false, true] {
                for next_header in [Absent, Invalid, Valid] {
                    for later_segments_written in [false, true] {
                        let &row = rows.next().expect("the table has a row for every case");
                        assert_eq!(
                            (row.0, row.1, row.2, row.3),
                            (end, has_later_batch, next_header, later_segments_written)
                        );
                        let evidence = Evidence { end, has_later_batch, next_header, later_segments_written };
                        assert_eq!(decide(evidence), row.4, "{evidence:?}");
                    }
                }
            }
        }
        assert!(rows.next().is_none(), "the table has rows that no case reaches");
    }
}
