//! Provided-buffer rings for receives.
//!
//! Each buffer is owned either by the kernel (free or being filled) or by exactly one
//! [`Chunk`](crate::Chunk). Leaking a chunk only loses that buffer. Each receive consumes a whole buffer.
#![allow(unsafe_code)]

use std::cell::Cell;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU16, Ordering};

use rustix::param::page_size;

use crate::aligned::{ALIGNMENT, Region};

/// The kernel's `io_uring_buf`. The last field of slot 0 holds the ring's tail.
#[repr(C)]
struct Slot {
    address: u64,
    len: u32,
    buffer_id: u16,
    tail: u16,
}

/// A group of equally sized buffers and the ring that provides them to the kernel.
pub(crate) struct BufferGroup {
    slots: Region,
    buffers: Region,
    /// A power of two.
    count: u16,
    size: u32,
    tail: Cell<u16>,
}

impl BufferGroup {
    /// Allocates `count` buffers of `size` bytes, without providing them to the kernel.
    pub(crate) fn new(count: u16, size: u32) -> Self {
        assert!(count.is_power_of_two(), "buffer count must be a power of two, got {count}");
        assert!(size > 0, "buffer size must be non-zero");
        Self {
            // The kernel requires a page boundary. A page has 16 or 64 KiB on some Arm machines.
            slots: Region::zeroed(usize::from(count) * size_of::<Slot>(), page_size()),
            buffers: Region::zeroed(usize::from(count) * size as usize, ALIGNMENT),
            count,
            size,
            tail: Cell::new(0),
        }
    }

    /// Address of the buffer ring, for registration.
    pub(crate) fn slots_address(&self) -> u64 {
        self.slots.base().as_ptr() as u64
    }

    pub(crate) fn size(&self) -> u32 {
        self.size
    }

    /// Provides all buffers to the kernel. Call once, after registration.
    pub(crate) fn provide_all(&self) {
        for buffer_id in 0..self.count {
            self.provide(buffer_id);
        }
    }

    /// Provides a buffer to the kernel. The caller must hold no references into it.
    pub(crate) fn provide(&self, buffer_id: u16) {
        let tail = self.tail.get();
        let slots = self.slots.base().cast::<Slot>().as_ptr();
        // SAFETY: the index is masked to `count - 1` and the region holds `count` slots. The kernel reads
        // only slots before the published tail; this one is beyond it, because at most `count` buffers exist
        // and each is in the ring at most once. Fields are written through pointers, so no reference to
        // shared memory is formed, and the `tail` field of slot 0 is left alone.
        unsafe {
            let slot = slots.add(usize::from(tail & (self.count - 1)));
            (&raw mut (*slot).address).write(self.buffer(buffer_id).as_ptr() as u64);
            (&raw mut (*slot).len).write(self.size);
            (&raw mut (*slot).buffer_id).write(buffer_id);
        }
        let tail = tail.wrapping_add(1);
        self.tail.set(tail);
        // SAFETY: the tail field lies inside the first slot, is aligned to two bytes, lives as long as the
        // region, and is written by this store alone; the kernel only loads it.
        let published = unsafe { AtomicU16::from_ptr(&raw mut (*slots).tail) };
        published.store(tail, Ordering::Release);
    }

    pub(crate) fn buffer(&self, buffer_id: u16) -> NonNull<u8> {
        assert!(buffer_id < self.count, "buffer id out of range");
        // SAFETY: the offset is below `count * size`, the length of the allocation.
        unsafe { self.buffers.base().add(usize::from(buffer_id) * self.size as usize) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ring_slot_has_the_kernels_layout() {
        assert_eq!(size_of::<Slot>(), 16);
        assert_eq!(std::mem::offset_of!(Slot, tail), 14);
    }

    #[test]
    fn buffers_do_not_overlap() {
        let group = BufferGroup::new(4, 100);
        let addresses: Vec<usize> = (0..4).map(|id| group.buffer(id).as_ptr() as usize).collect();
        assert!(addresses.windows(2).all(|pair| pair[1] - pair[0] == 100));
    }
}
