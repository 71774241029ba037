//! A session on a raw connection, for tests that need exact control over requests.

use std::sync::atomic::{AtomicU64, Ordering};

use lockstep_wire::reply::Reply;
use lockstep_wire::request::{Acquire, Mutation, Request, SessionProof};
use lockstep_wire::{FencingToken, Nonce, RequestId, Rows, SessionId, Status};

use super::connection::Connection;

pub(crate) struct RawSession {
    pub(crate) id: SessionId,
    nonce: Nonce,
    last_request_id: u64,
}

impl RawSession {
    #[track_caller]
    pub(crate) fn open(connection: &mut Connection, client_id: &str, ttl_ms: u32) -> RawSession {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        let nonce = Nonce(u128::from(NEXT.fetch_add(1, Ordering::Relaxed)).to_le_bytes());
        let response = connection.call(&Request::OpenSession { client_id, ttl_ms, nonce }).expect("no reply");
        let Reply::Opened { session, .. } = response.reply() else { panic!("{:?}", response.reply()) };
        RawSession { id: session, nonce, last_request_id: 0 }
    }

    pub(crate) fn proof(&self) -> SessionProof {
        SessionProof { session: self.id, nonce: self.nonce }
    }

    #[track_caller]
    pub(crate) fn attach(&self, connection: &mut Connection) {
        let response = connection.call(&Request::AttachSessions(Rows::Slice(&[self.proof()])));
        let response = response.expect("no reply");
        let Reply::Attached(rows) = response.reply() else { panic!("{:?}", response.reply()) };
        assert_eq!(rows.iter().next().map(|row| row.status), Some(Status::Ok));
    }

    /// Takes the next request id.
    pub(crate) fn mutation(&mut self) -> Mutation<'static> {
        self.last_request_id += 1;
        Mutation { session: self.id, request_id: RequestId(self.last_request_id), seen: Rows::Slice(&[]) }
    }

    pub(crate) fn acquire<'a>(&mut self, name: &'a str, wait_ms: u32, value: &'a [u8]) -> Request<'a> {
        Request::Acquire(Acquire { wait_ms, value, ..Acquire::exclusive(self.mutation(), name) })
    }

    /// Acquires a lock, waiting for up to 4 s.
    #[track_caller]
    pub(crate) fn lock(&mut self, connection: &mut Connection, name: &str, value: &[u8]) -> FencingToken {
        let response = connection.call(&self.acquire(name, 4_000, value)).expect("no reply");
        let Reply::Granted(grant) = response.reply() else { panic!("{name}: {:?}", response.reply()) };
        grant.token
    }
}

#[track_caller]
pub(crate) fn holders(connection: &mut Connection, name: &str) -> Vec<(SessionId, FencingToken)> {
    let response = connection.call(&Request::GetLock { name }).expect("no reply");
    let Reply::Lock(lock) = response.reply() else { panic!("{:?}", response.reply()) };
    lock.holders.iter().map(|holder| (holder.session, holder.token)).collect()
}
