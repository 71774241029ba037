//! Drives a [`Balancer`] with a private session and a watch.
//!
//! This runs on the client's background thread, so busy application code cannot keep a fence valid that the
//! balancer has withdrawn.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use lockstep_client_core::partition::{Balancer, ClaimId, Departure, MemberValue, Pool, Step, WorkerState};
use lockstep_client_core::{AcquireOptions, Batch, Time};
use lockstep_wire::Status;
use lockstep_wire::request::Mode;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};

use super::guard::Partition;
use super::options::Partitions;
use super::work::WorkSet;
use crate::api::acquisition::Acquisition;
use crate::api::backoff::BACKOFF_MAX;
use crate::api::config::call_timeout_ms;
use crate::api::guard::LockGuard;
use crate::api::hold::Hold;
use crate::api::lock::RELEASE_TIMEOUT;
use crate::api::session::Session;
use crate::api::shutdown::{Shutdown, unless};
use crate::api::watch::Watch;
use crate::error::{Error, ErrorKind};
use crate::runtime::log::log;

/// The result of one of the membership's tasks.
enum Event {
    Acquired(ClaimId, Result<Hold, Error>),
    /// The work must stop.
    Interrupted(ClaimId),
    /// The work has returned, or its slot is lost.
    Ended(ClaimId),
}

