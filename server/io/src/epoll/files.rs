//! File operations as blocking system calls on worker threads.
//!
//! The token selects the worker, so each WAL lane has its own thread and a commit never queues behind a
//! snapshot. The caller bounds the queues by keeping one operation in flight per lane.

use std::io::{self, IoSlice};
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;
use std::time::Instant;

use rustix::fs::fsync;
use rustix::io::{ReadWriteFlags, pread, pwritev2};

use super::Epoll;
use crate::descriptor::Key;
use crate::driver::CREATE_MODE;
use crate::files::transfer_len;
use crate::ring::DROP_TIMEOUT;
use crate::storage::LogDisk;
use crate::{AlignedBuf, Completion, Durability, File, FileIo, OpenMode, Token, Waker};

type Job = Box<dyn FnOnce() -> Finished + Send>;
/// Builds the completion on the driver's thread, because [`Completion`] is not `Send`.
type Finished = Box<dyn FnOnce() -> (Option<Key>, Completion<'static>) + Send>;

pub(super) struct Workers {
    queues: Vec<Sender<Job>>,
    finished: Receiver<Finished>,
    /// Each job owns a clone until it ends. If the process exits, its descriptors outlast its last thread.
    locks: Arc<Vec<Arc<OwnedFd>>>,
}

impl Workers {
    pub(super) fn spawn(waker: &Waker) -> io::Result<Self> {
        let (results, finished) = channel();
        let mut queues = Vec::new();
        for index in 0..LogDisk::TOKENS {
            let (queue, jobs) = channel::<Job>();
            let results = results.clone();
            let waker = waker.clone();
            thread::Builder::new().name(format!("disk-{index}")).spawn(move || {
                while let Ok(job) = jobs.recv()
                    && results.send(job()).is_ok()
                {
                    // Without the wake-up, the result is collected when the wait times out.
                    let _ = waker.wake();
                }
            })?;
            queues.push(queue);
        }
        Ok(Self { queues, finished, locks: Arc::default() })
    }

    pub(super) fn run<T: Send + 'static>(
        &self,
        token: Token,
        file: Option<Key>,
        work: impl FnOnce() -> T + Send + 'static,
        complete: fn(Token, T) -> Completion<'static>,
    ) {
        let locks = Arc::clone(&self.locks);
        let job: Job = Box::new(move || {
            let result = work();
            drop(locks);
            Box::new(move || (file, complete(token, result)))
        });
        let worker = usize::try_from(token.0 % LogDisk::TOKENS).expect("there are few workers");
        self.queues[worker].send(job).expect("workers run until the driver is dropped");
    }

    pub(super) fn finished(&self) -> impl Iterator<Item = (Option<Key>, Completion<'static>)> {
        self.finished.try_iter().map(|finished| finished())
    }
}

impl Drop for Workers {
    /// Waits briefly for the jobs in flight, so that the data directory is normally unlocked afterwards.
    fn drop(&mut self) {
        self.queues.clear();
        let deadline = Instant::now() + DROP_TIMEOUT;
        while self.finished.recv_timeout(deadline.saturating_duration_since(Instant::now())).is_ok() {}
    }
}

impl Epoll {
    fn run_on<T: Send + 'static>(
        &self,
        File(key): File,
        token: Token,
        work: impl FnOnce(&OwnedFd) -> T + Send + 'static,
        complete: fn(Token, T) -> Completion<'static>,
    ) {
        let mut state = self.state.borrow_mut();
        state.descriptors.get_open(key);
        state.descriptors.op_started(key);
        let fd = Arc::clone(state.descriptors.fd(key).expect("the file is open"));
        state.workers.run(token, Some(key), move || work(&fd), complete);
    }
}

impl FileIo for Epoll {
    fn hold_lock(&self, lock: Arc<OwnedFd>) -> io::Result<()> {
        Arc::make_mut(&mut self.state.borrow_mut().workers.locks).push(lock);
        Ok(())
    }

    fn adopt_file(&self, fd: OwnedFd) -> File {
        self.state.borrow_mut().descriptors.insert_file(fd)
    }

    fn duplicate(&self, file: File) -> io::Result<OwnedFd> {
        self.state.borrow().descriptors.duplicate(file)
    }

    fn close_file(&self, file: File, token: Token) {
        let mut state = self.state.borrow_mut();
        if state.descriptors.begin_close(file.0, token) {
            state.closable.push(file.0);
        }
    }

    fn write(
        &self,
        file: File,
        buffer: AlignedBuf,
        range: Range<usize>,
        offset: u64,
        durability: Durability,
        token: Token,
    ) {
        // A bad range must panic here, not on the worker.
        transfer_len(&buffer, &range);
        let flags = match durability {
            Durability::Durable => ReadWriteFlags::DSYNC,
            Durability::Volatile => ReadWriteFlags::empty(),
        };
        let work = move |fd: &OwnedFd| {
            let result = pwritev2(fd, &[IoSlice::new(&buffer[range])], offset, flags);
            (buffer, result.map_err(io::Error::from))
        };
        self.run_on(file, token, work, |token, (buffer, result)| Completion::Written {
            token,
            buffer,
            result,
        });
    }

    fn read(&self, file: File, mut buffer: AlignedBuf, range: Range<usize>, offset: u64, token: Token) {
        transfer_len(&buffer, &range);
        let work = move |fd: &OwnedFd| {
            let result = pread(fd, &mut buffer[range], offset);
            (buffer, result.map_err(io::Error::from))
        };
        self.run_on(file, token, work, |token, (buffer, result)| Completion::Read { token, buffer, result });
    }

    fn sync(&self, file: File, token: Token) {
        self.run_on(file, token, |fd| Ok(fsync(fd)?), |token, result| Completion::Synced { token, result });
    }

    fn open(&self, path: &Path, mode: OpenMode, token: Token) -> io::Result<()> {
        let path = path.to_owned();
        let work = move || Ok(rustix::fs::open(path, mode.flags(), CREATE_MODE)?);
        self.state
            .borrow()
            .workers
            .run(token, None, work, |token, result| Completion::Opened { token, result });
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path, token: Token) -> io::Result<()> {
        let from = from.to_owned();
        let to = to.to_owned();
        let work = || std::fs::rename(from, to);
        self.state
            .borrow()
            .workers
            .run(token, None, work, |token, result| Completion::Renamed { token, result });
        Ok(())
    }

    fn unlink(&self, path: &Path, token: Token) -> io::Result<()> {
        let path = path.to_owned();
        let work = || std::fs::remove_file(path);
        self.state
            .borrow()
            .workers
            .run(token, None, work, |token, result| Completion::Unlinked { token, result });
        Ok(())
    }
}
