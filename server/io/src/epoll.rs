//! The fallback [`Driver`]: non-blocking sockets on `mio`, and worker threads for files.
//!
//! As with io_uring, starting a socket operation only queues it. System calls run, and completions become
//! ready, only inside `submit` and `submit_and_wait`. An operation is in flight until its final completion is
//! delivered.

mod files;
mod sockets;

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::os::fd::AsRawFd;
use std::rc::Rc;
use std::time::Duration;

use mio::unix::SourceFd;
use mio::{Events, Interest, Poll};
use rustix::event::{PollFd, PollFlags, Timespec};

use crate::descriptor::{Descriptors, Key};
use crate::driver::CompletionQueue;
use crate::{Completion, Completions, Driver, Waker};
use files::Workers;
use sockets::{Group, SocketState};

/// A socket's `mio` token is its descriptor index.
const WAKER: mio::Token = mio::Token(usize::MAX);
const WORKERS: mio::Token = mio::Token(usize::MAX - 1);
/// Maximum number of readiness events per wait.
const EVENTS_MAX: usize = 1_024;
/// `epoll_wait` rounds up to milliseconds, which is too coarse for pacing. Shorter waits than this use
/// `ppoll`.
const PRECISE_WAIT_MAX: Duration = Duration::from_millis(2);

/// The free buffers of a group.
pub(crate) type BufferPool = Rc<RefCell<Vec<Vec<u8>>>>;

pub(crate) struct Epoll {
    state: RefCell<State>,
    events: RefCell<Events>,
    waker: Waker,
}

struct State {
    poll: Poll,
    descriptors: Descriptors,
    /// Indexed like `descriptors`.
    sockets: Vec<Option<SocketState>>,
    groups: Vec<Group>,
    /// Sockets with a new operation or readiness event.
    runnable: VecDeque<Key>,
    /// Descriptors to close, which have no operation in flight.
    closable: Vec<Key>,
    /// Undelivered completions, and the descriptors of their operations.
    ready: VecDeque<(Option<Key>, Completion<'static>)>,
    /// Declared last, so that a drop closes the sockets before it waits for the disk.
    workers: Workers,
}

impl Epoll {
    pub(crate) fn new() -> io::Result<Self> {
        let poll = Poll::new()?;
        // Every write to an eventfd is an edge, so these are never read.
        let new_waker = |token| {
            let waker = Waker::new()?;
            poll.registry().register(&mut SourceFd(&waker.event.as_raw_fd()), token, Interest::READABLE)?;
            io::Result::Ok(waker)
        };
        let waker = new_waker(WAKER)?;
        let workers = Workers::spawn(&new_waker(WORKERS)?)?;
        let state = State {
            poll,
            descriptors: Descriptors::new()?,
            sockets: Vec::new(),
            groups: Vec::new(),
            runnable: VecDeque::new(),
            closable: Vec::new(),
            ready: VecDeque::new(),
            workers,
        };
        Ok(Self {
            state: RefCell::new(state),
            events: RefCell::new(Events::with_capacity(EVENTS_MAX)),
            waker,
        })
    }
}

impl State {
    fn submit(&mut self) {
        self.run_sockets();
        while let Some(key) = self.closable.pop() {
            let token = self.descriptors.close_token(key).expect("the descriptor is closing");
            let fd = self.descriptors.take_for_close(key);
            if self.forget_socket(key, &fd) {
                self.ready.push_back((Some(key), Completion::Closed { token }));
            } else {
                // Closing an unlinked file frees its blocks, which can be slow.
                self.workers.run(token, Some(key), || drop(fd), |token, ()| Completion::Closed { token });
            }
        }
    }

    fn wait(&mut self, events: &mut Events, mut timeout: Option<Duration>) -> io::Result<()> {
        events.clear();
        if !self.ready.is_empty() || !self.runnable.is_empty() || self.groups.iter().any(Group::can_receive) {
            timeout = Some(Duration::ZERO);
        } else if let Some(short) =
            timeout.filter(|timeout| !timeout.is_zero() && *timeout < PRECISE_WAIT_MAX)
        {
            let short = Timespec::try_from(short).expect("the timeout is short");
            rustix::event::poll(&mut [PollFd::new(self.poll.registry(), PollFlags::IN)], Some(&short))?;
            timeout = Some(Duration::ZERO);
        }
        self.poll.poll(events, timeout)
    }
}

impl Driver for Epoll {
    fn waker(&self) -> Waker {
        self.waker.clone()
    }

    fn submit_and_wait(&self, timeout: Option<Duration>) -> io::Result<()> {
        let state = &mut *self.state.borrow_mut();
        let events = &mut *self.events.borrow_mut();
        state.submit();
        if let Err(error) = state.wait(events, timeout)
            && error.kind() != io::ErrorKind::Interrupted
        {
            return Err(error);
        }
        for event in events.iter() {
            match event.token() {
                WAKER => state.ready.push_back((None, Completion::Woken)),
                WORKERS => {}
                _ => state.on_socket_event(event),
            }
        }
        state.run_sockets();
        state.run_receives();
        state.ready.extend(state.workers.finished());
        Ok(())
    }

    fn submit(&self) -> io::Result<()> {
        self.state.borrow_mut().submit();
        Ok(())
    }

    fn completions(&self) -> Completions<'_> {
        Completions::new(self, self.state.borrow().ready.len())
    }
}

impl CompletionQueue for Epoll {
    fn pop(&self) -> Option<Completion<'_>> {
        let State { ready, descriptors, closable, .. } = &mut *self.state.borrow_mut();
        let (key, completion) = ready.pop_front()?;
        let Some(key) = key else { return Some(completion) };
        let ends_op = match &completion {
            Completion::Accepted { is_armed, .. } => !is_armed,
            Completion::Received { bytes, is_armed, .. } => {
                descriptors.record_received(key, bytes.len());
                if !is_armed {
                    descriptors.receive_ended(key);
                }
                !is_armed
            }
            Completion::ReceiveStopped { .. } => {
                descriptors.receive_ended(key);
                true
            }
            Completion::EndOfStream { .. } | Completion::ReceiveFailed { .. } => {
                descriptors.clear_barrier(key);
                descriptors.receive_ended(key);
                true
            }
            Completion::Closed { .. } => {
                descriptors.close_ended(key);
                false
            }
            _ => true,
        };
        if ends_op && descriptors.op_ended(key) {
            closable.push(key);
        }
        Some(completion)
    }
}
