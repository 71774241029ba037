//! The gRPC methods.

use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use lockstep_proxy::v1::*;
use tonic::Code;
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;

use super::{LOCK, acquire, await_waiters, dev, get_lock, open, reason, run, start_proxy};
use crate::{process, short_ttl_s};

#[test]
fn sessions_work_through_any_proxy() {
    let dev = dev();
    let (_process, second) = start_proxy(&dev.endpoint, "--threads 2");
    run(async {
        let mut a = dev.caller.client().await;
        let mut b = second.client().await;
        let holder = open(&mut a, 60_000).await;
        let waiter = open(&mut b, 60_000).await;
        let token = b.acquire(acquire(&holder, 1, 0)).await.unwrap().into_inner().grant.unwrap().token;
        let repeat = a.acquire(acquire(&holder, 1, 0)).await.unwrap().into_inner().grant.unwrap();
        assert_eq!((repeat.token, repeat.fence, repeat.valid_ms), (token, token, None));
        assert_eq!(a.acquire(acquire(&waiter, 1, 0)).await.unwrap().get_ref().outcome(), Outcome::TimedOut);
        assert!(
            a.check_token(CheckTokenRequest { name: LOCK.into(), token, ..Default::default() })
                .await
                .unwrap()
                .get_ref()
                .current
        );

        for (version, value) in [(2, "new"), (1, "old")] {
            let request =
                SetValueRequest { session: holder.clone(), request_id: 1, version, value: value.into() };
            assert!(a.set_value(request).await.unwrap().get_ref().found);
        }
        let lock = b.get_lock(get_lock()).await.unwrap().into_inner();
        assert_eq!((lock.mode(), &*lock.holders[0].value), (Mode::Exclusive, &b"new"[..]));
        let page =
            b.list_locks(ListLocksRequest { path: "/ls/shop".into(), ..Default::default() }).await.unwrap();
        assert_eq!((page.get_ref().locks[0].token, &*page.get_ref().locks[0].client_id), (token, "worker"));

        let keep_alive = KeepAliveRequest { session: holder.clone() };
        let sent = Instant::now();
        let renewed = a.keep_alive(keep_alive.clone()).await.unwrap().into_inner();
        let valid_ms = 59_900_u128.saturating_sub(sent.elapsed().as_millis())..=59_935;
        assert!(valid_ms.contains(&renewed.valid_ms.into()) && renewed.change_counter == 0, "{renewed:?}");
        assert!(process::run(["revoke", LOCK, &token.to_string(), "--endpoints", &dev.endpoint]).0.success());
        assert_ne!(b.keep_alive(keep_alive.clone()).await.unwrap().get_ref().change_counter, 0);
        let session = a.get_session(GetSessionRequest { session: holder.clone() }).await.unwrap();
        assert!(session.get_ref().claims[0].release_requested);

        let (cancelled, ()) = tokio::join!(a.acquire(acquire(&waiter, 2, 60_000)), async {
            await_waiters(&mut b, 1).await;
            b.cancel(CancelRequest { session: waiter.clone(), request_id: 2 }).await.unwrap();
        });
        assert_eq!(cancelled.unwrap().get_ref().outcome(), Outcome::Cancelled);
        let release = ReleaseRequest { session: holder.clone(), name: LOCK.into(), token, request_id: 0 };
        let (granted, ()) = tokio::join!(a.acquire(acquire(&waiter, 3, 60_000)), async {
            await_waiters(&mut b, 1).await;
            assert!(b.release(release.clone()).await.unwrap().get_ref().released);
        });
        assert!(granted.unwrap().into_inner().grant.unwrap().token > token);
        assert!(!a.release(release).await.unwrap().get_ref().released);

        let closed = b.close_session(CloseSessionRequest { session: waiter.clone() }).await.unwrap();
        assert_eq!(closed.get_ref().released, [LOCK]);
        assert_eq!(
            reason(a.acquire(acquire(&waiter, 4, 0)).await),
            (Code::NotFound, "SESSION_EXPIRED".into())
        );
        let oversized = AcquireRequest { value: vec![0; 100_000], ..acquire(&holder, 2, 0) };
        for request in
            [oversized, acquire("junk", 2, 0), AcquireRequest { mode: 9, ..acquire(&holder, 2, 0) }]
        {
            assert_eq!(reason(a.acquire(request).await), (Code::InvalidArgument, "INVALID".into()));
        }
    });
}

