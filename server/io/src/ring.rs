//! Ring setup, submission and teardown.
//!
//! The ring owns all memory that the kernel may access until the final completion is reaped. Dropping the
//! ring cancels all operations and waits for them; on timeout, their memory is leaked. `Ring` is `!Send`
//! because it uses SINGLE_ISSUER.
#![allow(unsafe_code)]

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::marker::PhantomData;
use std::mem::ManuallyDrop;
use std::os::fd::{AsRawFd, IntoRawFd};
use std::time::{Duration, Instant};

use io_uring::types::{CancelBuilder, Fd, SubmitArgs, Timespec};
use io_uring::{EnterFlags, IoUring, opcode, squeue};

use crate::aligned::Pinned;
use crate::descriptor::{Descriptors, Key};
use crate::driver::{Completions, Driver, GroupId};
use crate::group::BufferGroup;
use crate::op::{Op, OpId, Ops};
use crate::waker::Waker;

/// The `user_data` of entries whose completion is discarded. No operation has this id.
pub(crate) const IGNORED: u64 = u64::MAX;

/// How long `drop` waits for in-flight operations.
pub(crate) const DROP_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of attempts to create a ring on ENOMEM.
const SETUP_ATTEMPTS_MAX: u32 = 10;
const SETUP_RETRY_DELAY: Duration = Duration::from_millis(20);
/// Maximum time to hold back other completions for sends that were expected to complete inline.
const SEND_WAIT_US: u32 = 1_000;

/// Queue and table sizes of a ring.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RingConfig {
    /// Submission queue size, a power of two. Queueing more operations per iteration costs extra system
    /// calls.
    pub submission_entries: u32,
    /// Completion queue size, a power of two. Excess completions go to the kernel's overflow list.
    pub completion_entries: u32,
}

impl Default for RingConfig {
    fn default() -> Self {
        Self { submission_entries: 1024, completion_entries: 8192 }
    }
}

/// An io_uring instance and its in-flight operations.
pub struct Ring {
    pub(crate) uring: RefCell<IoUring>,
    pub(crate) ops: RefCell<ManuallyDrop<Ops>>,
    pub(crate) groups: RefCell<ManuallyDrop<Vec<BufferGroup>>>,
    pub(crate) descriptors: RefCell<Descriptors>,
    /// Entries that did not fit in the submission queue, in FIFO order.
    backlog: RefCell<VecDeque<squeue::Entry>>,
    waker: Waker,
    /// Whether the kernel supports `min_wait_usec` (6.12+): wait for several completions, but accept one
    /// after a timeout.
    has_min_wait: bool,
    /// `NO_IOWAIT`, if the kernel supports it (6.15+). Receives are always in flight, so the kernel would
    /// otherwise report an idle thread as waiting for a disk.
    wait_flags: EnterFlags,
    /// Number of queued sends that are expected to complete within the next wait.
    pub(crate) inline_sends: Cell<u32>,
    /// Number of `submit_and_wait` calls so far.
    pub(crate) iterations: Cell<u64>,
    pub(crate) is_dropping: Cell<bool>,
    /// The kernel binds the ring to the thread that created it.
    not_send: PhantomData<*const ()>,
}

impl Ring {
    /// Creates a ring for the calling thread. Its kernel workers use the CPUs that this thread has now.
    ///
    /// Retries briefly on ENOMEM, because the kernel is slow to release the memory of recently closed rings
    /// (the probe's, or a killed process's).
    ///
    /// # Errors
    ///
    /// Returns the error of the failed system call. [`probe`](crate::probe) gives a detailed diagnosis.
    pub fn new(config: RingConfig) -> io::Result<Self> {
        let mut attempts = 1;
        let uring = loop {
            match Self::build(config) {
                Err(error) if error.raw_os_error() == Some(libc::ENOMEM) && attempts < SETUP_ATTEMPTS_MAX => {
                    attempts += 1;
                    std::thread::sleep(SETUP_RETRY_DELAY);
                }
                outcome => break outcome?,
            }
        };
        // A failure affects only where the workers run.
        let _ = confine_workers(&uring);
        let has_min_wait = uring.params().is_feature_min_timeout();
        let mut wait_flags = EnterFlags::empty();
        wait_flags.set(EnterFlags::NO_IOWAIT, uring.params().is_feature_no_iowait());
        let ring = Self {
            uring: RefCell::new(uring),
            ops: RefCell::new(ManuallyDrop::new(Ops::default())),
            groups: RefCell::new(ManuallyDrop::new(Vec::new())),
            descriptors: RefCell::new(Descriptors::new()?),
            backlog: RefCell::new(VecDeque::new()),
            waker: Waker::new()?,
            has_min_wait,
            wait_flags,
            inline_sends: Cell::new(0),
            iterations: Cell::new(0),
            is_dropping: Cell::new(false),
            not_send: PhantomData,
        };
        ring.arm_waker();
        Ok(ring)
    }

