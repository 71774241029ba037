//! Message framing: a fixed little-endian header followed by a body (`docs/reference/protocol.md`).
//!
//! ```text
//!  0  u32  length       bytes after the checksum field (16 + body)
//!  4  u32  checksum     CRC-32 (IEEE) of those bytes
//!  8  u16  kind         message kind
//! 10  u16  flags        0
//! 12  u16  cell         target cell
//! 14  u16  version      frame version
//! 16  u64  correlation  matches a reply to its request
//! 24       body
//! ```
//!
//! The length is checked against the connection's limit before the rest of the frame is buffered.

use std::fmt;
use std::ops::Range;

use crate::cursor::Writer;
use crate::{CellId, Correlation};

/// Size of the frame header.
pub const HEADER_BYTES: usize = 24;
/// Size of the length and checksum fields, which `length` excludes.
const PREFIX_BYTES: usize = 8;
/// The version of the frame header. It depends on neither the protocol version nor the feature level.
pub const VERSION: u16 = 2;

/// The header fields that identify a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The message kind.
    pub kind: u16,
    /// The cell that the message belongs to.
    pub cell: CellId,
    /// Matches a reply to its request.
    pub correlation: Correlation,
}

/// A complete frame with a valid checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Frame<'a> {
    /// The decoded header.
    pub header: Header,
    /// The encoded message.
    pub body: &'a [u8],
}

/// A framing error. The connection must be closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameError {
    /// The length is too small for a header.
    TooShort {
        /// The declared length.
        length: u32,
    },
    /// The length exceeds the connection's current limit.
    TooLong {
        /// The declared length.
        length: u32,
        /// The maximum length.
        limit: usize,
    },
    /// The checksum does not match.
    Checksum,
    /// The frame version is not [`VERSION`].
    Version(u16),
    /// Unknown flags are set.
    Flags(u16),
}

impl fmt::Display for FrameError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FrameError::TooShort { length } => {
                write!(f, "frame length {length} is too short for a header")
            }
            FrameError::TooLong { length, limit } => {
                write!(
                    f,
                    "frame length {length} exceeds the limit of {limit}; this may not be a Lockstep \
                     client"
                )
            }
            FrameError::Checksum => f.write_str("frame checksum mismatch"),
            FrameError::Version(version) => {
                write!(f, "unsupported frame version {version}; this build supports {VERSION}")
            }
            FrameError::Flags(flags) => write!(f, "unknown frame flags {flags:#06x}"),
        }
    }
}

impl std::error::Error for FrameError {}

/// Appends a frame to `out`, calling `body` to encode its body.
///
/// # Panics
/// Panics if the length overflows `u32`. Message limits are far below that.
pub fn encode(out: &mut Vec<u8>, header: Header, body: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.put(&[0; PREFIX_BYTES]);
    out.put_u16(header.kind);
    out.put_u16(0);
    out.put_u16(header.cell.0);
    out.put_u16(VERSION);
    out.put_u64(header.correlation.0);
    body(out);
    let payload = &out[start + PREFIX_BYTES..];
    let length = u32::try_from(payload.len()).expect("a frame fits its length field");
    let checksum = crc32fast::hash(payload);
    out[start..start + 4].copy_from_slice(&length.to_le_bytes());
    out[start + 4..start + PREFIX_BYTES].copy_from_slice(&checksum.to_le_bytes());
}

/// Appends a copy of the frame at `out[frame]` with a different correlation id.
pub fn duplicate(out: &mut Vec<u8>, frame: Range<usize>, correlation: Correlation) {
    let start = out.len();
    out.extend_from_within(frame);
    let copy = &mut out[start..];
    copy[HEADER_BYTES - 8..HEADER_BYTES].copy_from_slice(&correlation.0.to_le_bytes());
    let checksum = crc32fast::hash(&copy[PREFIX_BYTES..]);
    copy[4..PREFIX_BYTES].copy_from_slice(&checksum.to_le_bytes());
}

