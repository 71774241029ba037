//! The connections of a link that carry only Hellos.
//!
//! An attempt may be waiting in a node's handshake queue, and closing it would forfeit its place. A further attempt
//! therefore replaces only the newest.

use std::collections::VecDeque;

use lockstep_wire::frame::Assembler;
use lockstep_wire::policy::BearerToken;

use crate::core::outcome::{Action, ConnectionId};
use crate::core::time::Time;

const ATTEMPTS_MAX: usize = 3;
const ATTEMPTS_PER_ADDRESS_MAX: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Connecting,
    /// A Hello was sent at this time.
    Asked(Time),
    /// The member has answered, and is probed at this time.
    Idle(Time),
}

#[derive(Debug)]
pub(super) struct Attempt {
    pub(super) connection: ConnectionId,
    pub(super) address: String,
    pub(super) started_at: Time,
    pub(super) stage: Stage,
    /// The member does not lead. The connection stays open, so that probing it needs no further handshake.
    pub(super) is_follower: bool,
    /// The token in the first Hello.
    pub(super) token: Option<BearerToken>,
    pub(super) assembler: Assembler,
}

impl Attempt {
    /// Describes an attempt that has not failed.
    pub(super) fn state(&self) -> &'static str {
        if self.stage == Stage::Connecting { "still connecting" } else { "no reply" }
    }

    pub(super) fn is_idle(&self) -> bool {
        matches!(self.stage, Stage::Idle(_))
    }
}

#[derive(Debug)]
pub(super) struct OpenAttempts {
    /// Oldest first.
    pub(super) list: Vec<Attempt>,
    pub(super) actions: VecDeque<Action>,
    /// When the latest attempt started, even if it has ended.
    pub(super) last_started_at: Time,
    last_connection: ConnectionId,
}

impl OpenAttempts {
    /// Connection ids start above `id_base`.
    pub(super) fn new(id_base: u64) -> OpenAttempts {
        OpenAttempts {
            list: Vec::new(),
            actions: VecDeque::new(),
            last_started_at: Time(0),
            last_connection: ConnectionId(id_base),
        }
    }

    pub(super) fn open(&mut self, address: String, now: Time) {
        let is_address_full = self.count_to(&address) >= ATTEMPTS_PER_ADDRESS_MAX;
        if is_address_full || self.list.len() >= ATTEMPTS_MAX {
            let is_surplus =
                |it: &&Attempt| if is_address_full { it.address == address } else { !it.is_idle() };
            let newest = self.list.iter().rfind(is_surplus).map(|it| it.connection);
            self.close_if(|it| Some(it.connection) == newest);
        }
        self.last_connection.0 += 1;
        self.last_started_at = now;
        let connection = self.last_connection;
        self.actions.push_back(Action::Connect { connection, endpoint: address.clone() });
        self.list.push(Attempt {
            connection,
            address,
            started_at: now,
            stage: Stage::Connecting,
            is_follower: false,
            token: None,
            assembler: Assembler::default(),
        });
    }

    pub(super) fn close_if(&mut self, is_unwanted: impl Fn(&Attempt) -> bool) {
        for Attempt { connection, .. } in self.list.extract_if(.., |it| is_unwanted(it)) {
            self.actions.push_back(Action::Disconnect { connection });
        }
    }

    /// Drops the Hellos that are still queued for a connection that has closed.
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

    pub(super) fn addresses(&self) -> Vec<&str> {
        self.list.iter().map(|it| it.address.as_str()).collect()
    }
}