/// One stay in a pool.
pub(super) struct Membership<'a> {
    options: &'a Partitions,
    leave: &'a Shutdown,
    work: &'a mut WorkSet,
    pool: Pool,
    watch: Watch,
    /// The hold on `NAME/members`. It has no guard, which would release it at its deadline while a slot may
    /// recover.
    member: Arc<Hold>,
    balancer: Balancer,
    acquire: AcquireOptions,
    tasks: JoinSet<Event>,
    waits: BTreeMap<ClaimId, AbortHandle>,
    slots: BTreeMap<ClaimId, LockGuard>,
    /// The task that updates the member's value.
    publisher: JoinSet<()>,
    /// The worker's state in the latest view.
    state: WorkerState,
    /// Acquires fail together, so further failures are not logged before this time.
    next_failure_log: Time,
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
        leave: &'a Shutdown,
        work: &'a mut WorkSet,
    ) -> Result<Option<Membership<'a>>, Error> {
        let client = &options.client;
        let mut pool = Pool::new(&options.name);
        let prepare = async {
            let mut watch = client.watch(pool.members_lock());
            pool.apply(watch.next().await?);
            Ok((watch, client.open_session(pool.members_lock(), client.ttl()).await?))
        };
        let Some((watch, session)) = unless(leave.triggered(), prepare).await.transpose()? else {
            return Ok(None);
        };
        let value = MemberValue::new(options.count, options.id.clone()).encode();
        let acquire = client.lock(pool.members_lock()).shared().value(value).acquire_in(&session);
        let Some(member) = unless(leave.triggered(), acquire).await.transpose()? else {
            // The acquire may have been granted, and the process may exit next.
            close(session).await;
            return Ok(None);
        };
        // A closed client keeps the hold until the membership closes the session.
        member.state().blocks.pin();
        let lock = client.lock(pool.partitions_lock()).permits(options.count).value(options.address.clone());
        let (name, mode) = lock.single("a partition")?;
        Ok(Some(Membership {
            options,
            leave,
            work,
            pool,
            watch,
            member: Arc::new(member),
            balancer: Balancer::new(session.id(), call_timeout_ms(session.ttl()), client.host().now()),
            acquire: lock.options(name, mode, session.ttl()),
            tasks: JoinSet::new(),
            waits: BTreeMap::new(),
            slots: BTreeMap::new(),
            publisher: JoinSet::new(),
            state: WorkerState::Active,
            next_failure_log: Time(0),
            error: None,
        }))
    }

    /// Runs until the worker has left. Returns [`Balancer::rejoin_delay_ms`].
    pub(super) async fn run(mut self) -> Result<u64, Error> {
        let host = self.options.client.host();
        let last_contact = self.watch.last_contact();
        self.start_publisher();
        while !self.balancer.has_left() {
            let was_leaving = self.balancer.departure().is_some();
            let timeout = self.balancer.deadline().map_or(Duration::ZERO, |deadline| host.until(deadline));
            tokio::select! {
                biased;
                () = self.member.at_risk() => self.balancer.leave(Departure::Lost),
                () = self.leave.triggered(), if !was_leaving => self.balancer.leave(Departure::Requested),
                () = self.member.release_requested(), if !was_leaving => {
                    self.balancer.leave(Departure::Requested);
                }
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
            self.balancer.on_contact(*last_contact.at.borrow());
            self.execute_steps().await;
            if !was_leaving {
                self.log_departure();
            }
        }
        self.error.map_or(Ok(self.balancer.rejoin_delay_ms()), Err)
    }

    fn on_batch(&mut self, batch: Batch) {
        self.pool.apply(batch);
        let workers = self.pool.workers();
        self.balancer.on_view(&workers);
        let Partitions { name, count, id, .. } = self.options;
        let own = workers.iter().find(|worker| worker.hold.session == self.member.session().id());
        let Some(own) = own.filter(|own| own.state != self.state) else { return };
        self.state = own.state;
        match own.state {
            WorkerState::Waiting => {
                let other_count = workers.iter().map(|worker| worker.count).find(|other| other != count);
                log!(
                    WARN, pool = name.clone(), count = *count, other_count = other_count;
                    "waiting for earlier workers with another count to leave"
                );
            }
            WorkerState::Duplicate => {
                log!(
                    WARN, pool = name.clone(), id = id.clone();
                    "waiting for an earlier worker with the same id to leave or expire"
                );
            }
            _ => {}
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
            Event::Interrupted(claim) => {
                self.balancer.on_interrupted(claim, self.member.host().now());
                let handle = self.slots[&claim].handle();
                self.tasks.spawn(async move {
                    handle.lost().await;
                    Event::Ended(claim)
                });
            }
            Event::Ended(claim) => self.balancer.on_ended(claim),
        }
    }

    fn on_granted(&mut self, claim: ClaimId, hold: Hold) {
        if !self.balancer.on_granted(claim) {
            return;
        }
        let index = u32::from(hold.slot());
        let guard = guard_of(hold, self.acquire.mode);
        guard.supervise(self.leave);
        let handle = guard.handle();
        self.tasks.spawn(async move {
            handle.stop_requested().await;
            Event::Interrupted(claim)
        });
        self.work.start(Partition { handle: guard.handle(), index, count: self.options.count });
        self.slots.insert(claim, guard);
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
        if self.balancer.departure() == Some(Departure::Lost) {
            self.slots.values().for_each(|slot| slot.invalidate());
        }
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
                Step::Stop(claim) => self.slots[&claim].resign(),
                Step::Release(claim) => drop(self.slots.remove(&claim)),
                Step::MarkLeaving => self.start_publisher(),
                Step::Close => {
                    if self.options.client.is_closed() {
                        // Each slot is released when its work returns. Tell the other workers to take them.
                        self.start_publisher();
                        self.work.returned().await;
                    }
                    // A release that follows the close is not sent. It keeps the end of the hold from being
                    // logged as a loss.
                    let forget = async { self.member.release_in_background() };
                    tokio::join!(biased; close(self.member.session().clone()), forget);
                }
            }
        }
    }

    /// Replaces the publisher. Updates have versions, so one that is still in flight cannot undo a later one.
    fn start_publisher(&mut self) {
        let joined_with = MemberValue::new(self.options.count, self.options.id.clone());
        let is_leaving = self.balancer.departure().is_some();
        self.publisher.abort_all();
        self.publisher.spawn(publish(Arc::clone(&self.member), joined_with, is_leaving, self.work.stuck()));
    }

    fn log_departure(&self) {
        let cause = match self.balancer.departure() {
            Some(Departure::CannotAcquire) => "cannot acquire partitions",
            Some(Departure::CannotWatch) => "cannot watch the other workers",
            Some(Departure::Lost) if !self.options.client.is_closed() => "membership lost",
            Some(Departure::Lost | Departure::Requested) | None => return,
        };
        log!(WARN, pool = self.options.name.clone(); "{cause}; stopping all work, then joining again");
    }
}

fn guard_of(hold: Hold, mode: Mode) -> LockGuard {
    let acquisition = Acquisition::new(mode);
    acquisition.hold.get_or_init(|| Arc::new(hold));
    LockGuard::new(vec![acquisition])
}

/// Keeps the member's value up to date.
async fn publish(
    member: Arc<Hold>,
    joined_with: MemberValue,
    is_leaving: bool,
    mut stuck: watch::Receiver<BTreeSet<u32>>,
) {
    let mut published = Some(joined_with.clone());
    loop {
        let value =
            MemberValue { is_leaving, stuck: stuck.borrow_and_update().clone(), ..joined_with.clone() };
        if published.as_ref() == Some(&value) {
            let Ok(()) = stuck.changed().await else { return };
        } else if member.set_value(value.encode()).await.is_ok() {
            published = Some(value);
        } else {
            // The update may still take effect.
            published = None;
            member.host().sleep(BACKOFF_MAX).await;
        }
    }
}

/// If the cell does not confirm in time, the close continues in the background.
async fn close(session: Session) {
    let timeout = session.handle().host().sleep(RELEASE_TIMEOUT);
    unless(timeout, session.close()).await;
}