/// Returns the size of the first frame in the output of [`encode`].
///
/// # Panics
/// Panics if `bytes` is shorter than a length field.
pub fn encoded_len(bytes: &[u8]) -> usize {
    PREFIX_BYTES + u32_at(bytes, 0) as usize
}

fn u16_at(bytes: &[u8], offset: usize) -> u16 {
    u16::from_le_bytes([bytes[offset], bytes[offset + 1]])
}

fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes([bytes[offset], bytes[offset + 1], bytes[offset + 2], bytes[offset + 3]])
}

/// Validates the length field and returns the total frame size, or `None` if the field is incomplete.
fn frame_len(bytes: &[u8], limit: usize) -> Result<Option<usize>, FrameError> {
    if bytes.len() < 4 {
        return Ok(None);
    }
    let length = u32_at(bytes, 0);
    let payload_len = length as usize;
    if payload_len < HEADER_BYTES - PREFIX_BYTES {
        return Err(FrameError::TooShort { length });
    }
    if payload_len > limit {
        return Err(FrameError::TooLong { length, limit });
    }
    Ok(Some(PREFIX_BYTES + payload_len))
}

/// Parses exactly one complete frame.
fn parse(bytes: &[u8]) -> Result<Frame<'_>, FrameError> {
    if crc32fast::hash(&bytes[PREFIX_BYTES..]) != u32_at(bytes, 4) {
        return Err(FrameError::Checksum);
    }
    match (u16_at(bytes, 14), u16_at(bytes, 10)) {
        (version, _) if version != VERSION => Err(FrameError::Version(version)),
        (_, flags) if flags != 0 => Err(FrameError::Flags(flags)),
        _ => {
            let correlation = u64::from(u32_at(bytes, 16)) | u64::from(u32_at(bytes, 20)) << 32;
            let header = Header {
                kind: u16_at(bytes, 8),
                cell: CellId(u16_at(bytes, 12)),
                correlation: Correlation(correlation),
            };
            Ok(Frame { header, body: &bytes[HEADER_BYTES..] })
        }
    }
}

/// Splits a byte stream into frames. Only frames that span reads are copied.
#[derive(Debug, Default)]
pub struct Assembler {
    partial: Vec<u8>,
    /// The previous call completed and returned the frame in `partial`.
    is_consumed: bool,
}

