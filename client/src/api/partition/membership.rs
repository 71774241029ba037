//! Drives a [`Balancer`] with a private session and a watch.
//!
//! This runs on the client's background thread, so busy application code cannot keep a fence valid that the
//! balancer has withdrawn.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lockstep_wire::Status;
use lockstep_wire::request::Mode;
use tokio::sync::{mpsc, oneshot};
use tokio::task::{AbortHandle, JoinSet};

use super::{Partition, PartitionGuard, Partitions};
use crate::api::claim::Claim;
use crate::api::client::call_timeout_ms;
use crate::api::election::{CLEANUP_TIMEOUT, Shutdown, unless};
use crate::api::guard::LockGuard;
use crate::api::lock::{BACKOFF_MAX, RELEASE_TIMEOUT};
use crate::api::session::{Hold, Session};
use crate::api::watch::Watch;
use crate::core::partition::{Balancer, ClaimId, Departure, Group, MemberValue, Step, WorkerState};
use crate::core::{AcquireOptions, Batch, Time};
use crate::error::{Error, ErrorKind};

/// Carries the guards to the application, and then the error that ended the worker.
pub(super) type Grants = mpsc::UnboundedSender<Result<PartitionGuard, Error>>;

/// The result of one of the membership's tasks.
enum Event {
    Acquired(ClaimId, Result<Hold, Error>),
    /// The work must stop. The receiver resolves when it has.
    Interrupted(ClaimId, oneshot::Receiver<()>),
    Returned(ClaimId),
    /// This work was asked to stop `CLEANUP_TIMEOUT` ago.
    Overdue(Vec<ClaimId>),
    MarkedLeaving,
}

struct Slot {
    index: u32,
    guard: LockGuard,
}

/// One stay in a group.
pub(super) struct Membership<'a> {
    options: &'a Partitions,
    grants: &'a Grants,
    group: Group,
    watch: Watch,
    /// The hold on `NAME/members`. It has no guard, which would release it at its deadline while a slot may recover.
    member: Arc<Hold>,
    balancer: Balancer,
    acquire: AcquireOptions,
    tasks: JoinSet<Event>,
    waits: BTreeMap<ClaimId, AbortHandle>,
    slots: BTreeMap<ClaimId, Slot>,
    has_logged_wait: bool,
    /// Acquires fail together, so further failures are not logged before this time.
    next_failure_log: Time,
    is_closed: bool,
    /// The permanent error that makes the worker leave.
    error: Option<Error>,
}

/// Whether joining again cannot help.
pub(super) fn is_permanent(error: &Error) -> bool {
    let can_pass = matches!(error, Error::WrongCell { .. } | Error::Rejected { status: Status::Limit, .. });
    error.kind() == ErrorKind::Invalid && !can_pass
}

