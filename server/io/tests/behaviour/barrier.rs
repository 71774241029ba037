//! Sockets that must not hold back the receive barrier.

use std::io::Write;

use lockstep_io::{Backend, Completion, Token};

use crate::sockets::connection;
use crate::{TIMEOUT, run_until, small_driver};

conformance!(exemption_applies_to_one_socket_and_one_barrier, input_after_an_urgent_mark_is_delivered);

fn exemption_applies_to_one_socket_and_one_barrier(backend: Backend) {
    let driver = small_driver(backend);
    let mut pairs = [(); 2].map(|()| connection(&*driver));
    for (socket, client) in &mut pairs {
        client.write_all(b"unread").expect("writes");
        lockstep_local::wait_until("the input arrives", TIMEOUT, || {
            driver.set_receive_barrier().then(|| driver.exempt_from_barrier(*socket)).flatten()
        });
    }
    assert!(driver.exempt_from_barrier(pairs[1].0).is_none() && !driver.receive_barrier_reached());
    let socket = pairs[0].0;
    assert_eq!((driver.exempt_from_barrier(socket), driver.received_bytes(socket)), (Some(6), 0));
    assert!(driver.receive_barrier_reached());

    // Positions count from the start of the stream.
    let group = driver.add_buffer_group(4, 4096).expect("a group");
    driver.receive(socket, group, 4, Token(2));
    run_until(&*driver, |_, done| matches!(done, Completion::Received { .. }).then_some(()));
    assert!(driver.set_receive_barrier());
    assert_eq!((driver.exempt_from_barrier(socket), driver.received_bytes(socket)), (Some(6), 4));
}

fn input_after_an_urgent_mark_is_delivered(backend: Backend) {
    let driver = small_driver(backend);
    let group = driver.add_buffer_group(4, 4096).expect("a group");
    let (socket, mut client) = connection(&*driver);
    client.set_nodelay(true).expect("set TCP_NODELAY");
    driver.receive_multishot(socket, group, Token(2));
    for _ in 0..3 {
        socket2::SockRef::from(&client).send_out_of_band(b"before!").expect("sends");
        client.write_all(b"after").expect("writes");
        let mut received = Vec::new();
        run_until(&*driver, |_, completion| {
            let Completion::Received { bytes, .. } = completion else { panic!("{completion:?}") };
            received.extend_from_slice(&bytes);
            received.ends_with(b"after").then_some(())
        });
        assert_eq!(received, b"before!after");
    }
}