impl Assembler {
    /// Takes the next frame from `input`. If it is incomplete, buffers it and returns `None`. Call this
    /// repeatedly until it returns `None`.
    ///
    /// # Errors
    /// Fails on an invalid frame, after which the stream cannot be resynchronized.
    pub fn next<'f, 'i: 'f>(
        &'f mut self,
        input: &mut &'i [u8],
        limit: usize,
    ) -> Result<Option<Frame<'f>>, FrameError> {
        if self.is_consumed {
            self.partial.clear();
            self.is_consumed = false;
        }
        if self.partial.is_empty() {
            return match frame_len(input, limit)?.and_then(|count| input.split_at_checked(count)) {
                Some((bytes, rest)) => {
                    *input = rest;
                    parse(bytes).map(Some)
                }
                None => {
                    self.partial.extend_from_slice(input);
                    *input = &[];
                    Ok(None)
                }
            };
        }
        self.fill(input, 4);
        let Some(count) = frame_len(&self.partial, limit)? else { return Ok(None) };
        self.fill(input, count);
        if self.partial.len() < count {
            return Ok(None);
        }
        self.is_consumed = true;
        parse(&self.partial).map(Some)
    }

    /// Moves bytes from `input` until `count` are buffered or the input is empty.
    fn fill(&mut self, input: &mut &[u8], count: usize) {
        let missing = count.saturating_sub(self.partial.len()).min(input.len());
        let (taken, rest) = input.split_at(missing);
        self.partial.extend_from_slice(taken);
        *input = rest;
    }

    /// Returns the bytes allocated for buffering incomplete frames.
    pub fn capacity(&self) -> usize {
        self.partial.capacity()
    }

    /// Returns whether an incomplete frame is buffered.
    pub fn has_partial_frame(&self) -> bool {
        !self.is_consumed && !self.partial.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn frame(kind: u16, body: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        let header = Header { kind, cell: CellId(3), correlation: Correlation(0x0102_0304_0506_0708) };
        encode(&mut out, header, |out| out.put(body));
        out
    }

    fn collect(chunks: &[&[u8]], limit: usize) -> Result<Vec<(u16, Vec<u8>)>, FrameError> {
        let mut assembler = Assembler::default();
        let mut frames = Vec::new();
        for chunk in chunks {
            let mut input = *chunk;
            while let Some(frame) = assembler.next(&mut input, limit)? {
                frames.push((frame.header.kind, frame.body.to_vec()));
            }
        }
        Ok(frames)
    }

    #[test]
    fn encoding_is_stable() {
        let hex: String = frame(0x0110, b"ab").iter().map(|byte| format!("{byte:02x}")).collect();
        expect_test::expect!["12000000a7280515100100000300020008070605040302016162"].assert_eq(&hex);
    }

    #[test]
    fn duplicate_updates_correlation_and_checksum() {
        let mut out = frame(0x8130, b"ab");
        let first = 0..out.len();
        duplicate(&mut out, first.clone(), Correlation(9));
        let mut expected = Vec::new();
        let header = Header { kind: 0x8130, cell: CellId(3), correlation: Correlation(9) };
        encode(&mut expected, header, |out| out.put(b"ab"));
        assert_eq!(out[first.end..], expected);
    }

    #[test]
    fn invalid_length_is_rejected_before_buffering() {
        for length in [0u32, 15] {
            let error = collect(&[&length.to_le_bytes()], 64);
            assert_eq!(error, Err(FrameError::TooShort { length }));
        }
        for length in [65u32, u32::MAX] {
            let error = collect(&[&length.to_le_bytes()], 64);
            assert_eq!(error, Err(FrameError::TooLong { length, limit: 64 }));
        }
        assert_eq!(
            collect(&[b"GET / HTTP/1.1\r\n\r\n"], 65536).unwrap_err().to_string(),
            FrameError::TooLong { length: 0x2054_4547, limit: 65536 }.to_string()
        );
    }

    #[test]
    fn unknown_version_and_flags_are_rejected() {
        for (offset, error) in [(14, FrameError::Version(1)), (10, FrameError::Flags(1))] {
            let mut bytes = frame(1, b"");
            bytes[offset] = 1;
            let checksum = crc32fast::hash(&bytes[8..]).to_le_bytes();
            bytes[4..8].copy_from_slice(&checksum);
            assert_eq!(collect(&[&bytes], 64), Err(error));
        }
    }

    proptest! {
        #[test]
        fn chunking_does_not_affect_frames(
            bodies in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..40), 1..6),
            cuts in prop::collection::vec(0usize..200, 0..6),
        ) {
            let stream: Vec<u8> = bodies.iter().zip(1..).flat_map(|(body, kind)| frame(kind, body)).collect();
            let mut cuts: Vec<usize> = cuts.into_iter().map(|cut| cut.min(stream.len())).collect();
            cuts.extend([0, stream.len()]);
            cuts.sort_unstable();
            let chunks: Vec<&[u8]> = cuts.windows(2).map(|cut| &stream[cut[0]..cut[1]]).collect();
            let expected: Vec<(u16, Vec<u8>)> = (1..).zip(bodies).collect();
            prop_assert_eq!(collect(&chunks, 64), Ok(expected));
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            let _ = collect(&[&bytes], 256);
        }

        #[test]
        fn bit_flip_is_detected(body in prop::collection::vec(any::<u8>(), 0..40), bit in 32usize..500) {
            let mut bytes = frame(7, &body);
            let bit = 32 + bit % ((bytes.len() - 4) * 8);
            bytes[bit / 8] ^= 1 << (bit % 8);
            prop_assert_eq!(collect(&[&bytes], 64), Err(FrameError::Checksum));
        }
    }
}
