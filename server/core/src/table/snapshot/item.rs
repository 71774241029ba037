//! Encoding and decoding of individual snapshot items.
//!
//! Items refer to records by id or name, never by slab slot. The loader checks consistency between items.

use std::num::NonZeroU64;

use lockstep_wire::cursor::{Reader, Writer};
use lockstep_wire::limit::{
    CLIENT_ID_BYTES_MAX, NAME_BYTES_MAX, PRINCIPAL_BYTES_MAX, REQUEST_WINDOW_MAX, VALUE_BYTES_MAX,
};
use lockstep_wire::policy::PrincipalId;
use lockstep_wire::reply::EndReason;
use lockstep_wire::request::Mode;
use lockstep_wire::route::Route;
use lockstep_wire::{
    DecodeError, DecodeResult, Epoch, FeatureLevel, FencingToken, Field, LogIndex, Nonce, RequestId,
    SessionId,
};

use crate::members::Membership;
use crate::table::digest;
use crate::table::limits::Limits;
use crate::table::locks::terms::Terms;
use crate::table::outcome::FinalResult;
use crate::table::record::{self, GrantInfo, Hold, Lock, Retained, Session, Wait};
use crate::table::state::TableMeta;

/// Size of an item's length prefix.
pub(super) const LENGTH_BYTES: usize = 4;
/// Size of the hold and wait counts at the end of a lock item.
const CLAIM_COUNTS_BYTES: usize = 2 * size_of::<u32>();

/// The first item of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) meta: TableMeta,
    pub(super) digest: u64,
    /// [`Limits::fields`].
    pub(super) limits: [u32; Limits::FIELDS],
    pub(super) ended_keys: u32,
    pub(super) sessions: u32,
    pub(super) locks: u32,
}

/// A lock without its holds and waits. See also [`read_claim_counts`].
pub(super) struct LockHead<'a> {
    pub(super) name: &'a str,
    pub(super) promotion_seq: Option<NonZeroU64>,
    pub(super) holds: u32,
}

pub(super) struct HoldItem<'a> {
    pub(super) session: SessionId,
    pub(super) acquire_id: RequestId,
    pub(super) fingerprint: u64,
    pub(super) mode: Mode,
    pub(super) grant_info: GrantInfo,
    pub(super) value: &'a [u8],
    pub(super) is_seen: bool,
    pub(super) terms: Option<Terms>,
}

pub(super) struct WaitItem<'a> {
    pub(super) session: SessionId,
    pub(super) acquire_id: RequestId,
    pub(super) fingerprint: u64,
    pub(super) mode: Mode,
    pub(super) value: &'a [u8],
    pub(super) timeout_ms: u64,
    pub(super) position: u32,
    pub(super) enqueue_index: LogIndex,
    pub(super) since_ms: u64,
    pub(super) terms: Option<Terms>,
}

/// Appends a length-prefixed item.
pub(super) fn put_item(out: &mut Vec<u8>, put: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.put_u32(0);
    put(out);
    let length = count(out.len() - start - LENGTH_BYTES);
    out[start..start + LENGTH_BYTES].copy_from_slice(&length.to_le_bytes());
}

fn count(len: usize) -> u32 {
    u32::try_from(len).expect("counts fit in u32")
}

impl Header {
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        put_item(out, |out| {
            let start = out.len();
            out.put_u16(self.meta.level.0);
            out.put_u16(self.meta.epoch.0);
            out.put_u64(self.meta.applied.0);
            out.put_u64(self.digest);
            out.put_u64(self.meta.last_reap_seq);
            out.put_u64(self.meta.last_promotion_seq);
            out.put_u64(self.meta.now_ms);
            out.put_u64(self.meta.wall_ms);
            for field in self.limits {
                out.put_u32(field);
            }
            out.put_u32(self.ended_keys);
            out.put_u32(self.sessions);
            out.put_u32(self.locks);
            if self.meta.level >= FeatureLevel::TEST {
                out.put_u64(self.meta.test_markers);
            }
            let checksum = digest::bytes(&out[start..]);
            out.put_u64(checksum);
        });
    }

    pub(super) fn read(item: &[u8]) -> DecodeResult<Header> {
        let reader = &mut Reader::new(item);
        let level = FeatureLevel::read_known(reader)?;
        let epoch = Epoch(reader.u16("epoch")?);
        let applied = LogIndex(reader.u64("applied")?);
        if epoch.0 >= Epoch::LIMIT || applied.0 >= 1 << 48 {
            return Err(DecodeError::Invalid("applied"));
        }
        let digest = reader.u64("digest")?;
        let last_reap_seq = reader.u64("last_reap_seq")?;
        let last_promotion_seq = reader.u64("last_promotion_seq")?;
        let now_ms = reader.u64("now_ms")?;
        let wall_ms = reader.u64("wall_ms")?;
        let mut limits = [0; Limits::FIELDS];
        for field in &mut limits {
            *field = reader.u32("limits")?;
        }
        let ended_keys = reader.u32("ended_keys")?;
        let sessions = reader.u32("sessions")?;
        let locks = reader.u32("locks")?;
        let test_markers = if level >= FeatureLevel::TEST { reader.u64("test_markers")? } else { 0 };
        let hashed = &item[..item.len() - reader.remaining()];
        if reader.u64("checksum")? != digest::bytes(hashed) {
            return Err(DecodeError::Invalid("checksum"));
        }
        reader.finish()?;
        let meta = TableMeta {
            level,
            test_markers,
            epoch,
            applied,
            last_reap_seq,
            last_promotion_seq,
            now_ms,
            wall_ms,
        };
        Ok(Header { meta, digest, limits, ended_keys, sessions, locks })
    }
}

