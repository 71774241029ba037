//! A disk whose durable writes take a millisecond longer, for nodes that know nothing of it.
//!
//! It is a file system of this process (FUSE) that passes everything on to a directory, and holds the answer to a durable write back.
//! Invariant: a write that was answered is as durable as on the disk beneath. The mount is seen by this thread and by the processes that
//! it starts alone, and ends with them, also if they are killed. Deliberately absent: links, permissions, and whatever else no node needs.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{File, Metadata, OpenOptions};
use std::io::{self, IoSlice};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use fuser::{
    BackgroundSession, BsdFileFlags, Config, FileAttr, FileHandle, FileType, Filesystem, FopenFlags,
    Generation, INodeNo, InitFlags, KernelConfig, LockOwner, OpenAccMode, OpenFlags, Owner, RenameFlags,
    ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyStatfs,
    ReplyWrite, Request, TimeOrNow, WriteFlags,
};
use lockstep_local::cleanup;
use rustix::fs::{AtFlags, Mode, OFlags};
use rustix::io::ReadWriteFlags;
use rustix::mount::{MountPropagationFlags, mount_change};
use rustix::thread::UnshareFlags;
use tempfile::TempDir;

/// How much longer a durable write takes.
const DELAY: Duration = Duration::from_millis(1);
/// Requests that are served at a time: more than there are nodes, so that none waits for the delay of another.
const THREADS: usize = 12;
/// How long the kernel may remember names and sizes; nobody else changes them.
const REMEMBERED: Duration = Duration::from_secs(1);

/// A mounted disk; it goes with its value.
pub(super) struct SlowDisk {
    mounted: PathBuf,
    // Before the directory that it is in.
    _session: BackgroundSession,
    _place: TempDir,
}

impl SlowDisk {
    /// Mounts the slow disk in a directory, which also takes the files.
    pub(super) fn mount(place: TempDir) -> anyhow::Result<SlowDisk> {
        cleanup::register_directory(place.path().to_owned());
        let [beneath, mounted] = ["beneath", "mounted"].map(|name| place.path().join(name));
        std::fs::create_dir(&beneath).and_then(|()| std::fs::create_dir(&mounted)).context("no directory")?;
        enter_own_mounts().context(
            "a slower disk is a file system of this program, which only root may mount; run this as root, or by `unshare \
             --map-root-user --mount`",
        )?;
        let mut config = Config::default();
        (config.n_threads, config.clone_fd) = (Some(THREADS), true);
        let files = Files::new(&beneath).context("the directory beneath cannot be opened")?;
        let session = fuser::spawn_mount(files, &mounted, &config)
            .context("no FUSE file system can be mounted here")?;
        Ok(SlowDisk { mounted, _session: session, _place: place })
    }

    /// The processor time that this file system takes from the nodes for a durable write, in us.
    pub(super) fn write_us(&self) -> io::Result<f64> {
        const WRITES: u32 = 500;
        let (file, block) = (tempfile::NamedTempFile::new_in(&self.mounted)?, [0; 4_096]);
        let before_us = super::bench::own_us();
        for _ in 0..WRITES {
            rustix::io::pwritev2(&file, &[IoSlice::new(&block)], 0, ReadWriteFlags::DSYNC)?;
        }
        Ok((super::bench::own_us() - before_us) / f64::from(WRITES))
    }

    /// Where it is mounted.
    pub(super) fn path(&self) -> &Path {
        &self.mounted
    }

    /// A directory on it.
    pub(super) fn directory(&self) -> anyhow::Result<TempDir> {
        tempfile::tempdir_in(&self.mounted).context("the slower disk takes no directory")
    }
}

/// From now on this thread, and what it starts, has mounts that nobody else sees.
fn enter_own_mounts() -> io::Result<()> {
    #[expect(deprecated, reason = "because of UnshareFlags::FILES, which is not asked for")]
    rustix::thread::unshare(UnshareFlags::NEWNS)?;
    mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?;
    Ok(())
}

