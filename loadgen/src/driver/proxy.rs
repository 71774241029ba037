//! Runs workloads through `lockstep proxy`, over gRPC or HTTP.
//!
//! A `ProxyClient` replaces the client core, so the workloads, safety checks and reports are the same as for
//! the native protocol.

mod api;
mod calls;
mod channel;
mod client;

use std::sync::Arc;
use std::time::Duration;

use lockstep_client_core::{Event, Outcome, Time};
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{Instant, sleep};

use self::channel::Target;
use self::client::ProxyClient;
use super::{CLOSE_MS_MAX, SLEEP_MS_MAX};
use crate::clock;
use crate::cluster::proxy::Proxies;
use crate::workload::connection::Connection;
use crate::workload::load::Load;
use crate::workload::{Outage, Workload};

/// Drives an executor's connections until the run ends. Blocks, because tonic needs tokio.
pub(crate) fn run(proxies: &'static Proxies, connections: Vec<(&Load, Connection)>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    LocalSet::new().block_on(&runtime.expect("failed to start a tokio runtime"), async {
        let mut tasks = JoinSet::new();
        for (load, connection) in connections {
            let endpoint = &proxies.endpoints[connection.number % proxies.endpoints.len()];
            let scheme = if proxies.tls.is_some() { "https" } else { "http" };
            let target = Target {
                endpoint,
                origin: format!("{scheme}://{endpoint}").parse().expect("the endpoint was validated"),
                protocol: proxies.protocol,
                tls: proxies.tls.as_ref(),
                namespace: connection.namespace().into(),
                number: connection.number,
                monitor: Arc::clone(&connection.recorder.monitor),
            };
            let cell = connection.cell();
            tasks.spawn_local(drive(target, cell, load.over_sessions(connection, clock::now())));
        }
        tasks.join_all().await;
    });
}

/// Runs one connection until the load is over and its sessions are closed.
async fn drive(target: Target, cell: u16, mut workload: Box<dyn Workload<ProxyClient>>) {
    let monitor = &target.monitor;
    let mut client = ProxyClient::new(target.clone());
    let mut close_deadline = None;
    let mut is_close_acked = false;
    let mut had_outage = false;
    let mut timer = std::pin::pin!(sleep(Duration::ZERO));
    let mut timer_at = Time(0);
    loop {
        let outage = workload.outage().filter(|_| !had_outage);
        if let Some(Outage { until, is_restart, .. }) = outage.filter(|outage| outage.from <= clock::now()) {
            had_outage = true;
            client.disconnect();
            while clock::now() < until && !monitor.is_stopped() {
                sleep(Duration::from_millis(until.ms_since(clock::now()).clamp(1, SLEEP_MS_MAX))).await;
            }
            if is_restart {
                client = ProxyClient::new(target.clone());
            }
            client.renew_all(clock::now());
            workload.on_outage_end(&mut client, clock::now());
            continue;
        }
        let now = clock::now();
        if close_deadline.is_none() && monitor.is_stopped() {
            close_deadline = Some(now.plus_ms(CLOSE_MS_MAX));
            workload.close(&mut client, now);
        }
        if client.take_moved() && close_deadline.is_none() {
            workload.on_moved(&mut client, now);
        }
        client.on_tick(now);
        while let Some(event) = client.poll_event() {
            is_close_acked |= close_deadline.is_some()
                && matches!(event, Event::Finished { outcome: Outcome::Closed { .. }, .. });
            workload.on_event(event, &mut client, now);
        }
        if workload.deadline().is_some_and(|at| at <= now) {
            workload.on_tick(&mut client, now);
        }
        if close_deadline.is_some_and(|until| client.is_idle() || until <= now) {
            return monitor.on_closed(cell, is_close_acked || client.is_idle());
        }
        let due = [client.deadline(), workload.deadline(), outage.map(|outage| outage.from), close_deadline];
        let wake_at = due.into_iter().flatten().fold(now.plus_ms(SLEEP_MS_MAX), Time::min);
        // One spurious wakeup is cheaper than resetting the timer on every reply.
        if timer.is_elapsed() || wake_at < timer_at {
            timer_at = wake_at;
            timer.as_mut().reset(Instant::now() + Duration::from_nanos(wake_at.0.saturating_sub(now.0)));
        }
        tokio::select! {
            () = client.receive() => {}
            () = &mut timer => {}
        }
    }
}