    fn build(config: RingConfig) -> io::Result<IoUring> {
        IoUring::builder()
            .setup_single_issuer()
            .setup_defer_taskrun()
            .setup_taskrun_flag()
            .setup_submit_all()
            .setup_clamp()
            .setup_cqsize(config.completion_entries.max(config.submission_entries))
            .dontfork()
            .build(config.submission_entries)
    }

    pub(crate) fn start_close(&self, key: Key) {
        let is_socket = self.descriptors.borrow_mut().is_socket(key);
        let fd = self.descriptors.borrow_mut().take_for_close(key);
        let close = opcode::Close::new(Fd(fd.into_raw_fd())).build();
        let op = Op::Close { descriptor: key };
        // SAFETY: the entry refers to no memory, and it takes ownership of the descriptor.
        unsafe { if is_socket { self.start(op, close) } else { self.start_on_worker(op, close) } }
    }

    /// Cancels by id. To cancel by descriptor, the kernel would scan the operations of all sockets.
    pub(crate) fn cancel_all_on(&self, key: Key) {
        for id in self.descriptors.borrow_mut().op_ids(key) {
            let cancel = opcode::AsyncCancel::new(id.user_data()).build();
            // SAFETY: the entry refers to no memory.
            unsafe { self.push(cancel.user_data(IGNORED)) };
        }
    }

    pub(crate) fn arm_waker(&self) {
        let counter = Pinned::new(0_u64);
        let entry = opcode::Read::new(Fd(self.waker.event.as_raw_fd()), counter.as_ptr().cast(), 8).build();
        // SAFETY: the operation owns the counter, which has space for the 8 bytes read.
        unsafe { self.start(Op::Wake { counter }, entry) };
    }

    pub(crate) fn has_completions(&self) -> bool {
        let mut uring = self.uring.borrow_mut();
        !uring.completion().is_empty() || uring.submission().cq_overflow()
    }

    /// Number of in-flight operations, including the internal read on the waker's eventfd.
    fn ops_in_flight(&self) -> usize {
        self.ops.borrow().in_flight()
    }

    /// Puts an operation into the table, then queues its entry.
    ///
    /// # Safety
    ///
    /// All memory that the entry refers to must be owned by the operation and keep its address when the
    /// operation moves, or be a buffer group's.
    pub(crate) unsafe fn start(&self, op: Op, entry: squeue::Entry) {
        // SAFETY: guaranteed by the caller.
        unsafe { self.start_with_id(op, entry) };
    }

    /// Like [`Ring::start`], but the operation runs on a kernel worker. Every file operation must.
    ///
    /// The kernel would otherwise first try it on this thread. That attempt is meant not to block, but it waits
    /// for a slot in the device's queue, and on some kernels for the file system's journal.
    ///
    /// # Safety
    ///
    /// As for [`Ring::start`].
    pub(crate) unsafe fn start_on_worker(&self, op: Op, entry: squeue::Entry) {
        // SAFETY: guaranteed by the caller.
        unsafe { self.start(op, entry.flags(squeue::Flags::ASYNC)) };
    }

    /// Like [`Ring::start`], but returns the id with which to cancel the operation.
    ///
    /// # Safety
    ///
    /// As for [`Ring::start`].
    pub(crate) unsafe fn start_with_id(&self, op: Op, entry: squeue::Entry) -> OpId {
        let descriptor = op.descriptor();
        let id = self.ops.borrow_mut().insert(op);
        if let Some(key) = descriptor {
            let mut descriptors = self.descriptors.borrow_mut();
            descriptors.op_started(key);
            descriptors.op_ids(key).push(id);
        }
        // SAFETY: by this function's contract the memory is owned by the table now, until the last
        // completion.
        unsafe { self.push(entry.user_data(id.user_data())) };
        id
    }

