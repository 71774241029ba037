//! The sans-io encryption of one connection.
//!
//! Invariant: [`Channel::decrypt`] returns the plaintext of every complete record. A keep-alive that was read
//! from the socket therefore never waits in this layer while its session expires.

use std::io::{BufRead, Write};

use rustls::Connection;

use crate::describe;

const RECORD_HEADER_BYTES: usize = 5;
/// The plaintext that pays for one record without data, such as a key update. Such records cost CPU time
/// that the shard's input budget does not see.
const EMPTY_RECORD_COST: usize = 16 * 1024;
const CREDIT_MAX: usize = 16 * EMPTY_RECORD_COST;

/// Why a channel accepts no more input.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChannelError {
    /// The remote end sent `close_notify`.
    #[error("the remote end closed the connection")]
    Closed,
    /// The handshake or a record was invalid.
    #[error("{0}")]
    Failed(String),
}

/// One end of a TLS connection.
#[derive(Debug)]
pub struct Channel {
    pub(crate) connection: Box<Connection>,
    /// The header of the incoming record.
    header: [u8; RECORD_HEADER_BYTES],
    /// Bytes of that record seen so far, including the header.
    seen: usize,
    /// See [`EMPTY_RECORD_COST`].
    credit: usize,
}

impl Channel {
    /// Wraps a connection that has received nothing yet.
    pub fn new(connection: impl Into<Connection>) -> Channel {
        let mut connection = Box::new(connection.into());
        // Callers bound their own output.
        connection.set_buffer_limit(None);
        Channel { connection, header: [0; RECORD_HEADER_BYTES], seen: 0, credit: CREDIT_MAX }
    }

    /// Whether the handshake needs more input.
    pub fn is_handshaking(&self) -> bool {
        self.connection.is_handshaking()
    }

    /// The remote end's verified certificate, if it presented one.
    pub fn remote_certificate(&self) -> Option<crate::Certificate> {
        let leaf = self.connection.peer_certificates()?.first()?;
        Some(crate::Certificate::parse(leaf).expect("the verifier has parsed this certificate"))
    }

    /// Consumes received bytes and appends their plaintext.
    ///
    /// # Errors
    ///
    /// Fails once the stream has ended or is invalid. The plaintext before that point is still appended, and
    /// [`Channel::flush`] may yield an alert.
    pub fn decrypt(&mut self, mut input: &[u8], plaintext: &mut Vec<u8>) -> Result<(), ChannelError> {
        while !input.is_empty() {
            let before = plaintext.len();
            let was_handshaking = self.is_handshaking();
            let (record, rest) = input.split_at(self.advance_in_record(input));
            input = rest;
            self.process(record, plaintext)?;
            self.credit = match plaintext.len() - before {
                0 if self.seen == 0 && !was_handshaking => self
                    .credit
                    .checked_sub(EMPTY_RECORD_COST)
                    .ok_or_else(|| ChannelError::Failed("TLS: too many records without data".to_owned()))?,
                len => (self.credit + len).min(CREDIT_MAX),
            };
        }
        Ok(())
    }

    /// Returns how much of `input` belongs to the current record. Resets `seen` if that completes it.
    fn advance_in_record(&mut self, input: &[u8]) -> usize {
        self.header.iter_mut().skip(self.seen).zip(input).for_each(|(slot, byte)| *slot = *byte);
        // While the header is incomplete, a stale length is harmless: all input is taken.
        let total = RECORD_HEADER_BYTES + usize::from(u16::from_be_bytes([self.header[3], self.header[4]]));
        let len = input.len().min(total - self.seen);
        self.seen = (self.seen + len) % total;
        len
    }

    fn process(&mut self, mut input: &[u8], plaintext: &mut Vec<u8>) -> Result<(), ChannelError> {
        while !input.is_empty() {
            self.connection
                .read_tls(&mut input)
                .map_err(|error| ChannelError::Failed(format!("TLS: {error}")))?;
            let state = self
                .connection
                .process_new_packets()
                .map_err(|error| ChannelError::Failed(describe(&error)))?;
            let mut reader = self.connection.reader();
            while let Ok(chunk @ [_, ..]) = reader.fill_buf() {
                let len = chunk.len();
                plaintext.extend_from_slice(chunk);
                reader.consume(len);
            }
            if state.peer_has_closed() {
                return Err(ChannelError::Closed);
            }
        }
        Ok(())
    }

    /// Queues plaintext for [`Channel::flush`]. It is held back until the handshake is complete, and
    /// discarded if the channel has failed.
    pub fn write(&mut self, plaintext: &[u8]) {
        // The buffer has no limit, so this only repeats an error that `decrypt` reports.
        let _ = self.connection.writer().write_all(plaintext);
    }

    /// Appends all pending records.
    pub fn flush(&mut self, output: &mut Vec<u8>) {
        while self.connection.wants_write() {
            self.connection.write_tls(output).expect("writing to a Vec cannot fail");
        }
    }

    /// Replaces the plaintext in `buffer` with the bytes to send.
    pub fn encrypt(&mut self, buffer: &mut Vec<u8>) {
        self.write(buffer);
        // Leave space for the record overhead, so that a full buffer does not double in size.
        let capacity = buffer.len() + buffer.len() / 512 + 64;
        buffer.clear();
        buffer.reserve_exact(capacity);
        self.flush(buffer);
    }
}
