//! Connection setup for benchmark clients: leader discovery, Hello and session creation.

use std::net::SocketAddr;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, bail, ensure};
use lockstep_local::connection::{Connection, hello};
use lockstep_wire::frame::Frame;
use lockstep_wire::hello::{HelloReply, Role};
use lockstep_wire::limit::TTL_MS_MAX;
use lockstep_wire::reply::Reply;
use lockstep_wire::request::{Request, kind};
use lockstep_wire::{CellId, ClusterId, Nonce, Status};

/// The cell that benchmarks use.
pub const CELL: CellId = CellId(0);
/// First correlation id reserved for session requests.
pub(crate) const SESSION_CORRELATION: u64 = 1 << 32;

/// Finds the leader by trying to open a session on each member.
///
/// # Errors
/// Returns the last member's error if none succeeds within `timeout`.
pub fn find_leader(members: &[SocketAddr], timeout: Duration) -> anyhow::Result<SocketAddr> {
    let deadline = Instant::now() + timeout;
    loop {
        let mut last_error = None;
        for member in members {
            match open_and_close(*member) {
                Ok(()) => return Ok(*member),
                Err(error) => last_error = Some(error),
            }
        }
        if Instant::now() > deadline {
            return Err(last_error.unwrap_or_else(|| anyhow::anyhow!("no members given")))
                .context("no leader");
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn open_and_close(member: SocketAddr) -> anyhow::Result<()> {
    let mut connection = Connection::open(member, CELL)?;
    let response = connection.call(&open_session_request(u64::MAX))?;
    let Reply::Opened { session, .. } = response.reply() else { bail!("{:?}", response.reply()) };
    connection.call(&Request::CloseSession { session })?;
    Ok(())
}

pub(crate) fn put_hello(out: &mut Vec<u8>) {
    out.extend(hello(CELL, ClusterId::default(), Role::Client));
}

pub(crate) fn check_hello_reply(frame: &Frame<'_>) -> anyhow::Result<()> {
    ensure!(frame.header.kind == kind::HELLO | kind::REPLY, "expected a Hello reply");
    let reply = HelloReply::decode(frame.body)?;
    ensure!(reply.status == Status::Ok, "{}: {}", reply.status.name(), reply.detail);
    Ok(())
}

/// Builds an `OpenSession` request with a unique nonce made from `number` and the current time.
pub(crate) fn open_session_request(number: u64) -> Request<'static> {
    let mut nonce = [0; 16];
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    nonce[..8].copy_from_slice(&number.to_le_bytes());
    nonce[8..].copy_from_slice(&now.as_nanos().to_le_bytes()[..8]);
    Request::OpenSession { client_id: "quick/bench", ttl_ms: TTL_MS_MAX, nonce: Nonce(nonce) }
}
