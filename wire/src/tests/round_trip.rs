//! Round-trip property tests for all messages.
//!
//! The strategies leak the data that messages borrow. Tests are short-lived, and `'static` messages keep the
//! strategies simple.

use proptest::collection::vec;
use proptest::prelude::*;

use super::message::{Message, with_frame};
use crate::hello::{Endpoint, Hello, HelloReply, PeerIdentity, Role, Timing};
use crate::lease::HoldOptions;
use crate::limit::*;
use crate::list::{CURSOR_BYTES_MAX, List, ListRows, ListTarget, LockRow, Page, SessionRow};
use crate::peer::*;
use crate::reply::*;
use crate::request::{Acquire, Mode, Mutation, Request, SessionProof, kind};
use crate::watch::{Change, Changes, Watch};
use crate::*;

fn leak<T>(items: Vec<T>) -> &'static [T] {
    Vec::leak(items)
}

fn rows<T: Row<'static> + 'static>(
    row: impl Strategy<Value = T>,
    limit: usize,
) -> impl Strategy<Value = Rows<'static, T>> {
    // Maximum-length lists are tested separately.
    vec(row, 0..=limit.min(20)).prop_map(|rows| Rows::Slice(leak(rows)))
}

fn text(limit: usize) -> impl Strategy<Value = &'static str> {
    (vec(any::<char>(), 0..40), any::<bool>()).prop_map(move |(chars, is_longest)| {
        let mut text: String = chars.into_iter().collect();
        if is_longest {
            text.push_str(&"x".repeat(limit));
        }
        while text.len() > limit {
            text.pop();
        }
        &*text.leak()
    })
}

fn bytes(limit: usize) -> impl Strategy<Value = &'static [u8]> {
    prop_oneof![vec(any::<u8>(), 0..40), vec(any::<u8>(), limit)].prop_map(leak)
}

macro_rules! numbers {
    ($($strategy:ident $name:ident $repr:ty;)*) => {
        $(fn $strategy() -> impl Strategy<Value = $name> {
            any::<$repr>().prop_map($name)
        })*
    };
}

numbers! {
    node NodeId u16;
    cell CellId u16;
    term Term u64;
    index LogIndex u64;
    session SessionId u64;
    token FencingToken u64;
    revision Revision u64;
    request_id RequestId u64;
    round RoundId u64;
    cluster ClusterId [u8; 16];
    incarnation Incarnation [u8; 16];
    bootstrap_id BootstrapId [u8; 16];
    nonce Nonce [u8; 16];
}

fn mode() -> impl Strategy<Value = Mode> {
    any::<u16>().prop_map(Mode::from_permits)
}

fn change() -> impl Strategy<Value = Change<'static>> {
    let hold = || (text(NAME_BYTES_MAX), session(), request_id(), token());
    prop_oneof![
        (hold(), mode(), any::<(u16, u64)>(), token(), text(CLIENT_ID_BYTES_MAX), bytes(VALUE_BYTES_MAX))
            .prop_map(
                |((name, session, acquire_id, token), mode, (slot, since_ms), fence, client_id, value)| {
                    Change::Held {
                        name,
                        session,
                        acquire_id,
                        mode,
                        slot,
                        token,
                        fence,
                        since_ms,
                        client_id,
                        value,
                    }
                }
            ),
        (hold(), reason()).prop_map(|((name, session, acquire_id, token), reason)| Change::Ended {
            name,
            session,
            acquire_id,
            token,
            reason,
            delay_ms: 5_000,
        }),
    ]
}

fn reason() -> impl Strategy<Value = EndReason> {
    prop::sample::select(vec![
        EndReason::Released,
        EndReason::Cancelled,
        EndReason::Expired,
        EndReason::Closed,
        EndReason::Revoked,
        EndReason::MaxHold,
    ])
}

fn status() -> impl Strategy<Value = Status> {
    prop::sample::select(Status::ALL)
}

