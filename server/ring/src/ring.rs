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
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use io_uring::types::{CancelBuilder, Fd, Fixed, SubmitArgs, Timespec};
use io_uring::{IoUring, opcode, squeue};

use crate::aligned::Pinned;
use crate::completion::Token;
use crate::descriptor::{Descriptors, File, Key, Socket};
use crate::doorbell::{Doorbell, DoorbellId, Waker};
use crate::group::BufferGroup;
use crate::op::{Op, OpId, Ops};
use crate::vectored::Vectored;

/// The top two bits of `user_data` encode the kind of completion.
pub(crate) const KIND_MASK: u64 = 0b11 << 62;
pub(crate) const KIND_OP: u64 = 0b00 << 62;
pub(crate) const KIND_DOORBELL: u64 = 0b01 << 62;
pub(crate) const KIND_DOORBELL_FAILED: u64 = 0b10 << 62;
pub(crate) const KIND_IGNORED: u64 = 0b11 << 62;

/// How long `drop` waits for in-flight operations.
const DROP_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of attempts to create a ring on ENOMEM.
const SETUP_ATTEMPTS_MAX: u32 = 10;
const SETUP_RETRY_DELAY: Duration = Duration::from_millis(20);
/// Maximum time to hold back other completions for sends that were expected to complete inline.
const SEND_WAIT_US: u32 = 1_000;
/// Maximum number of pooled messages for vectored sends.
const SPARE_MESSAGES_MAX: usize = 256;

/// Queue and table sizes of a ring.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RingConfig {
    /// Submission queue size, a power of two. Queueing more operations per iteration costs extra system
    /// calls.
    pub submission_entries: u32,
    /// Completion queue size, a power of two. Excess completions go to the kernel's overflow list.
    pub completion_entries: u32,
    /// Size of the registered file table, or 0 to disable it. Registration makes operations on long-lived
    /// files slightly cheaper. Files that do not fit use plain descriptors.
    pub registered_files: u32,
}

impl Default for RingConfig {
    fn default() -> Self {
        Self { submission_entries: 1024, completion_entries: 8192, registered_files: 64 }
    }
}

/// Identifies a group of receive buffers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct GroupId(pub(crate) u16);

/// The result of [`Ring::submit_and_wait`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WaitOutcome {
    /// Completions are ready.
    Ready,
    /// No completions are ready: the wait timed out or was interrupted by a signal.
    Idle,
}

/// An io_uring instance and its in-flight operations.
///
/// All methods take `&self`, so operations can be started while a completion's bytes are borrowed. Store the
/// ring next to the state that its completions modify, not inside it. Each event-loop iteration calls
/// [`submit_and_wait`](Ring::submit_and_wait) and then drains [`completions`](Ring::completions).
///
/// ```
/// use std::time::Duration;
/// use lockstep_ring::{Completion, Ring, RingConfig, Token};
///
/// let ring = Ring::new(RingConfig::default())?;
/// ring.timer(Duration::from_millis(1), Token(7));
/// let mut fired = 0;
/// while fired == 0 {
///     ring.submit_and_wait(Some(Duration::from_millis(100)))?;
///     for completion in ring.completions() {
///         match completion {
///             Completion::TimerFired { token: Token(7) } => fired += 1,
///             other => panic!("unexpected completion: {other:?}"),
///         }
///     }
/// }
/// # Ok::<(), std::io::Error>(())
/// ```
pub struct Ring {
    pub(crate) uring: RefCell<IoUring>,
    pub(crate) ops: RefCell<ManuallyDrop<Ops>>,
    pub(crate) groups: RefCell<ManuallyDrop<Vec<BufferGroup>>>,
    pub(crate) descriptors: RefCell<Descriptors>,
    /// Entries that did not fit in the submission queue, in FIFO order.
    backlog: RefCell<VecDeque<squeue::Entry>>,
    doorbells: RefCell<Vec<Doorbell>>,
    spare_messages: RefCell<Vec<Pinned<Vectored>>>,
    event: Arc<OwnedFd>,
    own_doorbell: Doorbell,
    has_registered_files: bool,
    /// Whether the kernel supports `min_wait_usec` (6.12+): wait for several completions, but accept one
    /// after a timeout.
    has_min_wait: bool,
    /// Number of queued sends that are expected to complete within the next wait.
    pub(crate) inline_sends: Cell<u32>,
    /// Number of `submit_and_wait` calls so far.
    pub(crate) iterations: Cell<u64>,
    pub(crate) is_dropping: Cell<bool>,
    /// The kernel binds the ring to the thread that created it.
    not_send: PhantomData<*const ()>,
}

