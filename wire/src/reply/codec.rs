//! Encoding and decoding of replies and events. Every reply within the limits round-trips.

use super::*;
use crate::{FeatureLevel, Levels};

impl Row<'_> for Attached {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u64(self.session.0);
        out.put_u8(self.status as u8);
        out.put_u32(self.ttl_ms);
        out.put_u64(self.next_request_id.0);
    }
    fn read(reader: &mut Reader<'_>) -> DecodeResult<Attached> {
        Ok(Attached {
            session: SessionId(reader.u64("session")?),
            status: Status::from_code(reader.u8("status")?)?,
            ttl_ms: reader.u32("ttl_ms")?,
            next_request_id: RequestId(reader.u64("next_request_id")?),
        })
    }
}

impl Row<'_> for KeptAlive {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u64(self.session.0);
        out.put_u8(self.status as u8);
        out.put_u32(self.ttl_ms);
    }
    fn read(reader: &mut Reader<'_>) -> DecodeResult<KeptAlive> {
        Ok(KeptAlive {
            session: SessionId(reader.u64("session")?),
            status: Status::from_code(reader.u8("status")?)?,
            ttl_ms: reader.u32("ttl_ms")?,
        })
    }
}

impl<'a> Row<'a> for HolderView<'a> {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u64(self.session.0);
        out.put_u64(self.acquire_id.0);
        out.put_u64(self.token.0);
        out.put_u64(self.fence.0);
        out.put_u16(self.slot);
        out.put_u64(self.since_ms);
        out.put_bytes(self.client_id.as_bytes());
        out.put_bytes(self.principal.as_bytes());
        out.put_bytes(self.value);
        out.put_u32(self.left_ms);
        out.put_bool(self.is_release_requested);
    }
    fn read(reader: &mut Reader<'a>) -> DecodeResult<HolderView<'a>> {
        Ok(HolderView {
            session: SessionId(reader.u64("session")?),
            acquire_id: RequestId(reader.u64("acquire_id")?),
            token: FencingToken(reader.u64("token")?),
            fence: FencingToken(reader.u64("fence")?),
            slot: reader.u16("slot")?,
            since_ms: reader.u64("since_ms")?,
            client_id: reader.text(CLIENT_ID_BYTES_MAX, "client_id")?,
            principal: reader.text(PRINCIPAL_BYTES_MAX, "principal")?,
            value: reader.bytes(VALUE_BYTES_MAX, "value")?,
            left_ms: reader.u32("left_ms")?,
            is_release_requested: reader.bool("is_release_requested")?,
        })
    }
}

impl<'a> Row<'a> for WaiterView<'a> {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u64(self.session.0);
        out.put_u64(self.acquire_id.0);
        self.mode.put(out);
        out.put_u32(self.position);
        out.put_u64(self.since_ms);
        out.put_bytes(self.client_id.as_bytes());
        out.put_bytes(self.principal.as_bytes());
    }
    fn read(reader: &mut Reader<'a>) -> DecodeResult<WaiterView<'a>> {
        Ok(WaiterView {
            session: SessionId(reader.u64("session")?),
            acquire_id: RequestId(reader.u64("acquire_id")?),
            mode: Mode::read(reader)?,
            position: reader.u32("position")?,
            since_ms: reader.u64("since_ms")?,
            client_id: reader.text(CLIENT_ID_BYTES_MAX, "client_id")?,
            principal: reader.text(PRINCIPAL_BYTES_MAX, "principal")?,
        })
    }
}

impl<'a> Row<'a> for ClaimView<'a> {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u64(self.acquire_id.0);
        self.mode.put(out);
        out.put_u64(self.token.0);
        out.put_u64(self.fence.0);
        out.put_u64(self.since_ms);
        out.put_bytes(self.name.as_bytes());
        out.put_bool(self.is_release_requested);
    }
    fn read(reader: &mut Reader<'a>) -> DecodeResult<ClaimView<'a>> {
        Ok(ClaimView {
            acquire_id: RequestId(reader.u64("acquire_id")?),
            mode: Mode::read(reader)?,
            token: FencingToken(reader.u64("token")?),
            fence: FencingToken(reader.u64("fence")?),
            since_ms: reader.u64("since_ms")?,
            name: reader.text(NAME_BYTES_MAX, "name")?,
            is_release_requested: reader.bool("is_release_requested")?,
        })
    }
}