fn timing() -> impl Strategy<Value = Timing> {
    any::<[u32; 3]>().prop_map(|[heartbeat_ms, election_ms_min, election_ms_max]| Timing {
        heartbeat_ms,
        election_ms_min,
        election_ms_max,
    })
}

fn endpoints() -> impl Strategy<Value = Rows<'static, Endpoint<'static>>> {
    rows(text(ADDRESS_BYTES_MAX).prop_map(Endpoint), MEMBERS_MAX)
}

fn hello() -> impl Strategy<Value = Hello<'static>> {
    let layout = any::<[u16; 3]>();
    let identity = (node(), node(), layout, incarnation(), timing()).prop_map(
        |(node, to, [shard, cells, shards], incarnation, timing)| PeerIdentity {
            node,
            to,
            shard,
            incarnation,
            cells,
            shards,
            timing,
        },
    );
    let role = (0..3, identity).prop_map(|(code, identity)| match code {
        0 => Role::Client,
        1 => Role::PeerControl(identity),
        _ => Role::PeerBulk(identity),
    });
    (any::<u16>(), any::<u16>(), cluster(), role, text(ADDRESS_BYTES_MAX), bytes(CREDENTIALS_BYTES_MAX))
        .prop_map(|(a, b, cluster, role, address, credentials)| Hello {
            protocol_min: a.min(b),
            protocol_max: a.max(b),
            cluster,
            role,
            awaits_leader: role == Role::Client && a < b,
            peer_address: if role == Role::Client { "" } else { address },
            credentials,
        })
}

fn hello_reply() -> impl Strategy<Value = HelloReply<'static>> {
    let leader = (node(), text(ADDRESS_BYTES_MAX));
    let ttls = (any::<u32>(), any::<u32>());
    let lineage = (any::<u16>(), bootstrap_id())
        .prop_map(|(epoch, bootstrap_id)| Lineage { epoch: Epoch(epoch), bootstrap_id });
    let cluster_wide = (any::<u16>(), timing(), endpoints(), lineage);
    let identity = (node(), cluster(), incarnation());
    (status(), text(DETAIL_BYTES_MAX), any::<u16>(), identity, ttls, leader, cluster_wide).prop_map(
        |(status, detail, protocol, (node, cluster, incarnation), ttls, leader, cluster_wide)| HelloReply {
            status,
            detail,
            protocol,
            node,
            cluster,
            incarnation,
            ttl_ms_min: ttls.0,
            ttl_ms_max: ttls.1,
            leader: leader.0,
            leader_address: leader.1,
            cells: cluster_wide.0,
            timing: cluster_wide.1,
            members: cluster_wide.2,
            lineage: cluster_wide.3,
        },
    )
}

fn mutation() -> impl Strategy<Value = Mutation<'static>> {
    (session(), request_id(), rows(request_id(), REQUEST_WINDOW_MAX))
        .prop_map(|(session, request_id, seen)| Mutation { session, request_id, seen })
}

fn acquire() -> impl Strategy<Value = Acquire<'static>> {
    let times = (any::<u32>(), any::<u32>(), any::<u32>());
    (mutation(), mode(), times, text(NAME_BYTES_MAX), bytes(VALUE_BYTES_MAX)).prop_map(
        |(mutation, mode, times, name, value)| Acquire {
            mutation,
            mode,
            wait_ms: times.0,
            options: HoldOptions { lock_delay_ms: times.1, max_hold_ms: times.2, min_hold_ms: 3 },
            name,
            value,
        },
    )
}

