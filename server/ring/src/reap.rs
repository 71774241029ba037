//! Translates CQEs into [`Completion`]s, without waiting.
//!
//! An operation leaves the table exactly when its final CQE is translated. Only then is its memory freed or
//! returned to the caller.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::{FromRawFd, OwnedFd};

use io_uring::cqueue;

use crate::aligned::Pinned;
use crate::completion::{Chunk, Completion, Token};
use crate::descriptor::Key;
use crate::doorbell::DoorbellId;
use crate::op::{Op, OpId};
use crate::ring::{GroupId, KIND_DOORBELL, KIND_DOORBELL_FAILED, KIND_IGNORED, KIND_MASK, Ring};
use crate::sockets::Outgoing;
use crate::vectored::Vectored;

/// Iterator over the completions that were ready when it was created.
///
/// Later completions are deferred to the next event-loop iteration, so operations started while iterating
/// cannot yield a completion that is newer than an earlier clock reading.
pub struct Completions<'r> {
    ring: &'r Ring,
    /// Number of CQEs left to reap.
    remaining: usize,
}

impl<'r> Iterator for Completions<'r> {
    type Item = Completion<'r>;

    fn next(&mut self) -> Option<Completion<'r>> {
        self.ring.take_completion(&mut self.remaining)
    }
}