#[test]
fn silent_caller_expires_on_time_with_its_stream_open() {
    let ttl_ms = 1_000 * short_ttl_s(2);
    let ttl = Duration::from_millis(ttl_ms.into());
    let dev = dev();
    run(async {
        let mut client = dev.caller.client().await;
        let waiter = open(&mut client, 60_000).await;
        let (sender, mut requests) = tokio::sync::mpsc::unbounded_channel();
        let requests = stream::poll_fn(move |context| requests.poll_recv(context));
        let mut replies = client.keep_alive_stream(requests).await.unwrap().into_inner();
        let mut renew = async |session: &str, sequence| {
            sender.send(KeepAliveStreamRequest { session: session.into(), sequence }).unwrap();
            let reply = replies.message().await.unwrap().unwrap();
            assert_eq!(reply.sequence, sequence);
            reply.error.map_or(Ok(reply.waited_ms + reply.valid_ms), |error| Err(error.reason))
        };
        let holder = open(&mut client, ttl_ms).await;
        client.acquire(acquire(&holder, 1, 0)).await.unwrap();
        tokio::time::sleep(ttl / 4).await;
        let sent = Instant::now();
        let validity = Duration::from_millis(renew(&holder, 1).await.unwrap().into());
        let acknowledged = Instant::now();
        assert!(
            validity >= ttl - Duration::from_millis(20) && sent + validity < acknowledged + ttl,
            "{validity:?}"
        );
        let granted = client.acquire(acquire(&waiter, 1, 60_000)).await.unwrap();
        assert_eq!(granted.get_ref().outcome(), Outcome::Granted);
        // A renewal by the proxy would add a whole TTL, or never end.
        assert!(sent.elapsed() >= ttl && acknowledged.elapsed() < 2 * ttl, "{:?}", sent.elapsed());
        assert_eq!(renew(&holder, 2).await, Err("SESSION_EXPIRED".into()));
        assert_eq!(renew("junk", 3).await, Err("INVALID".into()));
        assert!(renew(&waiter, 4).await.is_ok());

        // More than one flow-control window, and then the end of the stream.
        let session = waiter.clone();
        let burst =
            (0..2_000).map(move |sequence| KeepAliveStreamRequest { session: session.clone(), sequence });
        let replies = client.keep_alive_stream(stream::iter(burst)).await.unwrap().into_inner();
        let replies: Vec<_> = replies.map(Result::unwrap).collect().await;
        assert_eq!(replies.iter().filter(|reply| reply.valid_ms > 0).count(), 2_000);
    });
}

#[test]
fn watch_splits_a_large_state_and_resumes_without_a_gap() {
    let dev = dev();
    run(async {
        let mut client = dev.caller.client().await;
        let session = open(&mut client, 60_000).await;
        for id in 1..=130 {
            client
                .acquire(AcquireRequest { name: format!("{LOCK}/{id}"), ..acquire(&session, id, 0) })
                .await
                .unwrap();
        }
        let request = |cursor: &str| WatchRequest { name: LOCK.into(), prefix: true, cursor: cursor.into() };
        let state = client.watch(request("")).await.unwrap().into_inner();
        let parts: Vec<_> = state.take(2).map(Result::unwrap).collect().await;
        let shapes = [&parts[0], &parts[1]].map(|it| (it.resync, it.changes.len(), it.cursor.is_empty()));
        assert_eq!(shapes, [(true, 128, true), (true, 2, false)]);

        client.close_session(CloseSessionRequest { session }).await.unwrap();
        let mut resumed = client.watch(request(&parts[1].cursor)).await.unwrap().into_inner();
        let mut reasons = Vec::new();
        while reasons.len() < 130 {
            let part = resumed.message().await.unwrap().unwrap();
            assert!(!part.resync);
            reasons.extend(part.changes.into_iter().map(|change| change.ended.unwrap().reason()));
        }
        assert_eq!(reasons, [EndReason::Closed; 130]);
        assert_eq!(reason(client.watch(request("junk")).await.map(drop)).0, Code::InvalidArgument);
    });
}

#[test]
fn reflection_lists_the_services() {
    let (_process, caller) = start_proxy("127.0.0.1:1", "");
    run(async {
        let message_request = Some(MessageRequest::ListServices(String::new()));
        let request = ServerReflectionRequest { host: String::new(), message_request };
        let mut client = ServerReflectionClient::new(caller.channel().await);
        let mut replies = client.server_reflection_info(stream::iter([request])).await.unwrap().into_inner();
        let reply = format!("{:?}", replies.message().await.unwrap());
        assert!(
            reply.contains("lockstep.v1.LockService") && reply.contains("grpc.health.v1.Health"),
            "{reply}"
        );
    });
}