impl<'a> Row<'a> for MemberView<'a> {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u16(self.node.0);
        out.put_bool(self.is_voter);
        out.put_bool(self.is_reachable);
        out.put_bool(self.is_stalled);
        out.put_u64(self.matched.0);
        out.put_bytes(self.address.as_bytes());
    }
    fn read(reader: &mut Reader<'a>) -> DecodeResult<MemberView<'a>> {
        Ok(MemberView {
            node: NodeId(reader.u16("node")?),
            is_voter: reader.bool("is_voter")?,
            is_reachable: reader.bool("is_reachable")?,
            is_stalled: reader.bool("is_stalled")?,
            matched: LogIndex(reader.u64("matched")?),
            address: reader.text(ADDRESS_BYTES_MAX, "address")?,
        })
    }
}

impl<'a> Row<'a> for MemberProgress<'a> {
    fn put(&self, out: &mut Vec<u8>) {
        self.member.put(out);
        out.put_bool(self.is_reachable);
        out.put_u64(self.matched.0);
        self.levels.put(out);
    }
    fn read(reader: &mut Reader<'a>) -> DecodeResult<MemberProgress<'a>> {
        Ok(MemberProgress {
            member: MemberRow::read(reader)?,
            is_reachable: reader.bool("is_reachable")?,
            matched: LogIndex(reader.u64("matched")?),
            levels: Option::read(reader)?,
        })
    }
}

impl<'a> Reply<'a> {
    /// Returns the reply's status code.
    pub fn status(&self) -> Status {
        match self {
            Reply::Rejected(rejection) => rejection.status,
            Reply::Queued { .. } => Status::Queued,
            Reply::TimedOut => Status::TimedOut,
            Reply::Cancelled => Status::Cancelled,
            Reply::Lost { .. } => Status::Lost,
            Reply::StaleToken => Status::StaleToken,
            Reply::SnapshotCompacted | Reply::Compacted => Status::Compacted,
            Reply::Opened { .. }
            | Reply::Attached(_)
            | Reply::KeptAlive(_)
            | Reply::Renewed(_)
            | Reply::Closed { .. }
            | Reply::Granted(_)
            | Reply::Done
            | Reply::Checked { .. }
            | Reply::Lock(_)
            | Reply::Session(_)
            | Reply::Page(_)
            | Reply::Changes(_)
            | Reply::Status(_)
            | Reply::Members(_)
            | Reply::Policy(_)
            | Reply::Namespaces(_)
            | Reply::Transferred { .. }
            | Reply::BackupChunk(_) => Status::Ok,
        }
    }

