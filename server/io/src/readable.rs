//! Finds the sockets with unread data in one system call, whose cost does not depend on the idle ones.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::AsFd;
use std::os::fd::OwnedFd;

use rustix::buffer::spare_capacity;
use rustix::event::{Timespec, epoll};
use rustix::io::retry_on_intr;

/// A level-triggered epoll set that is queried but never waited on.
pub(crate) struct ReadableSet {
    epoll: OwnedFd,
    len: usize,
    events: Vec<epoll::Event>,
    /// Sockets that the kernel refused to watch, for example beyond `fs.epoll.max_user_watches`.
    unwatched: BTreeSet<u32>,
}

impl ReadableSet {
    pub(crate) fn new() -> io::Result<Self> {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        Ok(Self { epoll, len: 0, events: Vec::new(), unwatched: BTreeSet::new() })
    }

    pub(crate) fn insert(&mut self, socket: impl AsFd, index: u32) {
        self.len += 1;
        let data = epoll::EventData::new_u64(index.into());
        if epoll::add(&self.epoll, socket, data, epoll::EventFlags::IN).is_err() {
            self.unwatched.insert(index);
        }
    }

    pub(crate) fn remove(&mut self, socket: impl AsFd, index: u32) {
        self.len -= 1;
        if !self.unwatched.remove(&index) {
            epoll::delete(&self.epoll, socket).expect("the socket is in the set");
        }
    }

    /// Returns the index of every socket that may have unread data, once each.
    pub(crate) fn poll(&mut self) -> impl Iterator<Item = u32> {
        self.events.clear();
        self.events.reserve(self.len.max(1));
        retry_on_intr(|| {
            epoll::wait(&self.epoll, spare_capacity(&mut self.events), Some(&Timespec::default()))
        })
        .expect("the epoll descriptor and buffer are valid");
        let ready = self.events.iter().map(|event| u32::try_from({ event.data }.u64()).expect("an index"));
        ready.chain(self.unwatched.iter().copied())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn only_readable_and_unwatchable_descriptors_are_reported() {
        let mut set = ReadableSet::new().unwrap();
        let mut pairs: Vec<_> = (0..100).map(|_| UnixStream::pair().unwrap()).collect();
        for (index, (socket, _)) in (0..).zip(&pairs) {
            set.insert(socket, index);
        }
        assert_eq!(set.poll().count(), 0);
        pairs[7].1.write_all(b"x").unwrap();
        assert_eq!(set.poll().collect::<Vec<_>>(), [7]);
        let unwatchable = std::fs::File::open("/dev/null").unwrap();
        set.insert(&unwatchable, 100);
        assert_eq!(set.poll().collect::<Vec<_>>(), [7, 100]);
        set.remove(&pairs[7].0, 7);
        set.remove(&unwatchable, 100);
        assert_eq!(set.poll().count(), 0);
    }
}
