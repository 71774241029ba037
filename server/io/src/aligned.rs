//! Aligned, zeroed, fixed-size memory for O_DIRECT and io_uring.
//!
//! An allocation keeps its address until it is dropped, so buffers cannot grow. [`AlignedBuf`] is exclusively
//! owned and derefs to a slice. [`Region`] may be shared with the kernel and exposes only raw pointers.
#![allow(unsafe_code)]

use std::alloc::{Layout, alloc_zeroed, dealloc, handle_alloc_error};
use std::fmt;
use std::ops::{Deref, DerefMut};
use std::ptr::NonNull;

/// Buffer alignment in bytes, which is at least the logical block size of any supported disk.
pub const ALIGNMENT: usize = 4096;

/// A raw, zeroed, aligned allocation whose address can be passed to the kernel.
pub(crate) struct Region {
    base: NonNull<u8>,
    layout: Layout,
}

impl Region {
    /// Allocates `len` zeroed bytes, but at least one so that the pointer never dangles. `alignment` must be
    /// a power of two.
    pub(crate) fn zeroed(len: usize, alignment: usize) -> Self {
        let layout =
            Layout::from_size_align(len.max(1), alignment).expect("buffer size overflows the address space");
        // SAFETY: the layout has a non-zero size (`max(1)` above).
        let base = unsafe { alloc_zeroed(layout) };
        let Some(base) = NonNull::new(base) else { handle_alloc_error(layout) };
        Self { base, layout }
    }

    pub(crate) fn base(&self) -> NonNull<u8> {
        self.base
    }
}

impl Drop for Region {
    fn drop(&mut self) {
        // SAFETY: `base` was returned by `alloc_zeroed` for this layout and is freed only here.
        unsafe { dealloc(self.base.as_ptr(), self.layout) }
    }
}

/// A fixed-size, zero-initialized heap buffer, aligned to 4,096 bytes for O_DIRECT.
pub struct AlignedBuf {
    region: Region,
    len: usize,
}

// SAFETY: this value exclusively owns the region, which is not tied to a thread.
unsafe impl Send for AlignedBuf {}
// SAFETY: shared access only yields `&[u8]`; there is no interior mutability.
unsafe impl Sync for AlignedBuf {}

impl AlignedBuf {
    /// Allocates a zeroed buffer of exactly `len` bytes.
    pub fn zeroed(len: usize) -> Self {
        Self { region: Region::zeroed(len, ALIGNMENT), len }
    }

    pub(crate) fn base(&self) -> *mut u8 {
        self.region.base().as_ptr()
    }
}

impl Deref for AlignedBuf {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        // SAFETY: `len` bytes at the base are allocated and zero-initialized. `&self` excludes writers,
        // because the kernel only writes while the ring owns this value.
        unsafe { std::slice::from_raw_parts(self.region.base().as_ptr(), self.len) }
    }
}

impl DerefMut for AlignedBuf {
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: as for `deref`, and `&mut self` makes this the only reference.
        unsafe { std::slice::from_raw_parts_mut(self.region.base().as_ptr(), self.len) }
    }
}

impl fmt::Debug for AlignedBuf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "AlignedBuf({} bytes)", self.len)
    }
}

/// A heap value accessed only through a raw pointer, so the handle can move while the kernel reads or writes
/// the value.
pub(crate) struct Pinned<T>(NonNull<T>);

impl<T> Pinned<T> {
    pub(crate) fn new(value: T) -> Self {
        Self(NonNull::from(Box::leak(Box::new(value))))
    }

    /// Returns a pointer that is valid for the lifetime of this handle.
    pub(crate) fn as_ptr(&self) -> *mut T {
        self.0.as_ptr()
    }
}

impl<T> Drop for Pinned<T> {
    fn drop(&mut self) {
        // SAFETY: the pointer comes from the box leaked in `new` and is reclaimed only here.
        drop(unsafe { Box::from_raw(self.0.as_ptr()) });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffer_is_aligned_and_zeroed() {
        for len in [0, 1, 512, 4096, 12_288] {
            let mut buffer = AlignedBuf::zeroed(len);
            assert_eq!(buffer.len(), len);
            assert_eq!(buffer.base() as usize % ALIGNMENT, 0);
            assert!(buffer.iter().all(|byte| *byte == 0));
            buffer.fill(7);
            assert!(buffer.iter().all(|byte| *byte == 7));
        }
    }

    #[test]
    fn buffer_keeps_its_address_when_its_handle_moves() {
        let buffer = AlignedBuf::zeroed(4096);
        let before = buffer.base();
        let moved = Box::new([buffer]);
        assert_eq!(moved[0].base(), before);
    }
}