impl Ring {
    /// Returns an iterator that reaps the completions that are ready now. Completions that arrive later or
    /// overflowed the queue are left for the next event-loop iteration.
    pub fn completions(&self) -> Completions<'_> {
        Completions { ring: self, remaining: self.uring.borrow_mut().completion().len() }
    }

    fn take_completion(&self, remaining: &mut usize) -> Option<Completion<'_>> {
        while *remaining > 0 {
            *remaining -= 1;
            let entry = self.uring.borrow_mut().completion().next()?;
            if let Some(completion) = self.translate(&entry) {
                return Some(completion);
            }
        }
        None
    }

    #[allow(clippy::cast_possible_truncation, reason = "the payload is in the low 32 bits")]
    fn translate(&self, entry: &cqueue::Entry) -> Option<Completion<'_>> {
        let user_data = entry.user_data();
        match user_data & KIND_MASK {
            KIND_DOORBELL => Some(Completion::DoorbellRang { payload: user_data as u32 }),
            KIND_DOORBELL_FAILED => {
                let error = io::Error::from_raw_os_error(-entry.result());
                Some(Completion::DoorbellFailed { doorbell: DoorbellId(user_data as u32), error })
            }
            KIND_IGNORED => None,
            _ => {
                let id = OpId::from_user_data(user_data);
                if cqueue::more(entry.flags()) {
                    self.translate_more(id, entry)
                } else {
                    self.translate_last(id, entry)
                }
            }
        }
    }

    /// Translates a non-final CQE of a multishot operation.
    fn translate_more(&self, id: OpId, entry: &cqueue::Entry) -> Option<Completion<'_>> {
        let mut ops = self.ops.borrow_mut();
        let op = ops.get_mut(id).expect("completion for an operation that is not in flight");
        match *op {
            Op::Accept { token, .. } => {
                drop(ops);
                Some(self.accepted(token, entry, true))
            }
            Op::Receive { token, socket, group } => {
                drop(ops);
                Some(self.received(token, socket, group, entry, true))
            }
            _ => unreachable!("only accepts and receives are multishot"),
        }
    }

    /// Translates an operation's final CQE and releases its memory.
    fn translate_last(&self, id: OpId, entry: &cqueue::Entry) -> Option<Completion<'_>> {
        if self.try_continue_send(id, entry.result()) {
            return None;
        }
        let op = self.ops.borrow_mut().remove(id);
        // Update the socket's state before its slot can be freed.
        let descriptor = op.descriptor();
        if let Op::Send { socket, .. } | Op::SendVectored { socket, .. } = &op {
            self.descriptors.borrow_mut().send_ended(*socket, self.iterations.get());
        }
        if let Op::Receive { socket, .. } = &op {
            self.descriptors.borrow_mut().receive_ended(*socket);
        }
        let result = entry.result();
        let completion = match op {
            Op::Accept { token, .. } => Some(self.accepted(token, entry, false)),
            Op::Receive { token, socket, group } => Some(self.received(token, socket, group, entry, false)),
            Op::Send { token, buffer, sent, .. } => {
                let result = sent_result(result, sent >= buffer.len());
                Some(Completion::Sent { token, buffer, result })
            }
            Op::SendVectored { token, message, .. } => Some(self.sent_vectored(token, message, result)),
            Op::Connect { token, .. } => Some(Completion::Connected { token, result: unit_result(result) }),
            Op::Shutdown { token, .. } => Some(Completion::ShutDown { token, result: unit_result(result) }),
            Op::Close { descriptor } => {
                let token = self.descriptors.borrow_mut().close_ended(descriptor);
                token.map(|token| Completion::Closed { token })
            }
            Op::Write { token, buffer, .. } => {
                Some(Completion::Written { token, buffer, result: len_result(result) })
            }
            Op::Read { token, buffer, .. } => {
                Some(Completion::Read { token, buffer, result: len_result(result) })
            }
            Op::Sync { token, .. } => Some(Completion::Synced { token, result: unit_result(result) }),
            Op::Allocate { token, .. } => Some(Completion::Allocated { token, result: unit_result(result) }),
            Op::Open { token, .. } => Some(Completion::Opened { token, result: fd_result(result) }),
            Op::Rename { token, .. } => Some(Completion::Renamed { token, result: unit_result(result) }),
            Op::Unlink { token, .. } => Some(Completion::Unlinked { token, result: unit_result(result) }),
            Op::Timer { token, .. } if result == -libc::ECANCELED => {
                Some(Completion::TimerCancelled { token })
            }
            Op::Timer { token, .. } => Some(Completion::TimerFired { token }),
            Op::Wake { .. } => {
                if !self.is_dropping.get() {
                    self.arm_waker();
                }
                Some(Completion::Woken)
            }
        };
        if let Some(key) = descriptor {
            let may_close = self.descriptors.borrow_mut().op_ended(key);
            if may_close {
                self.start_close(key);
            }
        }
        completion
    }

    fn accepted(&self, token: Token, entry: &cqueue::Entry, is_armed: bool) -> Completion<'_> {
        match fd_result(entry.result()) {
            Ok(fd) => Completion::Accepted { token, fd, is_armed },
            Err(error) => Completion::AcceptFailed { token, error },
        }
    }

    fn received(
        &self,
        token: Token,
        socket: Key,
        group: u16,
        entry: &cqueue::Entry,
        is_armed: bool,
    ) -> Completion<'_> {
        let chunk = cqueue::buffer_select(entry.flags()).map(|buffer_id| Chunk {
            ring: self,
            group: GroupId(group),
            buffer_id,
            base: self.groups.borrow()[usize::from(group)].buffer(buffer_id),
            len: usize::try_from(entry.result()).unwrap_or(0),
        });
        match (entry.result(), chunk) {
            (len, Some(bytes)) if len > 0 => {
                self.descriptors.borrow_mut().record_received(socket, bytes.len);
                Completion::Received { token, bytes, is_armed }
            }
            (error, _) if error == -libc::ENOBUFS => Completion::ReceiveStarved { token },
            (result, _) => {
                self.descriptors.borrow_mut().clear_barrier(socket);
                if result < 0 {
                    Completion::ReceiveFailed { token, error: io::Error::from_raw_os_error(-result) }
                } else {
                    Completion::EndOfStream { token }
                }
            }
        }
    }

    fn sent_vectored(&self, token: Token, message: Pinned<Vectored>, result: i32) -> Completion<'_> {
        // SAFETY: the operation has completed, so the kernel no longer accesses the message, and this is its
        // only handle.
        let state = unsafe { &mut *message.as_ptr() };
        let result = sent_result(result, state.is_sent());
        let buffers = std::mem::take(&mut state.buffers);
        self.return_message(message);
        Completion::SentVectored { token, buffers, result }
    }

    /// Records a send's progress and submits any remainder. Returns `false` if the operation has finished or
    /// failed.
    fn try_continue_send(&self, id: OpId, result: i32) -> bool {
        let len = usize::try_from(result).unwrap_or(0);
        if len == 0 {
            return false;
        }
        let mut ops = self.ops.borrow_mut();
        let (socket, rest) = match ops.get_mut(id).expect("completion for an operation that is not in flight")
        {
            Op::Send { socket, buffer, sent, is_cancelled, .. } => {
                *sent += len;
                if *sent >= buffer.len() || *is_cancelled {
                    return false;
                }
                (*socket, Outgoing::Bytes(buffer[*sent..].as_ptr(), buffer.len() - *sent))
            }
            Op::SendVectored { socket, message, is_cancelled, .. } => {
                // SAFETY: the kernel has completed the call that used the message, and the table holds its
                // only handle.
                let state = unsafe { &mut *message.as_ptr() };
                state.advance(len);
                if state.is_sent() || *is_cancelled {
                    return false;
                }
                (*socket, Outgoing::Message(state.prepare_header()))
            }
            _ => return false,
        };
        if self.is_dropping.get() || self.descriptors.borrow_mut().is_closing(socket) {
            return false;
        }
        drop(ops);
        self.send_rest(id, socket, rest);
        true
    }
}

fn sent_result(result: i32, is_all_sent: bool) -> io::Result<()> {
    match result {
        ..0 => unit_result(result),
        _ if is_all_sent => Ok(()),
        // Zero bytes of a non-empty send should not happen. A partial send means that it was cancelled.
        0 => Err(io::ErrorKind::WriteZero.into()),
        1.. => Err(io::Error::from_raw_os_error(libc::ECANCELED)),
    }
}

fn unit_result(result: i32) -> io::Result<()> {
    len_result(result).map(|_| ())
}

fn len_result(result: i32) -> io::Result<usize> {
    usize::try_from(result).map_err(|_| io::Error::from_raw_os_error(-result))
}

fn fd_result(result: i32) -> io::Result<OwnedFd> {
    if result < 0 {
        return Err(io::Error::from_raw_os_error(-result));
    }
    // SAFETY: a successful accept or open returned this descriptor, and it has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(result) })
}