fn request() -> impl Strategy<Value = Request<'static>> {
    let proof = (session(), nonce()).prop_map(|(session, nonce)| SessionProof { session, nonce });
    let name = || text(NAME_BYTES_MAX);
    prop_oneof![
        (text(CLIENT_ID_BYTES_MAX), any::<u32>(), nonce())
            .prop_map(|(client_id, ttl_ms, nonce)| Request::OpenSession { client_id, ttl_ms, nonce }),
        rows(proof, SESSIONS_PER_BATCH_MAX).prop_map(Request::AttachSessions),
        rows(session(), SESSIONS_PER_BATCH_MAX).prop_map(Request::KeepAlive),
        session().prop_map(|session| Request::CloseSession { session }),
        session().prop_map(|session| Request::EndSession { session }),
        list().prop_map(Request::List),
        (name(), session(), request_id()).prop_map(|(name, session, acquire_id)| Request::Revoke {
            name,
            session,
            acquire_id
        }),
        acquire().prop_map(Request::Acquire),
        (mutation(), request_id())
            .prop_map(|(mutation, acquire_id)| Request::Cancel { mutation, acquire_id }),
        (mutation(), request_id(), name(), token()).prop_map(|(mutation, acquire_id, name, token)| {
            Request::Release { mutation, acquire_id, name, token }
        }),
        (mutation(), request_id(), bytes(VALUE_BYTES_MAX))
            .prop_map(|(mutation, acquire_id, value)| Request::SetValue { mutation, acquire_id, value }),
        (name(), token(), session()).prop_map(|(name, token, session)| Request::CheckToken {
            name,
            token,
            session
        }),
        name().prop_map(|name| Request::GetLock { name }),
        session().prop_map(|session| Request::GetSession { session }),
        (name(), any::<bool>(), any::<u64>(), any::<u64>()).prop_map(|(path, is_prefix, since, at_least)| {
            let (since, at_least) = (Revision(since), Revision(at_least));
            Request::Watch(Watch { path, is_prefix, since, at_least })
        }),
        any::<u64>().prop_map(|watch| Request::Unwatch { watch: Correlation(watch) }),
        Just(Request::Status),
        Just(Request::Members),
        member_change().prop_map(Request::ChangeMembers),
        any::<u16>().prop_map(|level| Request::RaiseLevel(FeatureLevel(level))),
        any::<u16>().prop_map(|to| Request::TransferLeader { to: NodeId(to) }),
        (snapshot(), any::<u32>()).prop_map(|(snapshot, chunk)| Request::SaveSnapshot { snapshot, chunk }),
    ]
}

fn member_change() -> impl Strategy<Value = MemberChange<'static>> {
    let address = || text(ADDRESS_BYTES_MAX);
    prop_oneof![
        (node(), incarnation(), address(), address()).prop_map(
            |(node, incarnation, peer_address, client_address)| MemberChange::AddLearner {
                node,
                incarnation,
                peer_address,
                client_address,
            }
        ),
        (node(), node()).prop_map(|(node, replaces)| MemberChange::Promote { node, replaces }),
        node().prop_map(|node| MemberChange::Remove { node }),
        (node(), address(), address()).prop_map(|(node, peer_address, client_address)| {
            MemberChange::SetAddresses { node, peer_address, client_address }
        }),
    ]
}

fn member_row() -> impl Strategy<Value = MemberRow<'static>> {
    let addresses = (text(ADDRESS_BYTES_MAX), text(ADDRESS_BYTES_MAX));
    (node(), incarnation(), any::<bool>(), 0..3_u16, addresses).prop_map(
        |(node, incarnation, is_voter, replaces, (peer_address, client_address))| MemberRow {
            replaces: NodeId(if is_voter { replaces } else { 0 }),
            node,
            incarnation,
            is_voter,
            peer_address,
            client_address,
        },
    )
}

/// Generates a rejection for any request kind except Hello.
fn rejected() -> impl Strategy<Value = (u16, Reply<'static>)> {
    let rejections: Vec<Status> =
        Status::ALL.iter().copied().filter(|status| status.retry() != Retry::Done).collect();
    let hint = (node(), text(ADDRESS_BYTES_MAX));
    let details = (cell(), text(DETAIL_BYTES_MAX));
    (prop::sample::select(rejections), any::<u32>(), hint, details, 2u16..0x8000).prop_map(
        |(status, retry_after_ms, (leader, leader_address), (cell, detail), request_kind)| {
            (
                request_kind,
                Reply::Rejected(Rejection {
                    status,
                    retry_after_ms,
                    leader,
                    leader_address,
                    cell,
                    detail,
                    generation: crate::route::Generation(
                        u64::from(status == Status::WrongCell) * u64::from(retry_after_ms),
                    ),
                }),
            )
        },
    )
}

