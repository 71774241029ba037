//! Backend names and selection.

use std::str::FromStr;
use std::{fmt, io};

use crate::epoll::Epoll;
use crate::{Driver, Ring, RingConfig};

/// An implementation of [`Driver`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Backend {
    /// io_uring for sockets and files.
    Uring,
    /// epoll for sockets, and worker threads for files.
    Epoll,
}

impl Backend {
    /// Creates a driver for the calling thread. `config` applies only to io_uring. The threads that run its
    /// file operations keep the CPU affinity that the caller has now.
    ///
    /// # Errors
    ///
    /// Returns the error of the failed system call. [`probe`](crate::probe) gives a detailed diagnosis.
    pub fn open(self, config: RingConfig) -> io::Result<Box<dyn Driver>> {
        Ok(match self {
            Self::Uring => Box::new(Ring::new(config)?),
            Self::Epoll => Box::new(Epoll::new()?),
        })
    }

    /// The name used in the configuration, logs and metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Uring => "uring",
            Self::Epoll => "epoll",
        }
    }
}

impl fmt::Display for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The operator's choice of backend. Parses from `auto`, `uring` or `epoll`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum IoMode {
    /// io_uring if it is usable, otherwise epoll.
    #[default]
    Auto,
    /// This backend, without a fallback.
    Only(Backend),
}

impl FromStr for IoMode {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "auto" => Ok(Self::Auto),
            "uring" => Ok(Self::Only(Backend::Uring)),
            "epoll" => Ok(Self::Only(Backend::Epoll)),
            _ => Err("must be auto, uring or epoll"),
        }
    }
}
