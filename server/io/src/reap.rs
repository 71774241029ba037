//! Translates CQEs into [`Completion`]s, without waiting.
//!
//! An operation leaves the table exactly when its final CQE is translated. Only then is its memory freed or
//! returned to the caller.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::{FromRawFd, OwnedFd};

use io_uring::cqueue;

use crate::completion::{Chunk, ChunkBuffer, Completion, Token};
use crate::descriptor::Key;
use crate::driver::{CompletionQueue, GroupId};
use crate::op::{Op, OpId};
use crate::ring::{IGNORED, Ring};
use crate::sockets::build_send;

impl CompletionQueue for Ring {
    fn pop(&self) -> Option<Completion<'_>> {
        let entry =
            self.uring.borrow_mut().completion().next().filter(|entry| entry.user_data() != IGNORED)?;
        let id = OpId::from_user_data(entry.user_data());
        if cqueue::more(entry.flags()) {
            self.translate_more(id, &entry)
        } else {
            self.translate_last(id, &entry)
        }
    }
}

impl Ring {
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
        if let Op::Send { socket, .. } = &op {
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
            Op::Connect { token, .. } => Some(Completion::Connected { token, result: unit_result(result) }),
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
            Op::Open { token, .. } => Some(Completion::Opened { token, result: fd_result(result) }),
            Op::Rename { token, .. } => Some(Completion::Renamed { token, result: unit_result(result) }),
            Op::Unlink { token, .. } => Some(Completion::Unlinked { token, result: unit_result(result) }),
            Op::Wake { .. } => {
                if !self.is_dropping.get() {
                    self.arm_waker();
                }
                Some(Completion::Woken)
            }
        };
        if let Some(key) = descriptor {
            self.descriptors.borrow_mut().op_ids(key).retain(|other| *other != id);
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
        let chunk = cqueue::buffer_select(entry.flags()).map(|buffer_id| {
            Chunk(ChunkBuffer::Provided {
                ring: self,
                group: GroupId(group),
                buffer_id,
                base: self.groups.borrow()[usize::from(group)].buffer(buffer_id),
                len: usize::try_from(entry.result()).unwrap_or(0),
            })
        });
        match (entry.result(), chunk) {
            (len, Some(bytes)) if len > 0 => {
                self.descriptors.borrow_mut().record_received(socket, bytes.len());
                Completion::Received { token, bytes, is_armed }
            }
            (error, _) if error == -libc::ENOBUFS => Completion::ReceiveStarved { token },
            (error, _) if error == -libc::ECANCELED && !self.descriptors.borrow_mut().is_closing(socket) => {
                Completion::ReceiveStopped { token }
            }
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

    /// Records a send's progress and submits any remainder. Returns `false` if the operation has finished or
    /// failed.
    fn try_continue_send(&self, id: OpId, result: i32) -> bool {
        let len = usize::try_from(result).unwrap_or(0);
        if len == 0 {
            return false;
        }
        let mut ops = self.ops.borrow_mut();
        let Some(Op::Send { socket, buffer, sent, .. }) = ops.get_mut(id) else { return false };
        *sent += len;
        if *sent >= buffer.len()
            || self.is_dropping.get()
            || self.descriptors.borrow_mut().is_closing(*socket)
        {
            return false;
        }
        let entry = build_send(self.target_of_op(*socket), &buffer[*sent..]);
        // SAFETY: the operation is still in the table and owns the buffer, as for the first submission.
        unsafe { self.push(entry.user_data(id.user_data())) };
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