fn acquire_reply() -> impl Strategy<Value = (u16, Reply<'static>)> {
    let grant = (token(), token(), any::<u16>(), any::<u32>(), any::<u32>()).prop_map(
        |(token, fence, slot, hold_left_ms, holders)| Grant {
            token,
            fence,
            slot,
            hold_left_ms,
            holders,
            is_release_requested: true,
        },
    );
    prop_oneof![
        grant.prop_map(Reply::Granted),
        any::<u32>().prop_map(|position| Reply::Queued { position }),
        Just(Reply::TimedOut),
        Just(Reply::Cancelled),
        (token(), reason()).prop_map(|(token, reason)| Reply::Lost { token, reason }),
    ]
    .prop_map(|reply| (kind::ACQUIRE, reply))
}

fn session_reply() -> impl Strategy<Value = (u16, Reply<'static>)> {
    let attached = (session(), status(), any::<u32>(), request_id()).prop_map(
        |(session, status, ttl_ms, next_request_id)| Attached { session, status, ttl_ms, next_request_id },
    );
    let kept = (session(), status(), any::<u32>()).prop_map(|(session, status, ttl_ms)| KeptAlive {
        session,
        status,
        ttl_ms,
    });
    prop_oneof![
        (session(), any::<u32>(), request_id()).prop_map(|(session, ttl_ms, next_request_id)| (
            kind::OPEN_SESSION,
            Reply::Opened { session, ttl_ms, next_request_id }
        )),
        rows(attached, SESSIONS_PER_BATCH_MAX)
            .prop_map(|rows| (kind::ATTACH_SESSIONS, Reply::Attached(rows))),
        rows(kept, SESSIONS_PER_BATCH_MAX).prop_map(|rows| (kind::KEEP_ALIVE, Reply::KeptAlive(rows))),
        (any::<u32>(), rows(text(NAME_BYTES_MAX), VIEW_ROWS_MAX)).prop_map(|(released_total, released)| (
            kind::CLOSE_SESSION,
            Reply::Closed { released_total, released }
        )),
        any::<u32>().prop_map(|released_total| (
            kind::END_SESSION,
            Reply::Closed { released_total, released: Rows::Slice(&[]) }
        )),
        Just((kind::REVOKE, Reply::Done)),
        Just((kind::REVOKE, Reply::StaleToken)),
        Just((kind::CANCEL, Reply::Done)),
        Just((kind::RELEASE, Reply::Done)),
        Just((kind::RELEASE, Reply::StaleToken)),
        Just((kind::SET_VALUE, Reply::Done)),
        Just((kind::SET_VALUE, Reply::StaleToken)),
    ]
}

fn list() -> impl Strategy<Value = List<'static>> {
    let name = || text(NAME_BYTES_MAX);
    let target = prop_oneof![
        name().prop_map(|path| ListTarget::Locks { path }),
        name().prop_map(|name| ListTarget::Holders { name }),
        name().prop_map(|name| ListTarget::Waiters { name }),
        Just(ListTarget::Sessions),
        session().prop_map(|session| ListTarget::Claims { session }),
    ];
    (target, bytes(CURSOR_BYTES_MAX)).prop_map(|(target, after)| List { target, after })
}

