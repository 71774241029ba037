//! Builds the replies to lock, session and status reads. Rows are capped at `VIEW_ROWS_MAX`, and totals are
//! included.

use lockstep_wire::limit::VIEW_ROWS_MAX;
use lockstep_wire::reply::{
    ClaimView, HolderView, LockView, MemberView, Reply, SessionView, StatusView, WaiterView,
};
use lockstep_wire::request::Mode;
use lockstep_wire::{FencingToken, Rows, SessionId};

use crate::cell::Cell;
use crate::cell::calls::Call;
use crate::effect::Effects;
use crate::raft::Stall;
use crate::table::TokenCheck;
use crate::time::Time;

/// Replies with a lock's holders and waiters.
pub(crate) fn lock(cell: &Cell, call: Call, name: &str, fx: &mut Effects) {
    let view = cell.table.lock(name);
    let holders: Vec<HolderView<'_>> = view.holders().take(VIEW_ROWS_MAX).collect();
    let waiters: Vec<WaiterView<'_>> = view.waiters().take(VIEW_ROWS_MAX).collect();
    let delays: Vec<_> = view.delays().take(VIEW_ROWS_MAX).collect();
    let reply = Reply::Lock(LockView {
        revision: cell.table.revision(),
        exists: view.exists(),
        mode: view.mode().unwrap_or(Mode::Exclusive),
        fence_floor: view.fence_floor(),
        in_grace_period: cell.table.in_grace_period(),
        holders_total: view.holders_total(),
        waiters_total: view.waiters_total(),
        holders: Rows::Slice(&holders),
        waiters: Rows::Slice(&waiters),
        delays_total: view.delays_total(),
        delays: Rows::Slice(&delays),
    });
    cell.reply(call, &reply, fx);
}

/// Replies with whether a fencing token is current.
pub(crate) fn token(
    cell: &Cell,
    call: Call,
    name: &str,
    token: FencingToken,
    session: Option<SessionId>,
    fx: &mut Effects,
) {
    let TokenCheck { is_current, latest_token, fence_floor } = cell.table.check(name, token, session);
    cell.reply(call, &Reply::Checked { is_current, latest_token, fence_floor }, fx);
}

/// Replies with a session's holds and waits.
pub(crate) fn session(cell: &Cell, call: Call, session: SessionId, fx: &mut Effects) {
    let view = match cell.authorizer().visible_session(call.subject, session) {
        Ok(view) => view,
        Err(response) => return cell.reject(call, response.status(), "", fx),
    };
    let claims: Vec<ClaimView<'_>> = view.claims().take(VIEW_ROWS_MAX).collect();
    let reply = Reply::Session(SessionView {
        revision: cell.table.revision(),
        ttl_ms: view.ttl_ms(),
        client_id: view.client_id(),
        claims_total: u32::try_from(view.claims_total()).unwrap_or(u32::MAX),
        claims: Rows::Slice(&claims),
    });
    cell.reply(call, &reply, fx);
}

/// Replies with the local view of the cell's status, without a ReadIndex round.
pub(crate) fn status(cell: &Cell, call: Call, now: Time, fx: &mut Effects) {
    let members: Vec<MemberView<'_>> = cell
        .raft
        .membership()
        .members()
        .iter()
        .map(|member| {
            let is_self = member.node == cell.config.node;
            let progress = cell.raft.progress(member.node).unwrap_or_default();
            MemberView {
                node: member.node,
                is_voter: member.is_voter,
                is_reachable: cell.raft.is_reachable(member.node, now),
                is_stalled: cell.raft.is_stalled(Stall::Member(member.node)),
                matched: if is_self { cell.raft.durable() } else { progress },
                address: cell.client_address(member.node),
            }
        })
        .collect();
    let (leader, leader_address) = cell.leader();
    let reply = Reply::Status(StatusView {
        node: cell.config.node,
        role: cell.raft.role_name(),
        io_backend: cell.config.io_backend,
        tls_warning: &cell.tls_warning,
        backup_warning: &cell.backup_warning,
        lineage: cell.lineage(),
        term: cell.raft.term(),
        leader,
        leader_address,
        committed: cell.raft.committed(),
        applied: cell.applied(),
        durable: cell.raft.durable(),
        sessions: cell.table.sessions_len() as u64,
        locks: cell.table.locks_len() as u64,
        digest: cell.table.digest(),
        is_low_on_space: cell.raft.is_low_on_space(),
        in_grace_period: cell.table.in_grace_period(),
        grace_left_ms: cell.table.grace_left_ms(),
        duplicate_node: cell.duplicate_node,
        is_commit_stalled: cell.raft.is_stalled(Stall::Commit),
        is_disk_stalled: cell.raft.is_stalled(Stall::Disk),
        wal_write_ms: u32::try_from(cell.wal_write.ms()).unwrap_or(u32::MAX),
        election_ms_max: u32::try_from(cell.config.election_max.ms()).unwrap_or(u32::MAX),
        policy: cell.table.policy_id(),
        access_checksum: cell.access.checksum(),
        members: Rows::Slice(&members),
    });
    cell.reply(call, &reply, fx);
}