    /// Queues an entry. If the queue is full, the entry waits in the backlog: submitting now would leave
    /// completions pending, which prevents setting a receive barrier.
    ///
    /// # Safety
    ///
    /// As for [`Ring::start`].
    pub(crate) unsafe fn push(&self, entry: squeue::Entry) {
        let mut backlog = self.backlog.borrow_mut();
        if backlog.is_empty() {
            let mut uring = self.uring.borrow_mut();
            // SAFETY: guaranteed by the caller.
            if unsafe { uring.submission().push(&entry) }.is_ok() {
                return;
            }
        }
        backlog.push_back(entry);
    }

    /// Moves the backlog into the submission queue, submitting whenever that is full.
    fn flush_backlog(&self) {
        let mut backlog = self.backlog.borrow_mut();
        let mut uring = self.uring.borrow_mut();
        while let Some(entry) = backlog.front() {
            // SAFETY: the caller of `push` guaranteed that the entry's memory outlives the operation.
            if unsafe { uring.submission().push(entry) }.is_ok() {
                backlog.pop_front();
            } else if !matches!(uring.submit(), Ok(1..)) {
                // The caller's own submission reports a persistent error.
                return;
            }
        }
    }

    /// Collects the completions that a wait left behind. Recent kernels run only a few deferred tasks per
    /// call unless more are requested, so peer and disk completions would queue behind busy clients.
    fn run_deferred_tasks(&self, inline_sends: usize) {
        let mut uring = self.uring.borrow_mut();
        if uring.completion().len() >= inline_sends + DEFERRED_TASKS_PER_CALL {
            let want = uring.completion().capacity();
            let no_wait = Timespec::new();
            // This normally times out. The next wait reports a persistent error.
            let _ = uring.submitter().submit_with_args(want, &SubmitArgs::new().timespec(&no_wait));
        }
    }

    /// Resolves an open descriptor.
    pub(crate) fn target(&self, key: Key) -> Fd {
        self.descriptors.borrow_mut().get_open(key);
        self.target_of_op(key)
    }

    /// Like `target`, but for an in-flight operation, whose descriptor may have a close pending.
    pub(crate) fn target_of_op(&self, key: Key) -> Fd {
        Fd(self.descriptors.borrow().fd(key).map_or(-1, AsRawFd::as_raw_fd))
    }

    pub(crate) fn recycle_buffer(&self, group: GroupId, buffer_id: u16) {
        self.groups.borrow()[usize::from(group.0)].provide(buffer_id);
    }

    pub(crate) fn group_buffer_size(&self, group: GroupId) -> u32 {
        self.groups.borrow()[usize::from(group.0)].size()
    }
}

impl Driver for Ring {
    fn waker(&self) -> Waker {
        self.waker.clone()
    }

    /// A send completes inline if the socket buffer has space. On Linux 6.12+, such completions do not end
    /// the wait, which saves an iteration. A send that unexpectedly blocks delays other completions by at
    /// most 1 ms. Its socket is then excluded from this optimization until one of its sends completes inline
    /// again.
    fn submit_and_wait(&self, timeout: Option<Duration>) -> io::Result<()> {
        self.flush_backlog();
        let has_completions = self.has_completions();
        let timeout = if has_completions { Some(Duration::ZERO) } else { timeout.map(|t| t.min(WAIT_MAX)) };
        let time = timespec(timeout.unwrap_or_default());
        let arguments = SubmitArgs::new();
        let arguments = if timeout.is_some() { arguments.timespec(&time) } else { arguments };
        let sends = self.inline_sends.take();
        self.iterations.set(self.iterations.get() + 1);
        // Capped at the overall timeout.
        let send_wait_us = timeout.map_or(SEND_WAIT_US, |timeout| {
            u32::try_from(timeout.as_micros()).map_or(SEND_WAIT_US, |us| us.min(SEND_WAIT_US))
        });
        let (want, arguments) = if self.has_min_wait && sends > 0 && send_wait_us > 0 {
            (1 + sends as usize, arguments.min_wait_usec(send_wait_us))
        } else {
            (1, arguments)
        };
        let outcome =
            self.uring.borrow().submitter().submit_with_args_and_flags(want, &arguments, self.wait_flags);
        self.run_deferred_tasks(sends as usize);
        self.flush_backlog();
        match outcome {
            Err(error) if is_fatal(&error) => Err(error),
            _ => Ok(()),
        }
    }