fn page() -> impl Strategy<Value = Page<'static>> {
    let first = (mode(), any::<(u32, u32, u64)>(), session(), token());
    let lock = (text(NAME_BYTES_MAX), first, text(CLIENT_ID_BYTES_MAX)).prop_map(
        |(name, (mode, (holders, waiters, since_ms), session, token), client_id)| LockRow {
            name,
            mode,
            holders,
            waiters,
            session,
            token,
            since_ms,
            client_id,
            principal: "cert:a",
            delays: 2,
            is_lease: true,
        },
    );
    let session = (session(), any::<[u32; 4]>(), text(CLIENT_ID_BYTES_MAX)).prop_map(
        |(session, [ttl_ms, silence_ms, holds, waits], client_id)| SessionRow {
            session,
            ttl_ms,
            silence_ms,
            holds,
            waits,
            client_id,
            principal: "cert:a",
        },
    );
    let rows = prop_oneof![
        rows(lock, VIEW_ROWS_MAX).prop_map(ListRows::Locks),
        rows(holder(), VIEW_ROWS_MAX).prop_map(ListRows::Holders),
        rows(waiter(), VIEW_ROWS_MAX).prop_map(ListRows::Waiters),
        rows(session, VIEW_ROWS_MAX).prop_map(ListRows::Sessions),
        rows(claim(), VIEW_ROWS_MAX).prop_map(ListRows::Claims),
    ];
    (revision(), bytes(CURSOR_BYTES_MAX), rows).prop_map(|(revision, next, rows)| Page {
        revision,
        next,
        rows,
    })
}

fn holder() -> impl Strategy<Value = HolderView<'static>> {
    let grant = (token(), any::<(u16, u64)>());
    ((session(), request_id()), token(), grant, text(CLIENT_ID_BYTES_MAX), bytes(VALUE_BYTES_MAX)).prop_map(
        |((session, acquire_id), token, (fence, (slot, since_ms)), client_id, value)| HolderView {
            session,
            acquire_id,
            token,
            fence,
            slot,
            since_ms,
            client_id,
            principal: "cert:a",
            value,
            left_ms: 9_000,
            is_release_requested: true,
        },
    )
}

fn waiter() -> impl Strategy<Value = WaiterView<'static>> {
    ((session(), request_id()), mode(), any::<(u32, u64)>(), text(CLIENT_ID_BYTES_MAX)).prop_map(
        |((session, acquire_id), mode, (position, since_ms), client_id)| WaiterView {
            session,
            acquire_id,
            mode,
            position,
            since_ms,
            client_id,
            principal: "cert:a",
        },
    )
}

fn lock_view() -> impl Strategy<Value = LockView<'static>> {
    let totals = (any::<u32>(), any::<u32>());
    let lists = (rows(holder(), VIEW_ROWS_MAX), rows(waiter(), VIEW_ROWS_MAX));
    (revision(), any::<(bool, bool)>(), mode(), token(), totals, lists).prop_map(
        |(revision, (exists, in_grace_period), mode, fence_floor, totals, (holders, waiters))| LockView {
            revision,
            exists,
            mode,
            fence_floor,
            in_grace_period,
            holders_total: totals.0,
            waiters_total: totals.1,
            holders,
            waiters,
            delays_total: 0,
            delays: Rows::Slice(&[]),
        },
    )
}

fn claim() -> impl Strategy<Value = ClaimView<'static>> {
    (request_id(), mode(), token(), token(), any::<u64>(), text(NAME_BYTES_MAX)).prop_map(
        |(acquire_id, mode, token, fence, since_ms, name)| ClaimView {
            acquire_id,
            mode,
            token,
            fence,
            since_ms,
            name,
            is_release_requested: true,
        },
    )
}

fn session_view() -> impl Strategy<Value = SessionView<'static>> {
    let claims = rows(claim(), VIEW_ROWS_MAX);
    (revision(), any::<u32>(), text(CLIENT_ID_BYTES_MAX), any::<u32>(), claims).prop_map(
        |(revision, ttl_ms, client_id, claims_total, claims)| SessionView {
            revision,
            ttl_ms,
            client_id,
            claims_total,
            claims,
        },
    )
}

fn levels() -> impl Strategy<Value = Levels> {
    (1..=u16::MAX, 1..=u16::MAX)
        .prop_map(|(a, b)| Levels { min: FeatureLevel(a.min(b)), max: FeatureLevel(a.max(b)) })
}

