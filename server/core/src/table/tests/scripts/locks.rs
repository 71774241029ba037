//! Grant rules and queue order.

use expect_test::expect;

use super::{check, check_with};
use crate::table::Limits;

#[test]
fn exclusive_lock_is_granted_in_fifo_order() {
    check(expect![[r#"
        open A
          opened 1 ttl 1000
        open B
          opened 2 ttl 1000
        open C
          opened 3 ttl 1000
        A acquire 1 job x value=a
          A.1 GRANTED token 4 fence 4 holders 1
        B acquire 1 job x wait=1000
          B.1 QUEUED 1
        C acquire 1 job x wait=2000
          C.1 QUEUED 2
        C acquire 2 job x
          C.2 TIMED_OUT
        get job
          exclusive A.1 token 4 fence 4 "a"
          waits 1: B.1 exclusive
          waits 2: C.1 exclusive
        A release 2 of=1 job token=4
          ended A.1 job token 4: released
          A.2 OK
          dequeued B.1
          B.1 GRANTED token 8 fence 8 holders 1
        get job
          exclusive B.1 token 8 fence 8 ""
          waits 1: C.1 exclusive
        B release 2 of=1 job token=8
          ended B.1 job token 8: released
          B.2 OK
          dequeued C.1
          C.1 GRANTED token 9 fence 9 holders 1
        C release 3 of=1 job token=8
          C.3 STALE_TOKEN
        check job 9
          current, latest 9, floor 0
        check job 9 session=C
          current, latest 9, floor 0
        check job 9 session=A
          stale, latest 9, floor 0
        C release 4 of=1 job token=9
          ended C.1 job token 9: released
          C.4 OK
        get job
          absent, floor 11
        check job 9
          stale, latest 0, floor 11
        A acquire 3 job x
          A.3 GRANTED token 12 fence 12 holders 1
    "#]]);
}

#[test]
fn long_waits_keep_fifo_order() {
    check(expect![[r#"
        open A
          opened 1 ttl 1000
        A acquire 1 job x
          A.1 GRANTED token 2 fence 2 holders 1
        A acquire 2 job x wait=600000
          A.2 QUEUED 1
        tick 599000
        A acquire 3 job x wait=9
          A.3 QUEUED 2
        A release 4 of=1 job token=2
          ended A.1 job token 2: released
          A.4 OK
          dequeued A.2
          A.2 GRANTED token 6 fence 6 holders 1
    "#]]);
}

#[test]
fn adjacent_shared_waiters_are_granted_together() {
    check(expect![[r#"
        open W
          opened 1 ttl 1000
        open R
          opened 2 ttl 1000
        open X
          opened 3 ttl 1000
        W acquire 1 job x
          W.1 GRANTED token 4 fence 4 holders 1
        R acquire 1 job s wait=9
          R.1 QUEUED 1
        R acquire 2 job s wait=9
          R.2 QUEUED 2
        R acquire 3 job s wait=9
          R.3 QUEUED 3
        X acquire 1 job x wait=9
          X.1 QUEUED 4
        R acquire 4 job s wait=9
          R.4 QUEUED 5
        R acquire 5 job s
          R.5 TIMED_OUT
        W release 2 of=1 job token=4
          ended W.1 job token 4: released
          W.2 OK
          dequeued R.1
          R.1 GRANTED token 11 fence 11 holders 1
          dequeued R.2
          R.2 GRANTED token 11 fence 11 holders 2
          dequeued R.3
          R.3 GRANTED token 11 fence 11 holders 3
        get job
          shared R.1 token 11 fence 11 ""
          shared R.2 token 11 fence 11 ""
          shared R.3 token 11 fence 11 ""
          waits 1: X.1 exclusive
          waits 2: R.4 shared
        R release 6 of=1 job token=11
          ended R.1 job token 11: released
          R.6 OK
        R release 7 of=2 job token=11
          ended R.2 job token 11: released
          R.7 OK
        R release 8 of=3 job token=11
          ended R.3 job token 11: released
          R.8 OK
          dequeued X.1
          X.1 GRANTED token 14 fence 14 holders 1
        X release 2 of=1 job token=14
          ended X.1 job token 14: released
          X.2 OK
          dequeued R.4
          R.4 GRANTED token 15 fence 15 holders 1
        get job
          shared R.4 token 15 fence 15 ""
        R acquire 9 job s
          R.9 GRANTED token 16 fence 15 holders 2
    "#]]);
}

#[test]
fn removing_exclusive_waiter_unblocks_shared_waiters() {
    check(expect![[r#"
        open A
          opened 1 ttl 1000
        open B
          opened 2 ttl 1000
        open C
          opened 3 ttl 1000
        A acquire 1 job s
          A.1 GRANTED token 4 fence 4 holders 1
        B acquire 1 job x wait=1
          B.1 QUEUED 1
        C acquire 1 job s wait=9
          C.1 QUEUED 2
        tick 101
          dequeued B.1
          B.1 TIMED_OUT
          dequeued C.1
          C.1 GRANTED token 7 fence 4 holders 2
        get job
          shared A.1 token 4 fence 4 ""
          shared C.1 token 7 fence 4 ""
        B acquire 2 job x wait=1
          B.2 QUEUED 1
        A acquire 2 job s wait=9
          A.2 QUEUED 2
        B cancel 3 of=2
          dequeued B.2
          B.2 CANCELLED
          B.3 OK
          dequeued A.2
          A.2 GRANTED token 10 fence 4 holders 3
        tick 101
    "#]]);
}

#[test]
fn locks_with_common_prefix_are_independent() {
    check(expect![[r#"
        open A
          opened 1 ttl 1000
        open B
          opened 2 ttl 1000
        A acquire 1 job x
          A.1 GRANTED token 3 fence 3 holders 1
        B acquire 1 job1 x
          B.1 GRANTED token 4 fence 4 holders 1
        B acquire 2 job/1 x
          B.2 GRANTED token 5 fence 5 holders 1
        B acquire 3 jöb x
          B.3 GRANTED token 6 fence 6 holders 1
        B acquire 4 jo x
          B.4 GRANTED token 7 fence 7 holders 1
        A release 2 of=1 job1 token=3
          A.2 STALE_TOKEN
        A release 3 of=1 job token=3
          ended A.1 job token 3: released
          A.3 OK
        get job
          absent, floor 9
        get job1
          exclusive B.1 token 4 fence 4 ""
    "#]]);
}

#[test]
fn stale_releases_change_nothing() {
    check(expect![[r#"
        open A
          opened 1 ttl 1000
        open B
          opened 2 ttl 1000
        A acquire 1 job x
          A.1 GRANTED token 3 fence 3 holders 1
        A release 2 of=1 job token=2
          A.2 STALE_TOKEN
        A release 3 of=9 job token=3
          A.3 STALE_TOKEN
        A release 4 of=1 other token=3
          A.4 STALE_TOKEN
        B release 1 of=1 job token=3
          B.1 STALE_TOKEN
        get job
          exclusive A.1 token 3 fence 3 ""
    "#]]);
}

#[test]
fn two_acquires_of_one_session_contend_like_two_clients() {
    check(expect![[r#"
        open A
          opened 1 ttl 1000
        A acquire 1 job x
          A.1 GRANTED token 2 fence 2 holders 1
        A acquire 2 job x
          A.2 TIMED_OUT
        A acquire 3 job x wait=9
          A.3 QUEUED 1
        A acquire 4 job s wait=9
          A.4 QUEUED 2
        A release 5 of=3 job token=2
          A.5 STALE_TOKEN
        A release 6 of=1 job token=2
          ended A.1 job token 2: released
          A.6 OK
          dequeued A.3
          A.3 GRANTED token 7 fence 7 holders 1
        A cancel 7 of=3
          ended A.3 job token 7: cancelled
          A.7 OK
          dequeued A.4
          A.4 GRANTED token 8 fence 8 holders 1
        session A
          ttl 1000 next 8
          4 /ls/t/job shared 8
    "#]]);
}

#[test]
fn semaphore_uses_minimum_permits_and_distinct_slots() {
    check(expect![[r#"
        open A
          opened 1 ttl 1000
        open B
          opened 2 ttl 1000
        open C
          opened 3 ttl 1000
        open D
          opened 4 ttl 1000
        A acquire 1 job 3
          A.1 GRANTED token 5 fence 5 holders 1
        B acquire 1 job 3
          B.1 GRANTED token 6 fence 6 slot 1 holders 2
        C acquire 1 job 2 wait=9
          C.1 QUEUED 1
        D acquire 1 job 3 wait=9
          D.1 QUEUED 2
        get job
          semaphore(3) A.1 token 5 fence 5 ""
          semaphore(3) B.1 token 6 fence 6 slot 1 ""
          waits 1: C.1 semaphore(2)
          waits 2: D.1 semaphore(3)
        A release 2 of=1 job token=5
          ended A.1 job token 5: released
          A.2 OK
          dequeued C.1
          C.1 GRANTED token 9 fence 9 holders 2
        get job
          semaphore(2) B.1 token 6 fence 6 slot 1 ""
          semaphore(2) C.1 token 9 fence 9 ""
          waits 1: D.1 semaphore(3)
        B release 2 of=1 job token=6
          ended B.1 job token 6: released
          B.2 OK
          dequeued D.1
          D.1 GRANTED token 10 fence 10 slot 1 holders 2
        get job
          semaphore(2) C.1 token 9 fence 9 ""
          semaphore(2) D.1 token 10 fence 10 slot 1 ""
        A acquire 3 job x
          A.3 TIMED_OUT
        A acquire 4 job s
          A.4 TIMED_OUT
        A acquire 5 job 2 wait=9
          A.5 QUEUED 1
        C release 2 of=1 job token=9
          ended C.1 job token 9: released
          C.2 OK
          dequeued A.5
          A.5 GRANTED token 14 fence 14 holders 2
        get job
          semaphore(2) D.1 token 10 fence 10 slot 1 ""
          semaphore(2) A.5 token 14 fence 14 ""
    "#]]);
}

#[test]
fn grant_first_reaps_holds_of_ended_sessions() {
    let limits = Limits { transitions_per_entry_max: 4, holders_per_lock_max: 4, ..Limits::default() };
    let transcript = expect![[r#"
        open A principal=1
          opened 1 ttl 1000
        open B principal=1
          opened 2 ttl 1000
        open C
          opened 3 ttl 1000
        A acquire 1 other x
          A.1 GRANTED token 4 fence 4 holders 1
        A acquire 2 third x
          A.2 GRANTED token 5 fence 5 holders 1
        A acquire 3 job s
          A.3 GRANTED token 6 fence 6 holders 1
        B acquire 1 job s
          B.1 GRANTED token 7 fence 6 holders 2
        expire A B
          gone A: expired, released 0 []
          gone B: expired, released 0 []
          ended A.1 other token 4: expired
          ended A.2 third token 5: expired
          reap needed
        C acquire 1 job x
          ended A.3 job token 6: expired
          ended B.1 job token 7: expired
          C.1 GRANTED token 9 fence 9 holders 1
          reap needed
        get job
          exclusive C.1 token 9 fence 9 ""
        reap
        reap
        reap
    "#]];
    check_with(limits, transcript);
}

#[test]
fn set_value_updates_holds_and_waits() {
    check(expect![[r#"
        open A
          opened 1 ttl 1000
        open B
          opened 2 ttl 1000
        A acquire 1 job x value=old
          A.1 GRANTED token 3 fence 3 holders 1
        B acquire 1 job x wait=9 value=old
          B.1 QUEUED 1
        A set-value 2 of=1 value=new
          value changed A.1
          A.2 OK
        A set-value 2 of=1 value=new
          A.2 OK
        A acquire 1 job x value=old
          A.1 GRANTED token 3 fence 3 holders 1
        B set-value 2 of=1 value=newer
          B.2 OK
        get job
          exclusive A.1 token 3 fence 3 "new"
          waits 1: B.1 exclusive
        A release 3 of=1 job token=3
          ended A.1 job token 3: released
          A.3 OK
          dequeued B.1
          B.1 GRANTED token 9 fence 9 holders 1
        get job
          exclusive B.1 token 9 fence 9 "newer"
        A set-value 4 of=1 value=late
          A.4 STALE_TOKEN
        A set-value 5 of=6 value=early
          A.5 INVALID acquire_id
    "#]]);
}

#[test]
fn revoke_ends_only_the_named_hold() {
    check(expect![[r#"
        open A
          opened 1 ttl 1000
        open B
          opened 2 ttl 1000
        clock 5000
        A acquire 1 job x
          A.1 GRANTED token 4 fence 4 holders 1
        A acquire 2 other x
          A.2 GRANTED token 5 fence 5 holders 1
        clock 9000
        B acquire 1 job x wait=1000
          B.1 QUEUED 1
        get job
          exclusive A.1 token 4 fence 4 since 5000 ""
          waits 1: B.1 exclusive since 9000
        revoke A 1 other
          no such hold
        revoke A 1 job
          ended A.1 job token 4: revoked
          dequeued B.1
          B.1 GRANTED token 9 fence 9 holders 1
        get job
          exclusive B.1 token 9 fence 9 since 9000 ""
        revoke A 1 job
          no such hold
        revoke B 2 job
          no such hold
        A acquire 1 job x
          A.1 LOST token 4: revoked
    "#]]);
}