impl Ring {
    /// Creates a ring for the calling thread.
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
        if config.registered_files > 0 {
            uring.submitter().register_files_sparse(config.registered_files)?;
        }
        let has_min_wait = uring.params().is_feature_min_timeout();
        // SAFETY: the descriptor is open as long as `uring`, which outlives this borrow.
        let ring_fd = unsafe { BorrowedFd::borrow_raw(uring.as_raw_fd()) };
        let ring_fd = Arc::new(ring_fd.try_clone_to_owned()?);
        let event = Arc::new(rustix::event::eventfd(0, rustix::event::EventfdFlags::CLOEXEC)?);
        let ring = Self {
            uring: RefCell::new(uring),
            ops: RefCell::new(ManuallyDrop::new(Ops::default())),
            groups: RefCell::new(ManuallyDrop::new(Vec::new())),
            descriptors: RefCell::new(Descriptors::new(config.registered_files)),
            backlog: RefCell::new(VecDeque::new()),
            doorbells: RefCell::new(Vec::new()),
            spare_messages: RefCell::new(Vec::new()),
            event,
            own_doorbell: Doorbell { ring_fd },
            has_registered_files: config.registered_files > 0,
            has_min_wait,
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

    /// Adds a group of `count` receive buffers (a power of two, at most 32,768) of `size` bytes each.
    ///
    /// # Errors
    ///
    /// Fails if there are too many groups or the kernel rejects the registration.
    pub fn add_buffer_group(&self, count: u16, size: u32) -> io::Result<GroupId> {
        let group = BufferGroup::new(count, size);
        let mut groups = self.groups.borrow_mut();
        let id = u16::try_from(groups.len()).map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))?;
        let uring = self.uring.borrow();
        // SAFETY: the slots are `count` page-aligned entries. Moving the group into the table does not move
        // its memory, which lives until the ring is dropped (or is leaked with it).
        unsafe { uring.submitter().register_buf_ring_with_flags(group.slots_address(), count, id, 0)? };
        group.provide_all();
        groups.push(group);
        Ok(GroupId(id))
    }

    /// Takes ownership of a stream socket or listener. It should be in blocking mode; the ring never blocks
    /// on it.
    ///
    /// Sockets are not registered. When a process is killed, the kernel closes registered files about 30 ms
    /// late (measured on 6.18), which would delay failure detection by its peers.
    pub fn adopt_socket(&self, fd: OwnedFd) -> Socket {
        self.descriptors.borrow_mut().insert_socket(fd)
    }

    /// Takes ownership of a file or directory.
    pub fn adopt_file(&self, fd: OwnedFd) -> File {
        let raw = fd.as_raw_fd();
        let mut descriptors = self.descriptors.borrow_mut();
        let file = descriptors.insert_file(fd);
        if let Some(index) = descriptors.registered_free.pop() {
            // Registration is only an optimization. Fall back to the plain descriptor.
            if self.uring.borrow().submitter().register_files_update(index, &[raw]).is_ok() {
                descriptors.get_open(file.0).registered = Some(index);
            } else {
                descriptors.registered_free.push(index);
            }
        }
        file
    }

    /// Releases ownership of a socket. Returns `None` and does nothing if it has an operation in flight.
    pub fn detach_socket(&self, socket: Socket) -> Option<OwnedFd> {
        self.descriptors.borrow_mut().detach(socket.0)
    }

    /// Calls `f` with the socket's descriptor, for example to read its address or options. Returns `None`
    /// once the close has been submitted. `f` must not call into the ring.
    pub fn with_socket<R>(&self, socket: Socket, f: impl FnOnce(BorrowedFd<'_>) -> R) -> Option<R> {
        self.descriptors.borrow().fd(socket.0).map(|fd| f(fd.as_fd()))
    }

    /// Cancels the socket's in-flight operations and closes it. Its last completion is
    /// [`Completion::Closed`](crate::Completion::Closed).
    ///
    /// Closing with unread data sends a TCP reset, which may discard the last bytes sent. To ensure delivery,
    /// first shut down the write half and read to end of stream.
    pub fn close(&self, socket: Socket, token: Token) {
        if self.descriptors.borrow_mut().begin_close(socket.0, token) {
            self.start_close(socket.0);
        } else {
            self.cancel_all_on(socket.0);
        }
    }

    /// Closes the file after its in-flight operations complete.
    pub fn close_file(&self, file: File, token: Token) {
        if self.descriptors.borrow_mut().begin_close(file.0, token) {
            self.start_close(file.0);
        }
    }

    pub(crate) fn start_close(&self, key: Key) {
        let (fd, registered) = self.descriptors.borrow_mut().take_for_close(key);
        if let Some(index) = registered {
            let close = opcode::Close::new(Fixed(index)).build();
            // SAFETY: the entry refers to no memory.
            unsafe { self.start(Op::Close { descriptor: key }, close) };
        }
        let close = opcode::Close::new(Fd(std::os::fd::IntoRawFd::into_raw_fd(fd))).build();
        // SAFETY: the entry refers to no memory, and it takes ownership of the descriptor.
        unsafe { self.start(Op::Close { descriptor: key }, close) };
    }

    fn cancel_all_on(&self, key: Key) {
        let descriptors = self.descriptors.borrow();
        let Some(fd) = descriptors.fd(key) else { return };
        let cancel = opcode::AsyncCancel2::new(CancelBuilder::fd(Fd(fd.as_raw_fd())).all()).build();
        // SAFETY: the entry refers to no memory.
        unsafe { self.push(cancel.user_data(KIND_IGNORED)) };
    }

    /// Requests cancellation of an operation. Its final completion carries `ECANCELED`, or the normal result
    /// if it had already finished.
    pub fn cancel(&self, id: OpId) {
        if let Some(op) = self.ops.borrow_mut().get_mut(id) {
            // A cancelled partial send reports the bytes sent instead of ECANCELED, and must not be resumed.
            if let Op::Send { is_cancelled, .. } | Op::SendVectored { is_cancelled, .. } = op {
                *is_cancelled = true;
            }
            let cancel = opcode::AsyncCancel::new(id.user_data()).build();
            // SAFETY: the entry refers to no memory.
            unsafe { self.push(cancel.user_data(KIND_IGNORED)) };
        }
    }

    /// Yields [`Completion::TimerFired`](crate::Completion::TimerFired) once `after` has elapsed. For a
    /// single deadline, the wait timeout is cheaper.
    pub fn timer(&self, after: Duration, token: Token) -> OpId {
        let after = Pinned::new(timespec(after));
        let entry = opcode::Timeout::new(after.as_ptr()).build();
        // SAFETY: the operation owns the pinned timespec.
        unsafe { self.start(Op::Timer { token, after }, entry) }
    }

    /// Returns this ring's doorbell, for use by other rings.
    pub fn doorbell(&self) -> Doorbell {
        self.own_doorbell.clone()
    }

    /// Registers another ring's doorbell for the lifetime of this ring.
    pub fn connect_doorbell(&self, doorbell: Doorbell) -> DoorbellId {
        let mut doorbells = self.doorbells.borrow_mut();
        let id = u32::try_from(doorbells.len()).expect("fewer doorbells than 2^32");
        doorbells.push(doorbell);
        DoorbellId(id)
    }

    /// Makes the target ring yield [`Completion::DoorbellRang`](crate::Completion::DoorbellRang) with
    /// `payload`.
    ///
    /// The message is sent with the next submission and yields a local completion only on failure. If the
    /// target ring has been dropped, the message is silently lost; watch for its thread's exit to detect
    /// that.
    pub fn ring_doorbell(&self, doorbell: DoorbellId, payload: u32) {
        let target = Fd(self.doorbells.borrow()[doorbell.0 as usize].ring_fd.as_raw_fd());
        let entry = opcode::MsgRingData::new(target, 0, KIND_DOORBELL | u64::from(payload), None).build();
        let entry =
            entry.flags(squeue::Flags::SKIP_SUCCESS).user_data(KIND_DOORBELL_FAILED | u64::from(doorbell.0));
        // SAFETY: the entry refers to no memory, and the doorbell's descriptor is kept in the ring's table.
        unsafe { self.push(entry) };
    }

    /// A handle that wakes this ring from any thread.
    pub fn waker(&self) -> Waker {
        Waker { event: Arc::clone(&self.event) }
    }

    pub(crate) fn arm_waker(&self) {
        let counter = Pinned::new(0_u64);
        let entry = opcode::Read::new(Fd(self.event.as_raw_fd()), counter.as_ptr().cast(), 8).build();
        // SAFETY: the operation owns the counter, which has space for the 8 bytes read.
        unsafe { self.start(Op::Wake { counter }, entry) };
    }

    /// Submits all queued operations and waits for a completion or the timeout, in one system call.
    ///
    /// A timeout of `None` waits indefinitely. The call does not wait if completions are already pending.
    ///
    /// A send completes inline if the socket buffer has space. On Linux 6.12+, such completions do not end
    /// the wait, which saves an iteration. A send that unexpectedly blocks delays other completions by at
    /// most 1 ms. Its socket is then excluded from this optimization until one of its sends completes inline
    /// again.
    ///
    /// # Errors
    ///
    /// Returns fatal `io_uring_enter` errors, after which the ring is unusable.
    pub fn submit_and_wait(&self, timeout: Option<Duration>) -> io::Result<WaitOutcome> {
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
        let outcome = self.uring.borrow().submitter().submit_with_args(want, &arguments);
        self.flush_backlog();
        match outcome {
            Err(error) if is_fatal(&error) => Err(error),
            _ if self.has_completions() => Ok(WaitOutcome::Ready),
            _ => Ok(WaitOutcome::Idle),
        }
    }

    /// Submits all queued operations without waiting. Useful before a long computation.
    ///
    /// Submitted sends count towards the next wait, and completions are delivered after it.
    ///
    /// # Errors
    ///
    /// Same as [`Ring::submit_and_wait`].
    pub fn submit(&self) -> io::Result<()> {
        self.flush_backlog();
        let outcome = self.uring.borrow().submitter().submit();
        self.flush_backlog();
        match outcome {
            Err(error) if is_fatal(&error) => Err(error),
            _ => Ok(()),
        }
    }

    fn has_completions(&self) -> bool {
        let mut uring = self.uring.borrow_mut();
        !uring.completion().is_empty() || uring.submission().cq_overflow()
    }

    /// Records how much unread data each socket holds, so that [`Ring::receive_barrier_reached`] can report
    /// when all of it has been delivered. Replaces any previous barrier.
    ///
    /// Returns `false` and does nothing if completions are pending, so drain them first. Costs one `FIONREAD`
    /// per socket; use it only before acting on the absence of a message.
    #[must_use]
    pub fn set_receive_barrier(&self) -> bool {
        // The barrier is exact. With DEFER_TASKRUN, the kernel reads from sockets only during this thread's
        // system calls. With no completions pending, each byte is therefore either delivered or still in its
        // socket.
        if self.has_completions() {
            return false;
        }
        self.descriptors.borrow_mut().set_barrier(|fd| rustix::io::ioctl_fionread(fd).unwrap_or(0));
        true
    }

    /// Whether [`Ring::completions`] has delivered all bytes that arrived before the last
    /// [`Ring::set_receive_barrier`].
    ///
    /// Sockets that have since ended, closed or been detached are ignored. A socket without an armed receive
    /// holds back the barrier until it is re-armed and delivers its data.
    pub fn receive_barrier_reached(&self) -> bool {
        self.descriptors.borrow().behind_barrier() == 0
    }

    /// Whether `socket` still has undelivered bytes from before the receive barrier.
    pub fn is_behind_barrier(&self, socket: Socket) -> bool {
        self.descriptors.borrow_mut().is_behind_barrier(socket.0)
    }

    /// Number of in-flight operations, including the internal read on the waker's eventfd.
    pub fn ops_in_flight(&self) -> usize {
        self.ops.borrow().in_flight()
    }

    /// Puts an operation into the table, then queues its entry.
    ///
    /// # Safety
    ///
    /// All memory that the entry refers to must be owned by the operation and keep its address when the operation
    /// moves, or be a buffer group's.
    pub(crate) unsafe fn start(&self, op: Op, entry: squeue::Entry) -> OpId {
        if let Some(key) = op.descriptor() {
            self.descriptors.borrow_mut().op_started(key);
        }
        let id = self.ops.borrow_mut().insert(op);
        // SAFETY: by this function's contract the memory is owned by the table now, until the last completion.
        unsafe { self.push(entry.user_data(KIND_OP | id.user_data())) };
        id
    }

    /// Queues an entry. If the queue is full, submits it first, and falls back to the backlog if it is still
    /// full.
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
            // A persistent error is reported by the next `submit_and_wait`.
            let _ = uring.submit();
            // SAFETY: guaranteed by the caller.
            if unsafe { uring.submission().push(&entry) }.is_ok() {
                return;
            }
        }
        backlog.push_back(entry);
    }

    fn flush_backlog(&self) {
        let mut backlog = self.backlog.borrow_mut();
        let mut uring = self.uring.borrow_mut();
        while let Some(entry) = backlog.front() {
            // SAFETY: the caller of `push` guaranteed that the entry's memory outlives the operation.
            if unsafe { uring.submission().push(entry) }.is_err() {
                return;
            }
            backlog.pop_front();
        }
    }

    /// Resolves an open descriptor to its registered index or raw fd.
    pub(crate) fn target(&self, key: Key) -> Target {
        let mut descriptors = self.descriptors.borrow_mut();
        if let Some(index) = descriptors.get_open(key).registered {
            return Target::Registered(index);
        }
        Target::Plain(descriptors.fd(key).map_or(-1, AsRawFd::as_raw_fd))
    }

    /// Like `target`, but for an in-flight operation, whose descriptor may have a close pending.
    pub(crate) fn target_of_op(&self, key: Key) -> Target {
        Target::Plain(self.descriptors.borrow().fd(key).map_or(-1, AsRawFd::as_raw_fd))
    }

    pub(crate) fn recycle_buffer(&self, group: GroupId, buffer_id: u16) {
        self.groups.borrow()[usize::from(group.0)].provide(buffer_id);
    }

    pub(crate) fn group_buffer_size(&self, group: GroupId) -> u32 {
        self.groups.borrow()[usize::from(group.0)].size()
    }

    pub(crate) fn spare_message(&self) -> Pinned<Vectored> {
        self.spare_messages.borrow_mut().pop().unwrap_or_else(|| Pinned::new(Vectored::new()))
    }

    pub(crate) fn return_message(&self, message: Pinned<Vectored>) {
        let mut spare = self.spare_messages.borrow_mut();
        if spare.len() < SPARE_MESSAGES_MAX {
            spare.push(message);
        }
    }
}