pub(super) fn put_members(members: Option<&Membership>, out: &mut Vec<u8>) {
    put_item(out, |out| {
        if let Some(members) = members {
            members.with_rows(|rows| rows.put(out));
        }
    });
}

pub(super) fn read_members(item: &[u8]) -> DecodeResult<Option<Membership>> {
    if item.is_empty() {
        return Ok(None);
    }
    let reader = &mut Reader::new(item);
    let members = Membership::read(reader)?;
    reader.finish()?;
    Ok(Some(members))
}

pub(super) fn put_session(session: &Session, out: &mut Vec<u8>) {
    put_item(out, |out| {
        out.put_u64(session.id.0);
        out.put_bytes(session.client_id.as_bytes());
        out.put_u32(session.ttl_ms);
        out.put(&session.nonce.0);
        out.put_bytes(session.principal_name.as_bytes());
        out.put_u32(session.silence_ms);
        out.put_u64(session.highest.0);
        out.put_bool(!session.is_live());
        if let Some(reason) = session.ended {
            out.put_u8(reason as u8);
            out.put_u64(session.reap_seq);
        }
        out.put_u16(u16::try_from(session.gaps.len()).expect("the window is bounded"));
        for gap in &session.gaps {
            out.put_u64(gap.0);
        }
        out.put_u32(count(session.retained.len()));
        for retained in &session.retained {
            put_retained(retained, out);
        }
        if session.is_proxied {
            out.put_u32(session.changes);
        }
    });
}

/// Decodes a session. Its claims are added later.
pub(super) fn read_session(item: &[u8]) -> DecodeResult<Session> {
    let reader = &mut Reader::new(item);
    let id = SessionId(reader.u64("session")?);
    let client_id = reader.text(CLIENT_ID_BYTES_MAX, "client_id")?;
    let ttl_ms = reader.u32("ttl_ms")?;
    let nonce = Nonce(reader.bytes16("nonce")?);
    let principal_name = reader.text(PRINCIPAL_BYTES_MAX, "principal")?;
    let principal = PrincipalId::of(principal_name);
    let silence_ms = reader.u32("silence_ms")?;
    let highest = RequestId(reader.u64("highest")?);
    let ended = if reader.bool("ended")? { Some(EndReason::read(reader, "reason")?) } else { None };
    let reap_seq = if ended.is_some() { reader.u64("reap_seq")? } else { 0 };
    let gaps_len = usize::from(reader.u16("gaps")?);
    if gaps_len > REQUEST_WINDOW_MAX {
        return Err(DecodeError::TooLarge("gaps"));
    }
    let mut gaps = Vec::with_capacity(gaps_len);
    for _ in 0..gaps_len {
        gaps.push(RequestId(reader.u64("gaps")?));
    }
    let mut retained = Vec::new();
    for _ in 0..reader.u32("outcomes")? {
        retained.push(read_retained(reader)?);
    }
    let is_proxied = !reader.is_empty();
    let changes = if is_proxied { reader.u32("changes")? } else { 0 };
    reader.finish()?;
    Ok(Session {
        id,
        client_id: Box::from(client_id),
        ttl_ms,
        nonce,
        principal,
        principal_name: Box::from(principal_name),
        identity_hash: record::identity_hash(id, client_id, ttl_ms, nonce, principal),
        ended,
        reap_seq,
        silence_ms,
        is_proxied,
        changes,
        highest,
        gaps,
        claims: Vec::new(),
        retained,
        waiting: 0,
        unseen: 0,
        window_bytes: 0,
        copied_for: 0,
    })
}

fn put_retained(retained: &Retained, out: &mut Vec<u8>) {
    out.put_u64(retained.id.0);
    out.put_u64(retained.fingerprint);
    let [kind, ..] = retained.result.words();
    out.put_u8(u8::try_from(kind).expect("result kinds fit in u8"));
    match retained.result {
        FinalResult::TimedOut | FinalResult::Cancelled | FinalResult::Done | FinalResult::StaleToken => {}
        FinalResult::Moved(route) => route.put(out),
        FinalResult::Lost { token, reason } => {
            out.put_u64(token.0);
            out.put_u8(reason as u8);
        }
    }
}