impl<'a> Membership<'a> {
    /// Watches `NAME/members` and then takes it. Returns `None` if `leave` is triggered first.
    pub(super) async fn join(
        options: &'a Partitions,
        leave: &Shutdown,
        grants: &'a Grants,
    ) -> Result<Option<Membership<'a>>, Error> {
        let client = &options.client;
        let mut group = Group::new(&options.name);
        let prepare = async {
            let mut watch = client.watch(group.members_lock());
            group.apply(watch.next().await?);
            Ok((watch, client.open_session(group.members_lock(), client.ttl()).await?))
        };
        let Some((watch, session)) = unless(leave.triggered(), prepare).await.transpose()? else {
            return Ok(None);
        };
        let value = MemberValue { count: options.count, is_leaving: false }.encode();
        let acquire = client.lock(group.members_lock()).shared().value(value).acquire_in(&session);
        let Some(member) = unless(leave.triggered(), acquire).await.transpose()? else {
            // The acquire may have been granted, and the process may exit next.
            close(session).await;
            return Ok(None);
        };
        let lock = client.lock(group.partitions_lock()).permits(options.count).value(options.address.clone());
        let (name, mode) = lock.single("a partition")?;
        Ok(Some(Membership {
            options,
            grants,
            group,
            watch,
            member: Arc::new(member),
            balancer: Balancer::new(session.id(), call_timeout_ms(session.ttl()), client.host().now()),
            acquire: lock.options(name, mode, session.ttl()),
            tasks: JoinSet::new(),
            waits: BTreeMap::new(),
            slots: BTreeMap::new(),
            has_logged_wait: false,
            next_failure_log: Time(0),
            is_closed: false,
            error: None,
        }))
    }

    /// Runs until the worker has left and all work has returned. Returns [`Balancer::rejoin_delay_ms`].
    pub(super) async fn run(mut self, leave: &Shutdown) -> Result<u64, Error> {
        let host = self.options.client.host();
        let last_contact = self.watch.last_contact();
        while !self.balancer.has_left() {
            let was_leaving = self.balancer.departure().is_some();
            let timeout = self.balancer.deadline().map_or(Duration::ZERO, |deadline| host.until(deadline));
            tokio::select! {
                biased;
                () = self.member.at_risk(), if !self.is_closed => self.balancer.leave(Departure::Lost),
                () = leave.triggered(), if !was_leaving => self.balancer.leave(Departure::Requested),
                () = self.member.release_requested(), if !was_leaving => self.balancer.leave(Departure::Requested),
                batch = self.watch.next(), if !was_leaving => match batch {
                    Ok(batch) => self.on_batch(batch),
                    Err(error) => self.fail(error),
                },
                Some(joined) = self.tasks.join_next() => match joined {
                    Ok(event) => self.on_event(event),
                    Err(error) => assert!(error.is_cancelled(), "{error}"),
                },
                () = host.sleep(timeout), if !was_leaving => {}
            }
            self.balancer.on_contact(*last_contact.borrow());
            self.execute_steps().await;
            if !was_leaving {
                self.log_departure();
            }
        }
        self.error.map_or(Ok(self.balancer.rejoin_delay_ms()), Err)
    }

    fn on_batch(&mut self, batch: Batch) {
        self.group.apply(batch);
        let workers = self.group.workers();
        self.balancer.on_view(&workers);
        let Partitions { name, count, .. } = self.options;
        let own = workers.iter().find(|worker| worker.hold.session == self.member.session().id());
        if own.is_some_and(|own| own.state == WorkerState::Waiting) && !self.has_logged_wait {
            self.has_logged_wait = true;
            let other_count = workers.iter().map(|worker| worker.count).find(|other| other != count);
            tracing::warn!(
                group = name,
                count,
                other_count,
                "waiting for earlier workers with another count to leave"
            );
        }
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::Acquired(claim, result) => {
                self.waits.remove(&claim);
                match result {
                    Ok(hold) => self.on_granted(claim, hold),
                    Err(error) => self.on_failed(claim, error),
                }
            }
            Event::Interrupted(claim, returned) => {
                self.balancer.on_interrupted(claim, self.member.host().now());
                self.tasks.spawn(async move {
                    let _ = returned.await;
                    Event::Returned(claim)
                });
            }
            Event::Returned(claim) => self.balancer.on_returned(claim),
            Event::Overdue(claims) => {
                let slots = claims.iter().filter_map(|claim| self.slots.get(claim));
                let partitions: Vec<_> = slots.map(|slot| slot.index).collect();
                if !partitions.is_empty() {
                    let group = &self.options.name;
                    tracing::warn!(
                        group,
                        ?partitions,
                        "work is still running 2 s after it was asked to stop"
                    );
                }
            }
            Event::MarkedLeaving => {}
        }
    }

    fn on_granted(&mut self, claim: ClaimId, hold: Hold) {
        if !self.balancer.on_granted(claim) {
            return;
        }
        let index = u32::from(hold.slot());
        let guard = guard_of(hold, self.acquire.mode);
        guard.resign_on_request();
        let lease = guard.defer_release();
        let (running, returned) = oneshot::channel();
        let handle = guard.handle();
        self.tasks.spawn(async move {
            handle.lost().await;
            Event::Interrupted(claim, returned)
        });
        let partition = Partition { handle: guard.handle(), index, count: self.options.count };
        self.slots.insert(claim, Slot { index, guard });
        // If the worker was dropped, so is this guard.
        let _ = self.grants.send(Ok(PartitionGuard { partition, lease, _running: running }));
    }

    fn on_failed(&mut self, claim: ClaimId, error: Error) {
        if error.kind() == ErrorKind::Busy {
            self.balancer.on_timed_out(claim);
        } else if is_permanent(&error) {
            self.fail(error);
        } else {
            let host = self.member.host();
            if self.next_failure_log <= host.now() && self.balancer.departure().is_none() {
                self.next_failure_log = host.after(BACKOFF_MAX);
                self.options.client.on_acquire_retried(&self.acquire.name, &error);
            }
            self.balancer.on_failed(claim, host.now());
        }
    }

    fn fail(&mut self, error: Error) {
        if is_permanent(&error) {
            self.error.get_or_insert(error);
        }
        self.balancer.leave(Departure::Requested);
    }

    async fn execute_steps(&mut self) {
        let host = self.options.client.host();
        let mut stopped = Vec::new();
        while let Some(step) = self.balancer.poll_step(host.now()) {
            match step {
                Step::Acquire(claim) => {
                    let session = self.member.session().clone();
                    let options = self.acquire.clone();
                    let acquire = async move { Event::Acquired(claim, session.acquire_here(options).await) };
                    self.waits.insert(claim, self.tasks.spawn(acquire));
                }
                Step::Cancel(claim) => {
                    if let Some(acquire) = self.waits.remove(&claim) {
                        acquire.abort();
                    }
                }
                Step::Stop(claim) => {
                    self.slots[&claim].guard.resign();
                    stopped.push(claim);
                }
                Step::Release(claim) => drop(self.slots.remove(&claim)),
                Step::MarkLeaving => {
                    self.tasks.spawn(mark_leaving(Arc::clone(&self.member), self.options.count));
                }
                Step::Close => {
                    self.is_closed = true;
                    // A release that follows the close is not sent. It keeps the end of the hold from being logged
                    // as a loss.
                    let forget = async { self.member.release_in_background() };
                    tokio::join!(biased; close(self.member.session().clone()), forget);
                }
            }
        }
        if !stopped.is_empty() {
            let timeout = host.sleep(CLEANUP_TIMEOUT);
            self.tasks.spawn(async move {
                timeout.await;
                Event::Overdue(stopped)
            });
        }
    }

    fn log_departure(&self) {
        let cause = match self.balancer.departure() {
            Some(Departure::CannotAcquire) => "cannot acquire partitions",
            Some(Departure::CannotWatch) => "cannot watch the other workers",
            Some(Departure::Lost) if !self.options.client.is_closed() => "membership lost",
            Some(Departure::Lost | Departure::Requested) | None => return,
        };
        tracing::warn!(group = self.options.name, "{cause}; stopping all work, then joining again");
    }
}

fn guard_of(hold: Hold, mode: Mode) -> LockGuard {
    let claim = Claim::new(mode);
    claim.hold.get_or_init(|| Arc::new(hold));
    LockGuard::new(vec![claim])
}

async fn mark_leaving(member: Arc<Hold>, count: u32) -> Event {
    let value = MemberValue { count, is_leaving: true };
    while member.is_held() && member.set_value(value.encode()).await.is_err() {
        member.host().sleep(BACKOFF_MAX).await;
    }
    Event::MarkedLeaving
}

/// If the cell does not confirm in time, the close continues in the background.
async fn close(session: Session) {
    let timeout = session.handle().host().sleep(RELEASE_TIMEOUT);
    unless(timeout, session.close()).await;
}
