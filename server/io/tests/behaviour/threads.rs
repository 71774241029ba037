//! Tests of wakers and wait timeouts.

use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use lockstep_io::{Backend, Completion, probe};
use procfs::{CurrentSI, KernelStats};

use crate::{TIMEOUT, small_driver};

conformance!(waker_repeatedly_wakes_driver_from_another_thread, wait_ends_at_its_timeout_and_not_before);

fn waker_repeatedly_wakes_driver_from_another_thread(backend: Backend) {
    let driver = small_driver(backend);
    let waker = driver.waker();
    let (request, requests) = mpsc::channel::<()>();
    let thread = thread::spawn(move || {
        while requests.recv().is_ok() {
            thread::sleep(Duration::from_millis(2));
            waker.wake().expect("wakes");
        }
    });
    for _ in 0..20 {
        request.send(()).expect("the receiver is alive");
        driver.submit_and_wait(None).expect("submit and wait");
        assert!(matches!(driver.completions().next(), Some(Completion::Woken)));
        assert!(driver.completions().next().is_none());
    }
    drop(request);
    thread.join().expect("join thread");
}

fn wait_ends_at_its_timeout_and_not_before(backend: Backend) {
    let driver = small_driver(backend);
    for timeout in [Duration::ZERO, Duration::from_micros(300), Duration::from_millis(30)] {
        let started = Instant::now();
        driver.submit_and_wait(Some(timeout)).expect("submit and wait");
        assert!(started.elapsed() >= timeout && driver.completions().next().is_none());
    }
}

#[test]
fn idle_rings_do_not_count_as_iowait() {
    const RINGS: u32 = 32;
    // On an older kernel, `check-host` explains the figure instead.
    if probe::can_avoid_iowait() != Some(true) {
        return;
    }
    let (sender, receiver) = mpsc::channel();
    let mut wakers = Vec::new();
    for _ in 0..RINGS {
        let sender = sender.clone();
        thread::spawn(move || {
            let driver = small_driver(Backend::Uring);
            sender.send(driver.waker()).expect("the receiver is alive");
            driver.submit_and_wait(Some(2 * TIMEOUT)).expect("submit and wait");
        });
        wakers.push(receiver.recv_timeout(TIMEOUT).expect("a waker"));
    }
    // The kernel counts the tasks in iowait on the whole host, including those of other tests.
    let deadline = Instant::now() + TIMEOUT;
    loop {
        thread::sleep(Duration::from_millis(200));
        let blocked = KernelStats::current().expect("/proc/stat").procs_blocked.expect("a count");
        if blocked < RINGS {
            break;
        }
        assert!(Instant::now() < deadline, "{blocked} tasks are in iowait");
    }
    for waker in wakers {
        waker.wake().expect("wakes");
    }
}
