//! The connections of a link that do not carry its requests yet.
//!
//! An attempt may be waiting in a node's handshake queue, and closing it would forfeit its place. A further
//! attempt therefore never replaces the oldest.

use std::collections::VecDeque;

use lockstep_wire::frame::Assembler;
use lockstep_wire::policy::BearerToken;
use lockstep_wire::{CellSet, Correlation, NodeId};

use crate::outcome::{Action, ConnectionId};
use crate::time::Time;

/// One for each other member of five. Those to the link's home do not count.
const ATTEMPTS_MAX: usize = 4;
const ATTEMPTS_PER_ADDRESS_MAX: usize = 2;
/// Behind a balancer, the oldest may have reached a frozen node, so the others need time to pass a queue too.
const HOME_ATTEMPTS_MAX: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Connecting,
    /// The first Hello awaits its reply.
    Greeting,
    /// The member has accepted the connection. An `OpenStream` or a repeated Hello awaits its reply.
    Asking,
    /// The member has no leader.
    Refused {
        retry_at: Time,
    },
}

#[derive(Debug)]
pub(super) struct Attempt {
    pub(super) connection: ConnectionId,
    pub(super) address: String,
    pub(super) started_at: Time,
    pub(super) stage: Stage,
    /// From the Hello reply.
    pub(super) node: NodeId,
    pub(super) hosted: CellSet,
    /// The number of the latest `OpenStream`.
    pub(super) stream: Correlation,
    pub(super) refusals: u32,
    /// A refusal has suggested that another member may do better.
    pub(super) may_be_cut_off: bool,
    /// The member has asked the link to move.
    pub(super) is_stopping: bool,
    /// The token in the first Hello.
    pub(super) token: Option<BearerToken>,
    pub(super) assembler: Assembler,
}

impl Attempt {
    pub(super) fn new(connection: ConnectionId, address: String, now: Time) -> Attempt {
        Attempt {
            connection,
            address,
            started_at: now,
            stage: Stage::Connecting,
            node: NodeId(0),
            hosted: CellSet::default(),
            stream: Correlation(0),
            refusals: 0,
            may_be_cut_off: false,
            is_stopping: false,
            token: None,
            assembler: Assembler::default(),
        }
    }

    /// Describes an attempt that has not failed.
    pub(super) fn state(&self) -> &'static str {
        match self.stage {
            Stage::Connecting => "still connecting",
            Stage::Greeting => "no reply",
            Stage::Asking | Stage::Refused { .. } => "no reply from a leader",
        }
    }

    pub(super) fn is_greeted(&self) -> bool {
        matches!(self.stage, Stage::Asking | Stage::Refused { .. })
    }

    pub(super) fn retry_time(&self) -> Option<Time> {
        if let Stage::Refused { retry_at } = self.stage { Some(retry_at) } else { None }
    }
}

#[derive(Debug)]
pub(super) struct OpenAttempts {
    /// Oldest first.
    pub(super) list: Vec<Attempt>,
    pub(super) actions: VecDeque<Action>,
    last_connection: ConnectionId,
}

impl OpenAttempts {
    /// Connection ids start above `id_base`.
    pub(super) fn new(id_base: u64) -> OpenAttempts {
        OpenAttempts { list: Vec::new(), actions: VecDeque::new(), last_connection: ConnectionId(id_base) }
    }

    /// Whether one more attempt, on `address` or elsewhere, is sure to replace none.
    pub(super) fn has_room(&self, address: &str) -> bool {
        self.list.len() < ATTEMPTS_MAX && self.count_to(address) < ATTEMPTS_PER_ADDRESS_MAX
    }

    pub(super) fn open(&mut self, address: String, home: Option<&str>, now: Time) {
        let mut others = self.list.iter().filter(|it| Some(&*it.address) != home);
        let is_home = Some(&*address) == home;
        let count_max = if is_home { HOME_ATTEMPTS_MAX } else { ATTEMPTS_PER_ADDRESS_MAX };
        let replaced = if self.count_to(&address) >= count_max {
            self.list.iter().filter(|it| it.address == address).nth(1)
        } else {
            others.nth(ATTEMPTS_MAX - 1).filter(|_| !is_home)
        };
        let replaced = replaced.map(|it| it.connection);
        self.close_if(|it| Some(it.connection) == replaced);
        self.last_connection.0 += 1;
        let connection = self.last_connection;
        self.actions.push_back(Action::Connect { connection, endpoint: address.clone() });
        self.list.push(Attempt::new(connection, address, now));
    }

    pub(super) fn close_if(&mut self, is_unwanted: impl Fn(&Attempt) -> bool) {
        for Attempt { connection, .. } in self.list.extract_if(.., |it| is_unwanted(it)) {
            self.actions.push_back(Action::Disconnect { connection });
        }
    }

    /// Drops the frames that are still queued for a connection that has closed.
    pub(super) fn cancel_sends(&mut self, closed: ConnectionId) {
        self.actions
            .retain(|action| !matches!(action, Action::Send { connection, .. } if *connection == closed));
    }

    /// Removes an attempt without closing its connection.
    pub(super) fn take(&mut self, connection: ConnectionId) -> Option<Attempt> {
        let index = self.list.iter().position(|it| it.connection == connection)?;
        Some(self.list.remove(index))
    }

    pub(super) fn get_mut(&mut self, connection: ConnectionId) -> Option<&mut Attempt> {
        self.list.iter_mut().find(|it| it.connection == connection)
    }

    pub(super) fn count_to(&self, address: &str) -> usize {
        self.list.iter().filter(|it| it.address == address).count()
    }
}
