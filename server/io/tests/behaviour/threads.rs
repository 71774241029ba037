//! Tests of wakers and wait timeouts.

use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use lockstep_io::{Backend, Completion};

use crate::small_driver;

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