/// The files beneath.
struct Files {
    /// Every file and directory that the kernel knows, held whatever its name is now.
    nodes: Mutex<BTreeMap<INodeNo, Arc<OwnedFd>>>,
    open: Mutex<BTreeMap<FileHandle, Arc<File>>>,
    next_handle: AtomicU64,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Files {
    fn new(beneath: &Path) -> io::Result<Files> {
        let root =
            rustix::fs::open(beneath, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
        let nodes = Mutex::new(BTreeMap::from([(INodeNo::ROOT, Arc::new(root))]));
        Ok(Files { nodes, open: Mutex::default(), next_handle: AtomicU64::new(1) })
    }

    fn node(&self, node: INodeNo) -> io::Result<Arc<OwnedFd>> {
        lock(&self.nodes).get(&node).cloned().ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn handle(&self, handle: FileHandle) -> io::Result<Arc<File>> {
        lock(&self.open).get(&handle).cloned().ok_or_else(|| io::ErrorKind::InvalidInput.into())
    }

    fn keep(&self, file: File) -> FileHandle {
        let handle = FileHandle(self.next_handle.fetch_add(1, Ordering::Relaxed));
        lock(&self.open).insert(handle, Arc::new(file));
        handle
    }

    fn look_up(&self, parent: INodeNo, name: &OsStr) -> io::Result<FileAttr> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let found = rustix::fs::openat(&*self.node(parent)?, name, flags, Mode::empty())?;
        let attributes = FileAttr::try_from(&File::from(found.try_clone()?).metadata()?)?;
        lock(&self.nodes).insert(attributes.ino, Arc::new(found));
        Ok(attributes)
    }

    fn attributes(&self, node: INodeNo) -> io::Result<FileAttr> {
        let metadata: Metadata = File::from(self.node(node)?.try_clone()?).metadata()?;
        Ok(FileAttr { ino: node, ..FileAttr::try_from(&metadata)? })
    }

    /// Opens a file that is known, under whatever name it has now.
    fn reopen(&self, node: INodeNo, options: &OpenOptions) -> io::Result<File> {
        options.open(path_of(&*self.node(node)?))
    }

    fn create_file(&self, parent: INodeNo, name: &OsStr, mode: u32) -> io::Result<(FileAttr, FileHandle)> {
        // A file that is there already was found by its name, and is opened instead, unless somebody else was quicker.
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::CLOEXEC;
        let file = rustix::fs::openat(&*self.node(parent)?, name, flags, Mode::from_raw_mode(mode))?;
        Ok((self.look_up(parent, name)?, self.keep(file.into())))
    }

    fn write_on(&self, handle: FileHandle, offset: u64, data: &[u8], is_durable: bool) -> io::Result<u32> {
        let file = self.handle(handle)?;
        let mut written = 0;
        while written < data.len() {
            let flags = if is_durable { ReadWriteFlags::DSYNC } else { ReadWriteFlags::empty() };
            let rest = [IoSlice::new(&data[written..])];
            written += rustix::io::pwritev2(&*file, &rest, offset + written as u64, flags)?;
        }
        if is_durable {
            thread::sleep(DELAY);
        }
        Ok(u32::try_from(written).expect("the kernel sends a MiB at most"))
    }

    fn list(&self, node: INodeNo) -> io::Result<Vec<(INodeNo, FileType, std::ffi::OsString)>> {
        let entries = std::fs::read_dir(path_of(&*self.node(node)?))?;
        let known = entries.map(|entry| {
            let entry = entry?;
            let kind = if entry.file_type()?.is_dir() { FileType::Directory } else { FileType::RegularFile };
            Ok((INodeNo(std::os::unix::fs::DirEntryExt::ino(&entry)), kind, entry.file_name()))
        });
        known.collect()
    }
}

/// A name that leads to what is held, whatever became of its own.
fn path_of(held: &OwnedFd) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", held.as_raw_fd()))
}

fn answer(reply: ReplyEmpty, outcome: io::Result<()>) {
    match outcome {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(error.into()),
    }
}

fn answer_entry(reply: ReplyEntry, outcome: io::Result<FileAttr>) {
    match outcome {
        Ok(attributes) => reply.entry(&REMEMBERED, &attributes, Generation(0)),
        Err(error) => reply.error(error.into()),
    }
}

fn answer_attributes(reply: ReplyAttr, outcome: io::Result<FileAttr>) {
    match outcome {
        Ok(attributes) => reply.attr(&REMEMBERED, &attributes),
        Err(error) => reply.error(error.into()),
    }
}

impl Filesystem for Files {
    /// Without this flag a node's thread stands still inside each write, which no real disk makes it do.
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        config.add_capabilities(InitFlags::FUSE_ASYNC_DIO).map_err(|_| io::ErrorKind::Unsupported.into())
    }

    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        answer_entry(reply, self.look_up(parent, name));
    }

    fn getattr(&self, _: &Request, node: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        answer_attributes(reply, self.attributes(node));
    }

    fn setattr(
        &self,
        _: &Request,
        node: INodeNo,
        _: Option<u32>,
        _: Option<u32>,
        _: Option<u32>,
        size: Option<u64>,
        _: Option<TimeOrNow>,
        _: Option<TimeOrNow>,
        _: Option<SystemTime>,
        _: Option<FileHandle>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<BsdFileFlags>,
        _: bool,
        reply: ReplyAttr,
    ) {
        let resized = match size {
            Some(size) => {
                self.reopen(node, OpenOptions::new().write(true)).and_then(|file| file.set_len(size))
            }
            None => Ok(()),
        };
        answer_attributes(reply, resized.and_then(|()| self.attributes(node)));
    }

    fn mkdir(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        _: u32,
        _: Owner,
        reply: ReplyEntry,
    ) {
        let make = |parent: Arc<OwnedFd>| Ok(rustix::fs::mkdirat(&*parent, name, Mode::from_raw_mode(mode))?);
        answer_entry(reply, self.node(parent).and_then(make).and_then(|()| self.look_up(parent, name)));
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let remove = |parent: Arc<OwnedFd>| Ok(rustix::fs::unlinkat(&*parent, name, AtFlags::empty())?);
        answer(reply, self.node(parent).and_then(remove));
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let remove = |parent: Arc<OwnedFd>| Ok(rustix::fs::unlinkat(&*parent, name, AtFlags::REMOVEDIR)?);
        answer(reply, self.node(parent).and_then(remove));
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        _: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let rename =
            || Ok(rustix::fs::renameat(&*self.node(parent)?, name, &*self.node(new_parent)?, new_name)?);
        answer(reply, rename());
    }

    fn open(&self, _: &Request, node: INodeNo, flags: OpenFlags, _: bool, reply: ReplyOpen) {
        let is_written = flags.acc_mode() != OpenAccMode::O_RDONLY;
        match self.reopen(node, OpenOptions::new().read(true).write(is_written)) {
            Ok(file) => reply.opened(self.keep(file), FopenFlags::FOPEN_DIRECT_IO),
            Err(error) => reply.error(error.into()),
        }
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        _: u32,
        _: i32,
        _: bool,
        _: Owner,
        reply: ReplyCreate,
    ) {
        match self.create_file(parent, name, mode) {
            Ok((attributes, handle)) => {
                reply.created(&REMEMBERED, &attributes, Generation(0), handle, FopenFlags::FOPEN_DIRECT_IO);
            }
            Err(error) => reply.error(error.into()),
        }
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let mut data = vec![0; size as usize];
        match self.handle(handle).and_then(|file| file.read_at(&mut data, offset)) {
            Ok(count) => reply.data(&data[..count]),
            Err(error) => reply.error(error.into()),
        }
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        flags: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let is_durable = flags.0 & OFlags::DSYNC.bits().cast_signed() != 0;
        match self.write_on(handle, offset, data, is_durable) {
            Ok(count) => reply.written(count),
            Err(error) => reply.error(error.into()),
        }
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.ok();
    }

    fn release(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        lock(&self.open).remove(&handle);
        reply.ok();
    }

    fn fsync(&self, _: &Request, _: INodeNo, handle: FileHandle, _: bool, reply: ReplyEmpty) {
        answer(reply, self.handle(handle).and_then(|file| file.sync_all()));
    }

    fn fsyncdir(&self, _: &Request, node: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        answer(
            reply,
            self.reopen(node, OpenOptions::new().read(true)).and_then(|directory| directory.sync_all()),
        );
    }

    fn readdir(&self, _: &Request, node: INodeNo, _: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        match self.list(node) {
            Ok(entries) => {
                let from = usize::try_from(offset).unwrap_or(usize::MAX);
                for ((node, kind, name), next) in entries.into_iter().zip(1..).skip(from) {
                    if reply.add(node, next, kind, name) {
                        break;
                    }
                }
                reply.ok();
            }
            Err(error) => reply.error(error.into()),
        }
    }

    fn statfs(&self, _: &Request, node: INodeNo, reply: ReplyStatfs) {
        let held = self.node(node);
        match held.and_then(|held| Ok(rustix::fs::fstatvfs(&*held)?)) {
            Ok(it) => {
                let size = |bytes: u64| u32::try_from(bytes).unwrap_or(u32::MAX);
                let (block, name) = (size(it.f_bsize), size(it.f_namemax));
                reply.statfs(
                    it.f_blocks,
                    it.f_bfree,
                    it.f_bavail,
                    it.f_files,
                    it.f_ffree,
                    block,
                    name,
                    size(it.f_frsize),
                );
            }
            Err(error) => reply.error(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    #[test]
    fn what_is_written_is_there_and_only_durable_writes_are_slow() {
        let disk = match SlowDisk::mount(lockstep_local::directory()) {
            Ok(disk) => disk,
            // Only root may; the verification says so in its place.
            Err(error) => return eprintln!("not tested here: {error:#}"),
        };
        let directory = disk.directory().expect("a directory can be made");
        let path = directory.path().join("file");
        std::fs::write(&path, "hello").expect("a file can be written");
        let renamed = directory.path().join("renamed");
        std::fs::rename(&path, &renamed).expect("it can be renamed");
        assert_eq!(std::fs::read(&renamed).expect("it can be read"), b"hello");
        assert_eq!(std::fs::read_dir(directory.path()).expect("a directory").count(), 1);
        let file = OpenOptions::new().write(true).open(&renamed).expect("it can be opened");
        let time = |flags| {
            let before = Instant::now();
            rustix::io::pwritev2(&file, &[IoSlice::new(b"again")], 0, flags).expect("it can be written");
            before.elapsed()
        };
        assert!(time(ReadWriteFlags::DSYNC) >= DELAY);
        let quickest = (0..20).map(|_| time(ReadWriteFlags::empty())).min().expect("there are twenty");
        assert!(quickest < DELAY, "{quickest:?}");
        std::fs::remove_file(&renamed).expect("it can be removed");
        assert_eq!(file.metadata().expect("it is held").len(), 5);
    }
}