    fn submit(&self) -> io::Result<()> {
        self.flush_backlog();
        let outcome = self.uring.borrow().submitter().submit();
        self.flush_backlog();
        match outcome {
            Err(error) if is_fatal(&error) => Err(error),
            _ => Ok(()),
        }
    }

    fn completions(&self) -> Completions<'_> {
        Completions::new(self, self.uring.borrow_mut().completion().len())
    }
}

/// The kernel's `IO_LOCAL_TW_DEFAULT_MAX`.
const DEFERRED_TASKS_PER_CALL: usize = 20;

/// Longer timeouts are clamped to this value.
const WAIT_MAX: Duration = Duration::from_secs(3600 * 24 * 365);

/// Gives the calling thread's kernel workers its affinity. They do not inherit it, as other threads do.
fn confine_workers(uring: &IoUring) -> io::Result<()> {
    // SAFETY: all zeros is the empty set.
    let mut cpus: libc::cpu_set_t = unsafe { std::mem::zeroed() };
    // SAFETY: the size is that of the set.
    if unsafe { libc::sched_getaffinity(0, size_of_val(&cpus), &mut cpus) } != 0 {
        return Err(io::Error::last_os_error());
    }
    uring.submitter().register_iowq_aff(&cpus)
}

/// Whether an `io_uring_enter` error is permanent. Timeouts, signals and temporary resource exhaustion are
/// not.
fn is_fatal(error: &io::Error) -> bool {
    !matches!(
        error.raw_os_error(),
        Some(libc::ETIME | libc::EINTR | libc::EAGAIN | libc::EBUSY | libc::ENOMEM)
    )
}

fn timespec(duration: Duration) -> Timespec {
    Timespec::new().sec(duration.as_secs()).nsec(duration.subsec_nanos())
}

impl Drop for Ring {
    fn drop(&mut self) {
        self.is_dropping.set(true);
        let deadline = Instant::now() + DROP_TIMEOUT;
        while self.ops_in_flight() > 0 && Instant::now() < deadline {
            // Queued operations must be submitted before they can be cancelled. They may run instead, as if
            // the drop had happened slightly later.
            if self.submit_and_wait(Some(Duration::ZERO)).is_err() {
                break;
            }
            let pause = Timespec::new().nsec(10_000_000);
            // Ignore the result: only a completion proves that an operation has ended.
            let _ = self.uring.borrow().submitter().register_sync_cancel(Some(pause), CancelBuilder::any());
            for completion in self.completions() {
                drop(completion);
            }
            if self.ops_in_flight() > 0 && self.submit_and_wait(Some(Duration::from_millis(10))).is_err() {
                break;
            }
        }
        if self.ops_in_flight() > 0 {
            // Leak the memory, because the kernel may still access it. The lock stays registered; see
            // `FileIo::hold_lock`.
            self.descriptors.borrow_mut().leak_busy_files();
            return;
        }
        // Release the lock now. This fails if there is none. Otherwise the kernel would release it later.
        let _ = self.uring.borrow().submitter().unregister_files();
        let mut groups = self.groups.borrow_mut();
        for id in 0..groups.len() {
            if let Ok(id) = u16::try_from(id) {
                // No receives are in flight, so a failure to unregister is harmless.
                let _ = self.uring.borrow().submitter().unregister_buf_ring(id);
            }
        }
        // SAFETY: nothing is in flight, so the kernel writes to no buffer; the groups are not used after
        // this.
        unsafe { ManuallyDrop::drop(&mut groups) };
        // SAFETY: as above for the table, which is empty; it is not used after this.
        unsafe { ManuallyDrop::drop(&mut self.ops.borrow_mut()) };
    }
}
