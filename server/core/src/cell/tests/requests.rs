//! Shorthand for building and sending client requests.

use lockstep_wire::request::{Acquire, Mutation, Request, SessionProof};
use lockstep_wire::{FencingToken, Nonce, RequestId, Rows, SessionId};

use super::harness::Harness;
use crate::ConnectionId;

/// The session nonce of a numbered test client.
pub(super) fn nonce(client: u64) -> Nonce {
    let mut nonce = Nonce([7; 16]);
    nonce.0[..8].copy_from_slice(&client.to_le_bytes());
    nonce
}

pub(super) fn open(client: u64, ttl_ms: u32) -> Request<'static> {
    Request::OpenSession { client_id: "client", ttl_ms, nonce: nonce(client) }
}

pub(super) fn mutation(session: SessionId, request_id: u64) -> Mutation<'static> {
    Mutation { session, request_id: RequestId(request_id), seen: Rows::Slice(&[]) }
}

pub(super) fn acquire(session: SessionId, request_id: u64, name: &str, wait_ms: u32) -> Request<'_> {
    Request::Acquire(Acquire { wait_ms, ..Acquire::exclusive(mutation(session, request_id), name) })
}

pub(super) fn release(
    session: SessionId,
    request_id: u64,
    acquire_id: u64,
    name: &str,
    token: u64,
) -> Request<'_> {
    Request::Release {
        mutation: mutation(session, request_id),
        acquire_id: RequestId(acquire_id),
        name,
        token: FencingToken(token),
    }
}

pub(super) fn cancel(session: SessionId, request_id: u64, acquire_id: u64) -> Request<'static> {
    Request::Cancel { mutation: mutation(session, request_id), acquire_id: RequestId(acquire_id) }
}

/// Parses the token from a formatted grant reply.
pub(super) fn token(line: &str) -> u64 {
    let words: Vec<&str> = line.split(' ').collect();
    assert_eq!(words[..2], ["OK", "token"], "{line}");
    words[2].parse().unwrap()
}

impl Harness {
    /// Opens a session.
    pub(super) fn open(&mut self, connection: ConnectionId, client: u64, ttl_ms: u32) -> SessionId {
        let replies = self.call(connection, open(client, ttl_ms));
        let words: Vec<&str> = replies.last().expect("the open gets a reply").split(' ').collect();
        assert_eq!(words[..2], ["OK", "session"], "{replies:?}");
        SessionId(words[2].parse().unwrap())
    }

    pub(super) fn attach(
        &mut self,
        connection: ConnectionId,
        session: SessionId,
        client: u64,
    ) -> Vec<String> {
        self.send_attach(connection, session, client);
        self.settle();
        self.take_replies(connection)
    }

    pub(super) fn send_attach(&mut self, connection: ConnectionId, session: SessionId, client: u64) {
        let proofs = [SessionProof { session, nonce: nonce(client) }];
        self.send(connection, Request::AttachSessions(Rows::Slice(&proofs)));
    }

    /// Sends a keep-alive and settles. The reply may still wait for the next paced ReadIndex round.
    pub(super) fn keep_alive(&mut self, connection: ConnectionId, session: SessionId) {
        self.send_keep_alive(connection, session);
        self.settle();
    }

    pub(super) fn send_keep_alive(&mut self, connection: ConnectionId, session: SessionId) {
        self.send(connection, Request::KeepAlive(Rows::Slice(&[session])));
    }
}
