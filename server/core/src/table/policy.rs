//! The replicated policy, and the lookups that the leader needs to enforce it.
//!
//! Applying an entry never checks permissions or quotas.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use lockstep_wire::cursor::{Reader, Writer};
use lockstep_wire::lease::KeyHash;
use lockstep_wire::limit::POLICY_BYTES_MAX;
use lockstep_wire::policy::{Policy, PolicyId, PolicyPart, Principal, PrincipalId, checksum, namespace_of};
use lockstep_wire::{DecodeError, DecodeResult, RequestId, SessionId};

use super::collections::slab::Slot;
use super::digest::{self, Fact};
use super::outcome::{FinalResult, Outcomes};
use super::record::{ClaimState, LockSlot, WaitSlot};
use super::state::Table;

/// The policy in effect, and the parts received of the next one.
#[derive(Clone, Debug, Default)]
pub(crate) struct PolicyState {
    id: PolicyId,
    current: Option<Arc<Policy>>,
    summaries: Arc<BTreeMap<PrincipalId, GrantSummary>>,
    staged: Vec<u8>,
}

/// Facts derived from a principal's grants, so that no request has to scan them.
#[derive(Debug)]
pub(crate) struct GrantSummary {
    /// The highest `max_writes_per_second` among the namespaces in which it may lock, or `None` if there are
    /// none.
    pub(crate) write_rate: Option<u32>,
    /// `/ls/<namespace>/` for each grant, in the order of lock names.
    pub(crate) prefixes: Box<[Box<str>]>,
}

impl GrantSummary {
    fn new(policy: &Policy, principal: &Principal) -> GrantSummary {
        let write_rate = principal.lockable().map(|it| policy.quotas(it).1.writes_per_second_max).max();
        let mut prefixes: Box<[_]> = principal.grants.keys().map(|it| format!("/ls/{it}/").into()).collect();
        prefixes.sort_unstable();
        GrantSummary { write_rate, prefixes }
    }
}

impl PolicyState {
    fn install(&mut self, id: PolicyId, policy: Policy) {
        let summaries = policy.principals.iter().map(|(id, it)| (*id, GrantSummary::new(&policy, it)));
        self.summaries = Arc::new(summaries.collect());
        self.id = id;
        self.current = Some(Arc::new(policy));
    }

    pub(crate) fn fact(&self) -> u64 {
        if self.is_empty() {
            return 0;
        }
        digest::fact(Fact::Policy, &[self.id.version, self.id.checksum, digest::bytes(&self.staged)])
    }

    fn is_empty(&self) -> bool {
        self.current.is_none() && self.staged.is_empty()
    }

    /// Stages a part. The last part installs the policy if it is newer, complete and valid.
    pub(crate) fn apply(&mut self, part: &PolicyPart<'_>) {
        let offset = part.offset as usize;
        let fits = offset <= self.staged.len() && offset + part.bytes.len() <= POLICY_BYTES_MAX;
        // The highest version has no successor, so it replaces itself. No admin can then make a policy permanent.
        let is_newer = part.id.version > self.id.version || part.id.version == u64::MAX;
        if !is_newer || !fits {
            return;
        }
        self.staged.truncate(offset);
        self.staged.extend_from_slice(part.bytes);
        if part.is_last {
            let encoded = std::mem::take(&mut self.staged);
            if checksum(&encoded) == part.id.checksum
                && let Ok(policy) = Policy::decode(&encoded)
            {
                self.install(part.id, policy);
            }
        }
    }

    /// Appends the body of the snapshot item.
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        if !self.is_empty() {
            out.put_u64(self.id.version);
            out.put_u32(u32::try_from(self.staged.len()).expect("a policy fits its limit"));
            out.put(&self.staged);
            self.current.iter().for_each(|policy| out.put(&policy.encode()));
        }
    }

    pub(crate) fn read(item: &[u8]) -> DecodeResult<PolicyState> {
        let mut state = PolicyState::default();
        let mut reader = Reader::new(item);
        if item.is_empty() {
            return Ok(state);
        }
        let version = reader.u64("policy.version")?;
        let staged_len = reader.u32("staged")? as usize;
        if staged_len > POLICY_BYTES_MAX {
            return Err(DecodeError::TooLarge("staged"));
        }
        state.staged = reader.take(staged_len, "staged")?.to_vec();
        if version > 0 {
            let encoded = reader.take_rest();
            state.install(PolicyId { version, checksum: checksum(encoded) }, Policy::decode(encoded)?);
        }
        reader.finish().map(|()| state)
    }
}

/// Counts by key. Keys with a count of 0 take no memory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tally(BTreeMap<u64, u32>);

impl Tally {
    pub(crate) fn get(&self, key: u64) -> u32 {
        self.0.get(&key).copied().unwrap_or(0)
    }