fn members_view() -> impl Strategy<Value = MembersView<'static>> {
    let member = (member_row(), any::<bool>(), index(), prop::option::of(levels())).prop_map(
        |(member, is_reachable, matched, levels)| MemberProgress { member, is_reachable, matched, levels },
    );
    let addresses = (text(ADDRESS_BYTES_MAX), text(ADDRESS_BYTES_MAX), text(ADDRESS_BYTES_MAX));
    let identity = (node(), incarnation(), node(), addresses, levels());
    (identity, any::<(u16, u16)>(), index(), any::<bool>(), node(), rows(member, MEMBERS_MAX)).prop_map(
        |(
            (node, incarnation, leader, addresses, levels),
            (cells, shards),
            last,
            is_changing,
            node_max,
            members,
        )| {
            MembersView {
                node,
                incarnation,
                cells,
                shards,
                leader,
                peer_address: addresses.0,
                client_address: addresses.1,
                leader_address: addresses.2,
                last,
                is_changing,
                node_max,
                level: levels.min,
                levels,
                members,
            }
        },
    )
}

fn status_view() -> impl Strategy<Value = StatusView<'static>> {
    let member = (node(), any::<(bool, bool, bool)>(), index(), text(ADDRESS_BYTES_MAX)).prop_map(
        |(node, (is_voter, is_reachable, is_stalled), matched, address)| MemberView {
            node,
            is_voter,
            is_reachable,
            is_stalled,
            matched,
            address,
        },
    );
    let identity = (node(), text(16), term(), node(), text(ADDRESS_BYTES_MAX));
    let indexes = (index(), index(), index());
    let counts = any::<(u64, u64, u64)>();
    (identity, indexes, counts, any::<(bool, bool, u32, bool, bool)>(), rows(member, MEMBERS_MAX)).prop_map(
        |((node, role, term, leader, leader_address), indexes, counts, health, members)| StatusView {
            node,
            role,
            io_backend: "epoll",
            tls_warning: "expired",
            backup_warning: "denied",
            lineage: Lineage { epoch: Epoch(7), bootstrap_id: BootstrapId([9; 16]) },
            term,
            leader,
            leader_address,
            committed: indexes.0,
            applied: indexes.1,
            durable: indexes.2,
            sessions: counts.0,
            locks: counts.1,
            digest: counts.2,
            is_low_on_space: health.0,
            in_grace_period: health.1,
            grace_left_ms: health.2,
            duplicate_node: leader,
            is_commit_stalled: health.3,
            is_disk_stalled: health.4,
            wal_write_ms: !health.2,
            election_ms_max: health.2 / 2,
            policy: crate::policy::PolicyId { version: term.0, checksum: !term.0 },
            access_checksum: term.0.rotate_left(1),
            members,
        },
    )
}

fn read_reply() -> impl Strategy<Value = (u16, Reply<'static>)> {
    prop_oneof![
        (any::<bool>(), token(), token()).prop_map(|(is_current, latest_token, fence_floor)| (
            kind::CHECK_TOKEN,
            Reply::Checked { is_current, latest_token, fence_floor }
        )),
        lock_view().prop_map(|view| (kind::GET_LOCK, Reply::Lock(view))),
        session_view().prop_map(|view| (kind::GET_SESSION, Reply::Session(view))),
        page().prop_map(|page| (kind::LIST, Reply::Page(page))),
        status_view().prop_map(|view| (kind::STATUS, Reply::Status(view))),
        members_view().prop_map(|view| (kind::MEMBERS, Reply::Members(view))),
        prop::sample::select(vec![kind::ADD_LEARNER, kind::PROMOTE, kind::REMOVE, kind::SET_ADDRESSES])
            .prop_map(|request_kind| (request_kind, Reply::Done)),
        (any::<u16>(), any::<u64>()).prop_map(|(leader, term)| (
            kind::TRANSFER_LEADER,
            Reply::Transferred { leader: NodeId(leader), term: Term(term) }
        )),
        (snapshot(), any::<u32>(), any::<bool>(), bytes(SNAPSHOT_CHUNK_BYTES_MAX)).prop_map(
            |(snapshot, chunk, is_last, bytes)| {
                let is_last = is_last || bytes.len() < SNAPSHOT_CHUNK_BYTES_MAX;
                let chunk = BackupChunk { snapshot, chunk, is_last, bytes };
                (kind::SAVE_SNAPSHOT, Reply::BackupChunk(chunk))
            }
        ),
        Just((kind::SAVE_SNAPSHOT, Reply::SnapshotCompacted)),
        Just((kind::WATCH, Reply::Compacted)),
        Just((kind::UNWATCH, Reply::Done)),
        (any::<u64>(), any::<bool>(), any::<bool>(), rows(change(), 5)).prop_map(
            |(revision, is_initial_state, is_complete, rows)| {
                let revision = Revision(revision);
                (kind::WATCH, Reply::Changes(Changes { revision, is_initial_state, is_complete, rows }))
            }
        ),
    ]
}

