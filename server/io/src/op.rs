//! The table of in-flight operations.
//!
//! An operation owns every buffer, path and address that it passes to the kernel. It stays in the
//! table from before submission until its final completion is reaped. The kernel only gets pointers to
//! separate heap allocations, so the table itself may move.

use std::ffi::CString;

use socket2::SockAddr;

use crate::Token;
use crate::aligned::{AlignedBuf, Pinned};
use crate::descriptor::Key;

/// Identifies an in-flight operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct OpId {
    index: u32,
    generation: u32,
}

/// Limits generations to 30 bits, so that the top two bits of `user_data` are zero.
const GENERATION_MASK: u32 = (1 << 30) - 1;

impl OpId {
    pub(crate) fn user_data(self) -> u64 {
        u64::from(self.generation) << 32 | u64::from(self.index)
    }

    #[allow(clippy::cast_possible_truncation, reason = "splits a u64 into its halves")]
    pub(crate) fn from_user_data(user_data: u64) -> Self {
        Self { index: user_data as u32, generation: (user_data >> 32) as u32 }
    }
}

/// An in-flight operation and the memory it owns.
#[expect(dead_code, reason = "some fields only keep memory alive for the kernel")]
pub(crate) enum Op {
    Accept { token: Token, listener: Key },
    Receive { token: Token, socket: Key, group: u16 },
    Send { token: Token, socket: Key, buffer: Vec<u8>, sent: usize },
    Connect { token: Token, socket: Key, address: Pinned<SockAddr> },
    Close { descriptor: Key },
    Write { token: Token, file: Key, buffer: AlignedBuf },
    Read { token: Token, file: Key, buffer: AlignedBuf },
    Sync { token: Token, file: Key },
    Open { token: Token, path: Pinned<CString> },
    Rename { token: Token, from: Pinned<CString>, to: Pinned<CString> },
    Unlink { token: Token, path: Pinned<CString> },
    Wake { counter: Pinned<u64> },
}

impl Op {
    /// The descriptor that must stay open until the operation completes.
    pub(crate) fn descriptor(&self) -> Option<Key> {
        match self {
            Self::Accept { listener: key, .. }
            | Self::Receive { socket: key, .. }
            | Self::Send { socket: key, .. }
            | Self::Connect { socket: key, .. }
            | Self::Write { file: key, .. }
            | Self::Read { file: key, .. }
            | Self::Sync { file: key, .. } => Some(*key),
            // A close has already taken the descriptor from its slot and is counted separately.
            Self::Close { .. }
            | Self::Open { .. }
            | Self::Rename { .. }
            | Self::Unlink { .. }
            | Self::Wake { .. } => None,
        }
    }
}

struct Slot {
    generation: u32,
    op: Option<Op>,
}

#[derive(Default)]
pub(crate) struct Ops {
    slots: Vec<Slot>,
    free: Vec<u32>,
}

impl Ops {
    pub(crate) fn insert(&mut self, op: Op) -> OpId {
        let index = self.free.pop().unwrap_or_else(|| {
            let index = u32::try_from(self.slots.len()).expect("fewer operations in flight than 2^32");
            self.slots.push(Slot { generation: 0, op: None });
            index
        });
        let slot = &mut self.slots[index as usize];
        slot.op = Some(op);
        OpId { index, generation: slot.generation }
    }

    /// The operation, if it is in flight.
    pub(crate) fn get_mut(&mut self, id: OpId) -> Option<&mut Op> {
        let slot = self.slots.get_mut(id.index as usize)?;
        if slot.generation == id.generation { slot.op.as_mut() } else { None }
    }

    /// Removes an operation after its final completion.
    pub(crate) fn remove(&mut self, id: OpId) -> Op {
        let slot = &mut self.slots[id.index as usize];
        assert_eq!(slot.generation, id.generation, "completion for an operation that is not in flight");
        let op = slot.op.take().expect("completion for an operation that is not in flight");
        slot.generation = (slot.generation + 1) & GENERATION_MASK;
        self.free.push(id.index);
        op
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.slots.len() - self.free.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn insert(ops: &mut Ops) -> OpId {
        ops.insert(Op::Wake { counter: Pinned::new(0) })
    }

    #[test]
    fn reused_slot_gets_a_new_id() {
        let mut ops = Ops::default();
        let first = insert(&mut ops);
        assert_eq!(ops.in_flight(), 1);
        ops.remove(first);
        assert_eq!(ops.in_flight(), 0);
        let second = insert(&mut ops);
        assert_ne!(first, second);
        assert!(ops.get_mut(first).is_none());
        assert!(ops.get_mut(second).is_some());
        assert_eq!(OpId::from_user_data(second.user_data()), second);
    }
}
