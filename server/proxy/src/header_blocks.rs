//! Detects HTTP/2 header blocks that span several frames (RFC 9113, section 4.3).
//!
//! The HTTP/2 library buffers such a block until its last frame, before there is a request to charge. Callers
//! send one only for headers that exceed our limit, so it is charged separately instead of raising every
//! connection's cost.

pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEADER_BYTES: usize = 9;
const HEADERS: u8 = 0x1;
const PUSH_PROMISE: u8 = 0x5;
const END_HEADERS: u8 = 0x4;

/// Follows the frame boundaries of a connection's input.
#[derive(Debug, Default)]
pub(crate) struct HeaderBlocks {
    preface_len: usize,
    is_http1: bool,
    header: [u8; FRAME_HEADER_BYTES],
    header_len: usize,
    /// Bytes left in the current frame's payload.
    payload_left: usize,
}

impl HeaderBlocks {
    /// Consumes the next input. Returns whether a split block starts in it, and must not be called after
    /// that.
    pub(crate) fn has_split_block(&mut self, mut input: &[u8]) -> bool {
        while !self.is_http1 {
            let skipped = self.payload_left.min(input.len());
            self.payload_left -= skipped;
            let Some((byte, rest)) = input[skipped..].split_first() else { break };
            input = rest;
            if let Some(expected) = PREFACE.get(self.preface_len) {
                self.preface_len += 1;
                self.is_http1 = byte != expected;
                continue;
            }
            self.header[self.header_len] = *byte;
            self.header_len = (self.header_len + 1) % FRAME_HEADER_BYTES;
            if self.header_len == 0 {
                let [high, middle, low, kind, flags, ..] = self.header;
                self.payload_left = u32::from_be_bytes([0, high, middle, low]) as usize;
                if matches!(kind, HEADERS | PUSH_PROMISE) && flags & END_HEADERS == 0 {
                    return true;
                }
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn split_block_is_found_however_the_input_is_divided() {
        let split = [0, 0, 0, HEADERS, 0, 0, 0, 0, 3];
        // The payload of this complete block looks like a split one.
        let complete = [&[0, 0, 9, HEADERS, END_HEADERS, 0, 0, 0, 1][..], &split].concat();
        for (input, expected) in [
            ([PREFACE, &complete, &split].concat(), true),
            ([PREFACE, &complete, &complete].concat(), false),
            ([b"POST / HTTP/1.1\r\na: bc\r\n", &split[..]].concat(), false),
        ] {
            for size in 1..=input.len() {
                let mut blocks = HeaderBlocks::default();
                assert_eq!(input.chunks(size).any(|chunk| blocks.has_split_block(chunk)), expected);
            }
        }
    }
}