    pub(crate) fn add(&mut self, key: u64) {
        *self.0.entry(key).or_default() += 1;
    }

    pub(crate) fn remove(&mut self, key: u64) {
        let Entry::Occupied(mut count) = self.0.entry(key) else { panic!("removed an uncounted item") };
        *count.get_mut() -= 1;
        if *count.get() == 0 {
            count.remove();
        }
    }

    /// Frees one key. Returns `false` if there was none.
    pub(super) fn free_one(&mut self) -> bool {
        self.0.pop_first().is_some()
    }
}

/// Hashes a name. The hash is not cryptographic, and namespaces with the same one share their quotas.
pub fn key_of(name: &str) -> u64 {
    digest::bytes(name.as_bytes())
}

/// Returns the key of a lock's namespace.
pub(crate) fn namespace_key(name: &str) -> u64 {
    key_of(namespace_of(name))
}

/// A hold or wait of a live session, or a lease.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OwnedClaim<'a> {
    pub(crate) owner: PrincipalId,
    pub(crate) name: &'a str,
    pub(crate) is_wait: bool,
    /// Its index in the slab of holds or of waits.
    pub(crate) slot: usize,
    /// Non-zero, and different for each claim that uses the slot.
    pub(crate) serial: u64,
}

impl Table {
    pub(crate) fn namespace_key(&self, lock: LockSlot) -> u64 {
        namespace_key(&self.locks[lock].name)
    }

    /// Returns the policy in effect, if any.
    pub fn policy(&self) -> Option<&Policy> {
        self.policy.current.as_deref()
    }

    /// Returns `None` if the policy does not list the principal.
    pub(crate) fn grant_summary(&self, principal: PrincipalId) -> Option<&GrantSummary> {
        self.policy.summaries.get(&principal)
    }

    /// Returns the version and checksum of the policy.
    pub fn policy_id(&self) -> PolicyId {
        self.policy.id
    }

    /// Adopts the policy of `other` if it is newer. This is only for building the tables of a restore.
    pub fn inherit_policy(&mut self, other: &Table) {
        if other.policy.id > self.policy.id {
            self.replace_policy(other);
        }
    }

    /// Adopts the policy of `other`, or its lack of one, because the versions of different epochs are not
    /// comparable. This is only for building the tables of a restore.
    pub fn replace_policy(&mut self, other: &Table) {
        self.update_policy(|state| *state = PolicyState { staged: Vec::new(), ..other.policy.clone() });
    }

    /// Whether a part that was just applied is staged or in effect.
    pub(crate) fn has_policy_part(&self, part: &PolicyPart<'_>) -> bool {
        let is_staged = || self.policy.staged.get(part.offset as usize..) == Some(part.bytes);
        self.policy.id == part.id || (!part.is_last && is_staged())
    }

    pub(crate) fn owned_claim(&self, session: SessionId, acquire_id: RequestId) -> Option<OwnedClaim<'_>> {
        let session = &self.sessions[self.live_session(session).ok()?];
        Some(self.claim_of(session.principal, session.claim(acquire_id)?.state))
    }

    /// Looks up a lease, which belongs to any `caller` that presents its key.
    pub(crate) fn owned_lease(&self, caller: PrincipalId, key: KeyHash) -> Option<OwnedClaim<'_>> {
        Some(self.claim_of(caller, *self.leases.get(&key)?))
    }

    fn claim_of(&self, owner: PrincipalId, state: ClaimState) -> OwnedClaim<'_> {
        let (lock, is_wait, slot, serial) = match state {
            ClaimState::Holding(at) => (self.holds[at].lock, false, at.number(), self.holds[at].token.0),
            ClaimState::Waiting(at) => {
                (self.waits[at].lock, true, at.number(), self.waits[at].enqueue_index.0)
            }
        };
        let name = &self.locks[lock].name;
        OwnedClaim { owner, name, is_wait, slot: slot as usize, serial }
    }

    /// Iterates over the wait slots from `first` on. A free slot yields `None`.
    pub(crate) fn wait_slots(&self, first: u32) -> impl Iterator<Item = Option<(SessionId, RequestId)>> {
        let waits = (first..self.waits.slots_end()).map(|slot| self.waits.get(WaitSlot::new(slot)));
        waits.map(|wait| wait.map(|wait| (wait.session_id, wait.acquire_id)))
    }

    pub(crate) fn apply_deny_wait(&mut self, session: SessionId, acquire_id: RequestId, out: &mut Outcomes) {
        let claim = self.live_session(session).ok().and_then(|slot| self.sessions[slot].claim(acquire_id));
        if let Some(ClaimState::Waiting(wait)) = claim.map(|claim| claim.state) {
            let lock = self.end_wait(wait, FinalResult::Cancelled, out);
            self.promote_vacated(Some(lock), out);
        }
    }
}