    /// Appends the reply to `out` as a frame.
    ///
    /// # Panics
    /// Panics if a rejection has a status whose retry class is [`Retry::Done`].
    pub fn encode(&self, request_kind: u16, cell: CellId, correlation: Correlation, out: &mut Vec<u8>) {
        frame::encode(out, Header { kind: request_kind | kind::REPLY, cell, correlation }, |out| {
            out.put_u8(self.status() as u8);
            self.put(out);
        });
    }

    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Reply::Rejected(rejection) => rejection.put(out),
            Reply::Opened { session, ttl_ms, next_request_id } => {
                out.put_u64(session.0);
                out.put_u32(*ttl_ms);
                out.put_u64(next_request_id.0);
            }
            Reply::Attached(rows) => rows.put(out),
            Reply::KeptAlive(rows) => rows.put(out),
            Reply::Renewed(rows) => rows.put(out),
            Reply::Closed { released_total, released } => {
                out.put_u32(*released_total);
                released.put(out);
            }
            Reply::Granted(grant) => {
                out.put_u64(grant.token.0);
                out.put_u64(grant.fence.0);
                out.put_u16(grant.slot);
                out.put_u32(grant.hold_left_ms);
                out.put_u32(grant.holders);
                out.put_bool(grant.is_release_requested);
            }
            Reply::Queued { position } => out.put_u32(*position),
            Reply::Lost { token, reason } => {
                out.put_u64(token.0);
                out.put_u8(*reason as u8);
            }
            Reply::TimedOut
            | Reply::Cancelled
            | Reply::Done
            | Reply::StaleToken
            | Reply::Compacted
            | Reply::SnapshotCompacted => {}
            Reply::Changes(changes) => changes.put(out),
            Reply::Checked { is_current, latest_token, fence_floor } => {
                out.put_bool(*is_current);
                out.put_u64(latest_token.0);
                out.put_u64(fence_floor.0);
            }
            Reply::Lock(view) => view.put(out),
            Reply::Session(view) => view.put(out),
            Reply::Page(page) => page.put(out),
            Reply::Status(view) => view.put(out),
            Reply::Members(view) => view.put(out),
            Reply::Policy(policy) => policy.put(out),
            Reply::Namespaces(rows) => rows.put(out),
            Reply::Transferred { leader, term } => {
                out.put_u16(leader.0);
                out.put_u64(term.0);
            }
            Reply::BackupChunk(chunk) => chunk.put(out),
        }
    }

    /// Decodes a reply. For the reply to a Hello, use [`crate::hello::HelloReply`].
    ///
    /// Rejections decode for any request kind, including kinds unknown to this build.
    ///
    /// # Errors
    /// Fails if the frame has a different kind or a malformed body.
    pub fn decode(frame: &Frame<'a>) -> DecodeResult<Reply<'a>> {
        let request_kind = frame.header.kind & !kind::REPLY;
        if request_kind == frame.header.kind || request_kind == kind::HELLO {
            return Err(DecodeError::UnknownKind(frame.header.kind));
        }
        let mut reader = Reader::new(frame.body);
        let status = Status::from_code(reader.u8("status")?)?;
        let reply = match (status, request_kind) {
            (Status::Ok, request_kind) => Reply::read_ok(request_kind, &mut reader)?,
            (Status::Queued, kind::ACQUIRE | kind::ACQUIRE_LEASE) => {
                Reply::Queued { position: reader.u32("position")? }
            }
            (Status::TimedOut, kind::ACQUIRE | kind::ACQUIRE_LEASE) => Reply::TimedOut,
            (Status::Cancelled, kind::ACQUIRE | kind::ACQUIRE_LEASE) => Reply::Cancelled,
            (Status::Lost, kind::ACQUIRE | kind::ACQUIRE_LEASE | kind::RENEW_LEASE | kind::RELEASE_LEASE) => {
                Reply::Lost {
                    token: FencingToken(reader.u64("token")?),
                    reason: EndReason::read(&mut reader)?,
                }
            }
            (
                Status::StaleToken,
                kind::RELEASE
                | kind::SET_VALUE
                | kind::UPDATE_CLAIM
                | kind::REVOKE
                | kind::RENEW_LEASE
                | kind::RELEASE_LEASE
                | kind::REQUEST_RELEASE
                | kind::CLEAR_DELAY,
            ) => Reply::StaleToken,
            (Status::Compacted, kind::SAVE_SNAPSHOT) => Reply::SnapshotCompacted,
            (Status::Compacted, kind::WATCH) => Reply::Compacted,
            (status, _) if Rejection::is_rejection_status(status) => {
                Reply::Rejected(Rejection::read(status, &mut reader)?)
            }
            _ => return Err(DecodeError::Invalid("status")),
        };
        reader.finish()?;
        Ok(reply)
    }

    fn read_ok(request_kind: u16, reader: &mut Reader<'a>) -> DecodeResult<Reply<'a>> {
        let request_kind = Kind::from_code(request_kind)
            .map_err(|_| DecodeError::UnknownKind(request_kind | kind::REPLY))?;
        Ok(match request_kind {
            Kind::OpenSession => Reply::Opened {
                session: SessionId(reader.u64("session")?),
                ttl_ms: reader.u32("ttl_ms")?,
                next_request_id: RequestId(reader.u64("next_request_id")?),
            },
            Kind::AttachSessions => Reply::Attached(Rows::read(reader, SESSIONS_PER_BATCH_MAX, "sessions")?),
            Kind::KeepAlive => Reply::KeptAlive(Rows::read(reader, SESSIONS_PER_BATCH_MAX, "sessions")?),
            Kind::ProxiedKeepAlive => Reply::Renewed(Rows::read(reader, SESSIONS_PER_BATCH_MAX, "sessions")?),
            // Only the rejection of a malformed request has this kind.
            Kind::Proxied => return Err(DecodeError::Invalid("status")),
            Kind::CloseSession | Kind::EndSession => Reply::Closed {
                released_total: reader.u32("released_total")?,
                released: Rows::read(reader, VIEW_ROWS_MAX, "released")?,
            },
            Kind::Acquire | Kind::AcquireLease | Kind::RenewLease => Reply::Granted(Grant {
                token: FencingToken(reader.u64("token")?),
                fence: FencingToken(reader.u64("fence")?),
                slot: reader.u16("slot")?,
                hold_left_ms: reader.u32("hold_left_ms")?,
                holders: reader.u32("holders")?,
                is_release_requested: reader.bool("is_release_requested")?,
            }),
            Kind::Cancel
            | Kind::Release
            | Kind::SetValue
            | Kind::UpdateClaim
            | Kind::Revoke
            | Kind::ReleaseLease
            | Kind::RequestRelease
            | Kind::ClearDelay
            | Kind::EndGracePeriod
            | Kind::RaiseLevel
            | Kind::AddLearner
            | Kind::Promote
            | Kind::Remove
            | Kind::ApplyPolicy
            | Kind::MoveNamespace
            | Kind::AbortMove
            | Kind::Unwatch
            | Kind::SetAddresses => Reply::Done,
            Kind::CheckToken => Reply::Checked {
                is_current: reader.bool("is_current")?,
                latest_token: FencingToken(reader.u64("latest_token")?),
                fence_floor: FencingToken(reader.u64("fence_floor")?),
            },
            Kind::GetLock => Reply::Lock(LockView::read(reader)?),
            Kind::GetSession => Reply::Session(SessionView::read(reader)?),
            Kind::GetPolicy | Kind::WhoAmI => Reply::Policy(PolicyReply::read(reader)?),
            Kind::List | Kind::SurvivingHolds => Reply::Page(Page::read(reader)?),
            Kind::GetNamespace | Kind::ListNamespaces => Reply::Namespaces(crate::route::read_rows(reader)?),
            Kind::Watch => Reply::Changes(Changes::read(reader)?),
            Kind::Status => Reply::Status(StatusView::read(reader)?),
            Kind::Members => Reply::Members(MembersView::read(reader)?),
            Kind::TransferLeader => {
                Reply::Transferred { leader: NodeId(reader.u16("leader")?), term: Term(reader.u64("term")?) }
            }
            Kind::SaveSnapshot => Reply::BackupChunk(BackupChunk::read(reader)?),
        })
    }
}

impl<'a> LockView<'a> {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u64(self.revision.0);
        out.put_bool(self.exists);
        self.mode.put(out);
        out.put_u64(self.fence_floor.0);
        out.put_bool(self.in_grace_period);
        out.put_u32(self.holders_total);
        out.put_u32(self.waiters_total);
        self.holders.put(out);
        self.waiters.put(out);
        out.put_u32(self.delays_total);
        self.delays.put(out);
    }

    fn read(reader: &mut Reader<'a>) -> DecodeResult<LockView<'a>> {
        Ok(LockView {
            revision: Revision(reader.u64("revision")?),
            exists: reader.bool("exists")?,
            mode: Mode::read(reader)?,
            fence_floor: FencingToken(reader.u64("fence_floor")?),
            in_grace_period: reader.bool("in_grace_period")?,
            holders_total: reader.u32("holders_total")?,
            waiters_total: reader.u32("waiters_total")?,
            holders: Rows::read(reader, VIEW_ROWS_MAX, "holders")?,
            waiters: Rows::read(reader, VIEW_ROWS_MAX, "waiters")?,
            delays_total: reader.u32("delays_total")?,
            delays: Rows::read(reader, VIEW_ROWS_MAX, "delays")?,
        })
    }
}

impl<'a> SessionView<'a> {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u64(self.revision.0);
        out.put_u32(self.ttl_ms);
        out.put_bytes(self.client_id.as_bytes());
        out.put_u32(self.claims_total);
        self.claims.put(out);
    }

    fn read(reader: &mut Reader<'a>) -> DecodeResult<SessionView<'a>> {
        Ok(SessionView {
            revision: Revision(reader.u64("revision")?),
            ttl_ms: reader.u32("ttl_ms")?,
            client_id: reader.text(CLIENT_ID_BYTES_MAX, "client_id")?,
            claims_total: reader.u32("claims_total")?,
            claims: Rows::read(reader, VIEW_ROWS_MAX, "claims")?,
        })
    }
}

/// Maximum length of a role name.
const ROLE_BYTES_MAX: usize = 16;
/// Maximum length of an I/O backend name.
const BACKEND_BYTES_MAX: usize = 16;

impl<'a> StatusView<'a> {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u16(self.node.0);
        out.put_bytes(self.role.as_bytes());
        out.put_bytes(self.io_backend.as_bytes());
        put_detail(self.tls_warning, out);
        put_detail(self.backup_warning, out);
        self.lineage.put(out);
        out.put_u64(self.term.0);
        out.put_u16(self.leader.0);
        out.put_bytes(self.leader_address.as_bytes());
        out.put_u64(self.committed.0);
        out.put_u64(self.applied.0);
        out.put_u64(self.durable.0);
        out.put_u64(self.sessions);
        out.put_u64(self.locks);
        out.put_u64(self.digest);
        out.put_bool(self.is_low_on_space);
        out.put_bool(self.in_grace_period);
        out.put_u32(self.grace_left_ms);
        out.put_u16(self.duplicate_node.0);
        out.put_bool(self.is_commit_stalled);
        out.put_bool(self.is_disk_stalled);
        out.put_u32(self.wal_write_ms);
        out.put_u32(self.election_ms_max);
        self.policy.put(out);
        out.put_u64(self.access_checksum);
        self.members.put(out);
    }

    fn read(reader: &mut Reader<'a>) -> DecodeResult<StatusView<'a>> {
        Ok(StatusView {
            node: NodeId(reader.u16("node")?),
            role: reader.text(ROLE_BYTES_MAX, "role")?,
            io_backend: reader.text(BACKEND_BYTES_MAX, "io_backend")?,
            tls_warning: reader.text(DETAIL_BYTES_MAX, "tls_warning")?,
            backup_warning: reader.text(DETAIL_BYTES_MAX, "backup_warning")?,
            lineage: Lineage::read(reader)?,
            term: Term(reader.u64("term")?),
            leader: NodeId(reader.u16("leader")?),
            leader_address: reader.text(ADDRESS_BYTES_MAX, "leader_address")?,
            committed: LogIndex(reader.u64("committed")?),
            applied: LogIndex(reader.u64("applied")?),
            durable: LogIndex(reader.u64("durable")?),
            sessions: reader.u64("sessions")?,
            locks: reader.u64("locks")?,
            digest: reader.u64("digest")?,
            is_low_on_space: reader.bool("is_low_on_space")?,
            in_grace_period: reader.bool("in_grace_period")?,
            grace_left_ms: reader.u32("grace_left_ms")?,
            duplicate_node: NodeId(reader.u16("duplicate_node")?),
            is_commit_stalled: reader.bool("is_commit_stalled")?,
            is_disk_stalled: reader.bool("is_disk_stalled")?,
            wal_write_ms: reader.u32("wal_write_ms")?,
            election_ms_max: reader.u32("election_ms_max")?,
            policy: PolicyId::read(reader)?,
            access_checksum: reader.u64("access_checksum")?,
            members: Rows::read(reader, MEMBERS_MAX, "members")?,
        })
    }
}

impl<'a> MembersView<'a> {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u16(self.node.0);
        out.put(&self.incarnation.0);
        out.put_bytes(self.peer_address.as_bytes());
        out.put_bytes(self.client_address.as_bytes());
        out.put_u16(self.cells);
        out.put_u16(self.shards);
        out.put_u16(self.leader.0);
        out.put_bytes(self.leader_address.as_bytes());
        out.put_u64(self.last.0);
        out.put_bool(self.is_changing);
        out.put_u16(self.node_max.0);
        out.put_u16(self.level.0);
        self.levels.put(out);
        self.members.put(out);
    }

    fn read(reader: &mut Reader<'a>) -> DecodeResult<MembersView<'a>> {
        Ok(MembersView {
            node: NodeId(reader.u16("node")?),
            incarnation: Incarnation(reader.bytes16("incarnation")?),
            peer_address: reader.text(ADDRESS_BYTES_MAX, "peer_address")?,
            client_address: reader.text(ADDRESS_BYTES_MAX, "client_address")?,
            cells: reader.u16("cells")?,
            shards: reader.u16("shards")?,
            leader: NodeId(reader.u16("leader")?),
            leader_address: reader.text(ADDRESS_BYTES_MAX, "leader_address")?,
            last: LogIndex(reader.u64("last")?),
            is_changing: reader.bool("is_changing")?,
            node_max: NodeId(reader.u16("node_max")?),
            level: FeatureLevel(reader.u16("level")?),
            levels: Levels::read(reader)?,
            members: Rows::read(reader, MEMBERS_MAX, "members")?,
        })
    }
}

impl<'a> Event<'a> {
    /// Appends the event to `out` as a frame.
    pub fn encode(&self, cell: CellId, out: &mut Vec<u8>) {
        let header = Header { kind: kind::EVENT, cell, correlation: Correlation(0) };
        frame::encode(out, header, |out| match self {
            Event::HoldEnded { session, acquire_id, token, reason, name } => {
                out.put_u8(1);
                out.put_u64(session.0);
                out.put_u64(acquire_id.0);
                out.put_u64(token.0);
                out.put_u8(*reason as u8);
                out.put_bytes(name.as_bytes());
            }
            Event::SessionEnded { session, reason } => {
                out.put_u8(2);
                out.put_u64(session.0);
                out.put_u8(*reason as u8);
            }
            Event::ShuttingDown { leader, leader_address } => {
                out.put_u8(3);
                out.put_u16(leader.0);
                out.put_bytes(leader_address.as_bytes());
            }
            Event::ReleaseRequested(hold) => {
                out.put_u8(5);
                hold.put(out);
            }
            Event::MembersChanged { members } => {
                out.put_u8(4);
                members.put(out);
            }
        });
    }

    /// Decodes an event.
    ///
    /// # Errors
    /// Fails if the frame has a different kind or a malformed body.
    pub fn decode(frame: &Frame<'a>) -> DecodeResult<Event<'a>> {
        if frame.header.kind != kind::EVENT {
            return Err(DecodeError::UnknownKind(frame.header.kind));
        }
        let mut reader = Reader::new(frame.body);
        let event = match reader.u8("event")? {
            1 => Event::HoldEnded {
                session: SessionId(reader.u64("session")?),
                acquire_id: RequestId(reader.u64("acquire_id")?),
                token: FencingToken(reader.u64("token")?),
                reason: EndReason::read(&mut reader)?,
                name: reader.text(NAME_BYTES_MAX, "name")?,
            },
            2 => Event::SessionEnded {
                session: SessionId(reader.u64("session")?),
                reason: EndReason::read(&mut reader)?,
            },
            3 => Event::ShuttingDown {
                leader: NodeId(reader.u16("leader")?),
                leader_address: reader.text(ADDRESS_BYTES_MAX, "leader_address")?,
            },
            4 => Event::MembersChanged { members: Rows::read(&mut reader, MEMBERS_MAX, "members")? },
            5 => Event::ReleaseRequested(HoldId::read(&mut reader)?),
            _ => return Err(DecodeError::Invalid("event")),
        };
        reader.finish()?;
        Ok(event)
    }
}