fn read_retained(reader: &mut Reader<'_>) -> DecodeResult<Retained> {
    let id = RequestId(reader.u64("outcome")?);
    let fingerprint = reader.u64("fingerprint")?;
    let result = match reader.u8("kind")? {
        1 => FinalResult::TimedOut,
        2 => FinalResult::Cancelled,
        3 => FinalResult::Lost {
            token: FencingToken(reader.u64("token")?),
            reason: EndReason::read(reader, "reason")?,
        },
        4 => FinalResult::Done,
        5 => FinalResult::StaleToken,
        6 => FinalResult::Moved(Route::read(reader, "route")?),
        _ => return Err(DecodeError::Invalid("kind")),
    };
    Ok(Retained { id, fingerprint, result })
}

/// `name` must equal `lock.name`. The caller passes a copy that is already in the CPU cache.
pub(super) fn put_lock_head(name: &str, lock: &Lock, out: &mut Vec<u8>) {
    put_item(out, |out| {
        out.put_bytes(name.as_bytes());
        out.put_u64(lock.promotion_seq.map_or(0, NonZeroU64::get));
        out.put_u32(lock.holds.len());
        out.put_u32(lock.waits.len());
    });
}

impl<'a> LockHead<'a> {
    #[inline]
    pub(super) fn read(item: &'a [u8]) -> DecodeResult<LockHead<'a>> {
        let reader = &mut Reader::new(item);
        let name = reader.text(NAME_BYTES_MAX, "name")?;
        let promotion_seq = NonZeroU64::new(reader.u64("promotion_seq")?);
        let holds = reader.u32("holds")?;
        reader.u32("waits")?;
        reader.finish()?;
        Ok(LockHead { name, promotion_seq, holds })
    }
}

/// Reads the hold and wait counts from the end of a lock item.
#[inline]
pub(super) fn read_claim_counts(item: &[u8]) -> DecodeResult<(u32, u32)> {
    let (_, end) = item.split_last_chunk::<CLAIM_COUNTS_BYTES>().ok_or(DecodeError::Truncated("holds"))?;
    let reader = &mut Reader::new(end);
    Ok((reader.u32("holds")?, reader.u32("waits")?))
}

pub(super) fn put_hold(hold: &Hold, out: &mut Vec<u8>) {
    put_item(out, |out| {
        out.put_u64(hold.session_id.0);
        out.put_u64(hold.acquire_id.0);
        out.put_u64(hold.fingerprint);
        hold.mode.put(out);
        out.put_u64(hold.token.0);
        out.put_u64(hold.fence.0);
        out.put_u16(hold.slot);
        out.put_u64(hold.since_ms);
        out.put_bytes(hold.payload.value());
        out.put_bool(hold.is_seen);
        if let Some(terms) = hold.payload.terms() {
            terms.put(out);
        }
    });
}

impl<'a> HoldItem<'a> {
    #[inline]
    pub(super) fn read(item: &'a [u8]) -> DecodeResult<HoldItem<'a>> {
        let reader = &mut Reader::new(item);
        let hold = HoldItem {
            session: SessionId(reader.u64("session")?),
            acquire_id: RequestId(reader.u64("acquire_id")?),
            fingerprint: reader.u64("fingerprint")?,
            mode: Mode::read(reader, "mode")?,
            grant_info: GrantInfo {
                token: FencingToken(reader.u64("token")?),
                fence: FencingToken(reader.u64("fence")?),
                slot: reader.u16("slot")?,
                since_ms: reader.u64("since_ms")?,
            },
            value: reader.bytes(VALUE_BYTES_MAX, "value")?,
            is_seen: reader.bool("seen")?,
            terms: Terms::read(reader)?,
        };
        reader.finish()?;
        Ok(hold)
    }
}

pub(super) fn put_wait(wait: &Wait, out: &mut Vec<u8>) {
    put_item(out, |out| {
        out.put_u64(wait.session_id.0);
        out.put_u64(wait.acquire_id.0);
        out.put_u64(wait.fingerprint);
        wait.mode.put(out);
        out.put_bytes(wait.payload.value());
        out.put_u64(wait.timeout_ms);
        out.put_u32(wait.position);
        out.put_u64(wait.enqueue_index.0);
        out.put_u64(wait.since_ms);
        if let Some(terms) = wait.payload.terms() {
            terms.put(out);
        }
    });
}

impl<'a> WaitItem<'a> {
    pub(super) fn read(item: &'a [u8]) -> DecodeResult<WaitItem<'a>> {
        let reader = &mut Reader::new(item);
        let wait = WaitItem {
            session: SessionId(reader.u64("session")?),
            acquire_id: RequestId(reader.u64("acquire_id")?),
            fingerprint: reader.u64("fingerprint")?,
            mode: Mode::read(reader, "mode")?,
            value: reader.bytes(VALUE_BYTES_MAX, "value")?,
            timeout_ms: reader.u64("timeout_ms")?,
            position: reader.u32("position")?,
            enqueue_index: LogIndex(reader.u64("enqueue_index")?),
            since_ms: reader.u64("since_ms")?,
            terms: Terms::read(reader)?,
        };
        reader.finish()?;
        Ok(wait)
    }
}