/// Longer timeouts are clamped to this value.
const WAIT_MAX: Duration = Duration::from_secs(3600 * 24 * 365);

/// How an SQE refers to a descriptor.
pub(crate) enum Target {
    Plain(i32),
    Registered(u32),
}

/// Builds an SQE for either kind of [`Target`].
macro_rules! entry_on {
    ($target:expr, |$fd:ident| $entry:expr) => {
        match $target {
            $crate::ring::Target::Plain(raw) => {
                let $fd = io_uring::types::Fd(raw);
                $entry
            }
            $crate::ring::Target::Registered(index) => {
                let $fd = io_uring::types::Fixed(index);
                $entry
            }
        }
    };
}
pub(crate) use entry_on;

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
        if self.has_registered_files {
            // Close registered files now. On failure, the kernel closes them later.
            let _ = self.uring.borrow().submitter().unregister_files();
        }
        if self.ops_in_flight() > 0 {
            // Leak the memory, because the kernel may still access it. Closing the descriptors is safe, since
            // the kernel holds its own file references.
            return;
        }
        let mut groups = self.groups.borrow_mut();
        for id in 0..groups.len() {
            if let Ok(id) = u16::try_from(id) {
                // No receives are in flight, so a failure to unregister is harmless.
                let _ = self.uring.borrow().submitter().unregister_buf_ring(id);
            }
        }
        // SAFETY: nothing is in flight, so the kernel writes to no buffer; the groups are not used after this.
        unsafe { ManuallyDrop::drop(&mut groups) };
        // SAFETY: as above for the table, which is empty; it is not used after this.
        unsafe { ManuallyDrop::drop(&mut self.ops.borrow_mut()) };
    }
}