fn event() -> impl Strategy<Value = Event<'static>> {
    prop_oneof![
        (session(), request_id(), token(), reason(), text(NAME_BYTES_MAX)).prop_map(
            |(session, acquire_id, token, reason, name)| Event::HoldEnded {
                session,
                acquire_id,
                token,
                reason,
                name
            }
        ),
        (session(), reason()).prop_map(|(session, reason)| Event::SessionEnded { session, reason }),
        (node(), text(ADDRESS_BYTES_MAX))
            .prop_map(|(leader, leader_address)| Event::ShuttingDown { leader, leader_address }),
        endpoints().prop_map(|members| Event::MembersChanged { members }),
    ]
}

fn manifest() -> impl Strategy<Value = Manifest<'static>> {
    let members = prop::collection::btree_map(node(), incarnation(), 0..=MEMBERS_MAX);
    (bootstrap_id(), members).prop_map(|(bootstrap_id, members)| {
        let member = |(node, incarnation)| MemberIncarnation { node, incarnation };
        Manifest { bootstrap_id, members: Rows::Slice(leak(members.into_iter().map(member).collect())) }
    })
}

fn append() -> impl Strategy<Value = Append<'static>> {
    let entry = (term(), bytes(ENTRY_BYTES_MAX)).prop_map(|(term, payload)| EntryRow { term, payload });
    let entries = vec(entry, 0..4).prop_map(|entries| Rows::Slice(leak(entries)));
    (term(), index(), term(), index(), entries).prop_map(
        |(term, prev_index, prev_term, committed, entries)| Append {
            term,
            prev_index,
            prev_term,
            committed,
            entries,
        },
    )
}

fn snapshot() -> impl Strategy<Value = SnapshotId> {
    (index(), term()).prop_map(|(index, term)| SnapshotId { index, term })
}

