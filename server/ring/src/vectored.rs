//! State of a vectored send: the buffers, their iovecs and the `msghdr`.
//!
//! The iovecs cover the unsent bytes in order, at most [`IOVECS_MAX`] at a time. The state must be pinned,
//! because the kernel holds its address.
#![allow(unsafe_code)]

use std::mem::MaybeUninit;

/// The kernel's UIO_MAXIOV.
const IOVECS_MAX: usize = 1024;

pub(crate) struct Vectored {
    pub(crate) buffers: Vec<Vec<u8>>,
    iovecs: Vec<libc::iovec>,
    header: libc::msghdr,
    /// Position of the first unsent byte, as `(buffer index, offset)`.
    next: (usize, usize),
}

impl Vectored {
    pub(crate) fn new() -> Self {
        // SAFETY: `msghdr` is a C struct of integers and pointers, for which all-zero bytes are a valid value.
        let header = unsafe { MaybeUninit::zeroed().assume_init() };
        Self { buffers: Vec::new(), iovecs: Vec::new(), header, next: (0, 0) }
    }

    /// Resets the state to send `buffers`.
    pub(crate) fn load(&mut self, buffers: Vec<Vec<u8>>) {
        self.buffers = buffers;
        self.next = (0, 0);
    }

    /// Records that `len` more bytes were sent.
    pub(crate) fn advance(&mut self, mut len: usize) {
        while let Some(buffer) = self.buffers.get(self.next.0) {
            let left = buffer.len() - self.next.1;
            if len < left {
                self.next.1 += len;
                return;
            }
            len -= left;
            self.next = (self.next.0 + 1, 0);
        }
        assert_eq!(len, 0, "kernel sent more bytes than were submitted");
    }

    pub(crate) fn is_sent(&self) -> bool {
        self.next.1 == 0 && self.buffers.iter().skip(self.next.0).all(Vec::is_empty)
    }

    /// Builds the `msghdr` for the unsent bytes. Its pointers are valid until the next call or until the
    /// buffers are taken.
    pub(crate) fn prepare_header(&mut self) -> *const libc::msghdr {
        self.iovecs.clear();
        let (first, offset) = self.next;
        for (position, buffer) in self.buffers.iter().enumerate().skip(first).take(IOVECS_MAX) {
            let unsent = if position == first { &buffer[offset..] } else { &buffer[..] };
            self.iovecs
                .push(libc::iovec { iov_base: unsent.as_ptr().cast_mut().cast(), iov_len: unsent.len() });
        }
        self.header.msg_iov = self.iovecs.as_mut_ptr();
        self.header.msg_iovlen = self.iovecs.len();
        &raw const self.header
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partial_sends_leave_exactly_the_unsent_bytes() {
        let mut message = Vectored::new();
        message.load(vec![vec![1; 10], vec![], vec![2; 5]]);
        message.prepare_header();
        assert_eq!(message.iovecs.len(), 3);
        message.advance(10);
        message.advance(3);
        assert!(!message.is_sent());
        message.prepare_header();
        assert_eq!(message.iovecs.len(), 1);
        assert_eq!(message.iovecs[0].iov_len, 2);
        message.advance(2);
        assert!(message.is_sent());
    }
}