fn peer_message() -> impl Strategy<Value = PeerMessage<'static>> {
    let vote_kind = || prop::sample::select(vec![VoteKind::PreVote, VoteKind::Vote, VoteKind::Transfer]);
    let rejections = vec![
        PeerRejection::IncarnationMismatch,
        PeerRejection::MembersMismatch,
        PeerRejection::BootstrapMismatch,
        PeerRejection::NotBootstrapped,
        PeerRejection::NotMember,
        PeerRejection::Removed,
        PeerRejection::InitialStateMismatch,
    ];
    let outcome = prop_oneof![
        index().prop_map(|through| AppendOutcome::Durable { through }),
        (index(), index(), term()).prop_map(|(prev_index, hint, hint_term)| AppendOutcome::Conflict {
            prev_index,
            hint,
            hint_term
        }),
    ];
    let snapshot_outcome = prop_oneof![
        any::<u32>().prop_map(|chunk| SnapshotOutcome::NeedChunk { chunk }),
        Just(SnapshotOutcome::Installed),
        Just(SnapshotOutcome::Rejected),
        Just(SnapshotOutcome::Missing),
    ];
    prop_oneof![
        (incarnation(), any::<u64>(), prop::option::of(bootstrap_id()), any::<bool>(), levels()).prop_map(
            |(incarnation, members_hash, bootstrap_id, is_bootstrapped, levels)| PeerMessage::CellHello(
                CellHello { incarnation, members_hash, bootstrap_id, is_bootstrapped, levels }
            )
        ),
        prop::sample::select(rejections).prop_map(|reason| PeerMessage::Rejected { reason }),
        manifest().prop_map(PeerMessage::Manifest),
        bootstrap_id().prop_map(|bootstrap_id| PeerMessage::ManifestStored { bootstrap_id }),
        bootstrap_id().prop_map(|bootstrap_id| PeerMessage::Bootstrapped { bootstrap_id }),
        (vote_kind(), term(), index(), term()).prop_map(|(vote_kind, term, last_index, last_term)| {
            PeerMessage::Vote { vote_kind, term, last_index, last_term }
        }),
        (vote_kind(), term(), any::<bool>())
            .prop_map(|(vote_kind, term, is_granted)| PeerMessage::VoteReply { vote_kind, term, is_granted }),
        (term(), any::<bool>())
            .prop_map(|(term, is_requested)| PeerMessage::TimeoutNow { term, is_requested }),
        append().prop_map(PeerMessage::Append),
        (term(), outcome).prop_map(|(term, outcome)| PeerMessage::AppendReply { term, outcome }),
        (term(), snapshot(), any::<u32>(), any::<bool>(), bytes(SNAPSHOT_CHUNK_BYTES_MAX)).prop_map(
            |(term, snapshot, chunk, is_last, bytes)| {
                let is_last = is_last || bytes.len() < SNAPSHOT_CHUNK_BYTES_MAX;
                PeerMessage::SnapshotChunk(SnapshotChunk { term, snapshot, chunk, is_last, bytes })
            }
        ),
        (term(), snapshot(), snapshot_outcome).prop_map(|(term, snapshot, outcome)| {
            PeerMessage::SnapshotReply(SnapshotReply { term, snapshot, outcome })
        }),
        (index(), any::<u64>()).prop_map(|(index, digest)| PeerMessage::Digest { index, digest }),
        (index(), any::<u64>()).prop_map(|(index, digest)| PeerMessage::DigestMismatch { index, digest }),
    ]
}

fn heartbeats() -> impl Strategy<Value = Rows<'static, Heartbeat>> {
    let kind = prop::sample::select(vec![
        HeartbeatKind::Request,
        HeartbeatKind::Response,
        HeartbeatKind::HigherTerm,
    ]);
    let heartbeat = (cell(), kind, term(), round(), index(), index(), any::<bool>()).prop_map(
        |(cell, kind, term, round, committed, leader_commit, is_low_on_space)| Heartbeat {
            cell,
            kind,
            term,
            round,
            committed,
            leader_commit,
            is_low_on_space,
            declines_leadership: round.0 % 2 == 1,
        },
    );
    vec(heartbeat, 1..30).prop_map(|heartbeats| Rows::Slice(leak(heartbeats)))
}

/// Generates an arbitrary message.
pub(super) fn message() -> impl Strategy<Value = Message<'static>> {
    let reply = |(request_kind, reply)| Message::Reply(request_kind, reply);
    prop_oneof![
        1 => hello().prop_map(Message::Hello),
        1 => hello_reply().prop_map(Message::HelloReply),
        6 => request().prop_map(Message::Request),
        1 => rejected().prop_map(reply),
        2 => acquire_reply().prop_map(reply),
        3 => session_reply().prop_map(reply),
        3 => read_reply().prop_map(reply),
        1 => event().prop_map(Message::Event),
        5 => peer_message().prop_map(Message::Peer),
        1 => heartbeats().prop_map(Message::Heartbeats),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_500))]

    #[test]
    fn every_message_round_trips(message in message()) {
        let bytes = message.encode();
        with_frame(&bytes, |frame| {
            let decoded = Message::decode(frame);
            prop_assert_eq!(&decoded, &Ok(message));
            // Re-encoding the decoded form must produce the same bytes.
            prop_assert_eq!(decoded.expect("decoding succeeded").encode(), bytes.clone());
            Ok(())
        })?;
    }
}
