//! Tests of socket operations.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use lockstep_io::net::{SocketOptions, listen, local_address, outgoing, peer_address};
use lockstep_io::{Backend, Completion, Driver, RingConfig, Socket, Token};
use lockstep_local::latency::latency_limit;
use socket2::{Domain, SockRef, Type};

use crate::{TIMEOUT, run_until, small_driver};

conformance!(
    echo_survives_starved_buffer_groups,
    large_sends_arrive_whole_and_in_order,
    empty_sends_complete,
    single_receive_leaves_the_rest_in_the_socket,
    connect_reports_success_and_connection_refused,
    close_cancels_operations_and_completes_last,
    using_a_closed_socket_panics,
    second_concurrent_receive_panics,
    receive_barrier_is_exact,
    many_busy_sockets_delay_neither_completions_nor_the_barrier,
    stopped_receive_keeps_its_data_and_barrier,
    stopping_a_busy_receive_loses_no_data,
    submit_sends_without_waiting,
    queue_overflow_loses_no_operations,
    dropping_the_driver_with_everything_in_flight_closes_the_connections,
    adopted_socket_can_be_inspected,
    dropping_the_driver_frees_its_port,
    send_to_closed_peer_fails_without_sigpipe,
    closed_listener_accepts_no_more,
    input_after_the_wait_is_left_for_the_next_iteration,
    urgent_data_cannot_hold_back_the_barrier
);

const ACCEPT: Token = Token(1);
const RECEIVE: Token = Token(2);
const SEND: Token = Token(3);
const CLOSE: Token = Token(4);
const CONNECT: Token = Token(5);

fn listener(driver: &dyn Driver) -> (Socket, SocketAddr) {
    let address = "127.0.0.1:0".parse().expect("an address");
    let fd = listen(address, 128, &SocketOptions::default()).expect("a listener");
    let address = local_address(&fd).expect("local address");
    (driver.adopt_socket(fd), address)
}

/// Returns both ends of a connection accepted by the driver.
pub(crate) fn connection(driver: &dyn Driver) -> (Socket, TcpStream) {
    let (listener, address) = listener(driver);
    driver.accept_multishot(listener, ACCEPT);
    let client = TcpStream::connect(address).expect("connects");
    let accepted = run_until(driver, |_, completion| match completion {
        Completion::Accepted { token: ACCEPT, fd, is_armed: true } => Some(fd),
        other => panic!("unexpected {other:?}"),
    });
    assert_eq!(peer_address(&accepted).expect("a peer"), client.local_addr().expect("an address"));
    (driver.adopt_socket(accepted), client)
}

fn assert_panics(expected: &str, call: impl FnOnce()) {
    let panic = std::panic::catch_unwind(std::panic::AssertUnwindSafe(call)).expect_err("the call panics");
    assert!(panic.downcast_ref::<&str>().is_some_and(|message| message.contains(expected)));
}

fn pattern(len: usize, salt: usize) -> Vec<u8> {
    (0..len)
        .map(|position| u8::try_from((position * 7 + position / 251 + salt) % 256).expect("a byte"))
        .collect()
}

fn echo_survives_starved_buffer_groups(backend: Backend) {
    const CLIENTS: usize = 8;
    const BYTES: usize = 60_000;
    let driver = small_driver(backend);
    // Eight busy connections constantly exhaust two 64-byte buffers.
    let group = driver.add_buffer_group(2, 64).expect("a group");
    let (listener, address) = listener(&*driver);
    driver.accept_multishot(listener, ACCEPT);
    let clients: Vec<_> =
        (0..CLIENTS).map(|salt| thread::spawn(move || echo_client(address, salt, BYTES))).collect();

    let mut connections = BTreeMap::<u64, Echo>::new();
    let mut closed = 0;
    let mut starved = 0;
    run_until(&*driver, |driver, completion| {
        match completion {
            Completion::Accepted { fd, is_armed, .. } => {
                assert!(is_armed);
                let id = 100 + connections.len() as u64;
                let socket = driver.adopt_socket(fd);
                driver.receive_multishot(socket, group, Token(id));
                connections
                    .insert(id, Echo { socket, pending: Vec::new(), is_sending: false, is_ended: false });
            }
            Completion::Received { token: Token(id), bytes, is_armed } => {
                let echo = connections.get_mut(&id).expect("known");
                echo.pending.extend_from_slice(&bytes);
                drop(bytes);
                if !is_armed {
                    driver.receive_multishot(echo.socket, group, Token(id));
                }
                echo.flush(driver, id);
            }
            Completion::ReceiveStarved { token: Token(id) } => {
                starved += 1;
                driver.receive_multishot(connections[&id].socket, group, Token(id));
            }
            Completion::Sent { token: Token(id), buffer, result } => {
                result.expect("sent");
                assert!(!buffer.is_empty());
                let id = id - 1000;
                let echo = connections.get_mut(&id).expect("known");
                echo.is_sending = false;
                echo.flush(driver, id);
            }
            Completion::EndOfStream { token: Token(id) } => {
                let echo = connections.get_mut(&id).expect("known");
                echo.is_ended = true;
                echo.flush(driver, id);
            }
            Completion::Closed { .. } => closed += 1,
            other => panic!("unexpected {other:?}"),
        }
        (closed == CLIENTS).then_some(())
    });
    for client in clients {
        client.join().expect("every client got its bytes back");
    }
    assert!(starved > 0 || backend == Backend::Epoll, "the buffer group was never exhausted");
}

struct Echo {
    socket: Socket,
    pending: Vec<u8>,
    is_sending: bool,
    is_ended: bool,
}

impl Echo {
    fn flush(&mut self, driver: &dyn Driver, id: u64) {
        if self.is_sending {
            return;
        }
        if !self.pending.is_empty() {
            self.is_sending = true;
            driver.send(self.socket, std::mem::take(&mut self.pending), Token(id + 1000));
        } else if self.is_ended {
            driver.close(self.socket, CLOSE);
        }
    }
}

fn echo_client(address: SocketAddr, salt: usize, len: usize) {
    let mut stream = TcpStream::connect(address).expect("connects");
    let sent = pattern(len, salt);
    let mut writer = stream.try_clone().expect("clones");
    let bytes = sent.clone();
    let writing = thread::spawn(move || {
        writer.write_all(&bytes).expect("writes");
        writer.shutdown(Shutdown::Write).expect("shuts down");
    });
    let mut received = Vec::new();
    stream.read_to_end(&mut received).expect("reads");
    writing.join().expect("wrote");
    assert!(received == sent, "the echo differs from what was sent");
}

fn large_sends_arrive_whole_and_in_order(backend: Backend) {
    let driver = small_driver(backend);
    let (socket, mut client) = connection(&*driver);
    let expected = pattern(6_000_000, 0);
    driver.send(socket, pattern(6_000_000, 0), SEND);
    let reading = thread::spawn(move || {
        // Delay reading, so that the socket buffer fills and forces partial sends.
        thread::sleep(Duration::from_millis(50));
        let mut received = Vec::new();
        client.read_to_end(&mut received).expect("reads");
        received
    });
    let buffer = run_until(&*driver, |_, completion| match completion {
        Completion::Sent { token: SEND, buffer, result } => Some(result.map(|()| buffer).expect("sent")),
        Completion::Woken => None,
        other => panic!("unexpected {other:?}"),
    });
    assert_eq!(buffer.len(), 6_000_000);
    driver.close(socket, CLOSE);
    run_until(&*driver, |_, completion| match completion {
        Completion::Closed { token: CLOSE } => Some(()),
        other => panic!("unexpected {other:?}"),
    });
    assert!(reading.join().expect("reads") == expected);
}

fn empty_sends_complete(backend: Backend) {
    let driver = small_driver(backend);
    let (socket, _client) = connection(&*driver);
    driver.send(socket, Vec::new(), SEND);
    run_until(&*driver, |_, completion| match completion {
        Completion::Sent { result, .. } => Some(result.expect("empty send succeeds")),
        other => panic!("unexpected {other:?}"),
    });
}

fn single_receive_leaves_the_rest_in_the_socket(backend: Backend) {
    let driver = small_driver(backend);
    let group = driver.add_buffer_group(4, 4096).expect("a group");
    let (socket, mut client) = connection(&*driver);
    client.write_all(b"hello and more").expect("writes");
    driver.receive(socket, group, 5, RECEIVE);
    run_until(&*driver, |_, completion| match completion {
        Completion::Received { bytes, is_armed, .. } => {
            assert!(!is_armed);
            assert_eq!(&*bytes, b"hello");
            Some(())
        }
        other => panic!("unexpected {other:?}"),
    });
    driver.receive_multishot(socket, group, RECEIVE);
    run_until(&*driver, |_, completion| match completion {
        Completion::Received { bytes, .. } => Some(assert_eq!(&*bytes, b" and more")),
        other => panic!("unexpected {other:?}"),
    });
}

fn connect_reports_success_and_connection_refused(backend: Backend) {
    let driver = small_driver(backend);
    let (listener, address) = listener(&*driver);
    driver.accept_multishot(listener, ACCEPT);
    let socket = driver.adopt_socket(outgoing(address, None, &SocketOptions::default()).expect("a socket"));
    driver.connect(socket, address, CONNECT);
    run_until(&*driver, |_, completion| match completion {
        Completion::Connected { token: CONNECT, result } => Some(result.expect("connected")),
        Completion::Accepted { .. } => None,
        other => panic!("unexpected {other:?}"),
    });
    // Bind and release a port to get one without a listener.
    let free = {
        let fd = listen("127.0.0.1:0".parse().expect("an address"), 1, &SocketOptions::default())
            .expect("a listener");
        local_address(&fd).expect("local address")
    };
    let socket = driver.adopt_socket(outgoing(free, None, &SocketOptions::default()).expect("a socket"));
    driver.connect(socket, free, CONNECT);
    let error = run_until(&*driver, |_, completion| match completion {
        Completion::Connected { token: CONNECT, result } => Some(result.expect_err("refused")),
        Completion::Accepted { .. } => None,
        other => panic!("unexpected {other:?}"),
    });
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
}

fn close_cancels_operations_and_completes_last(backend: Backend) {
    let driver = small_driver(backend);
    let group = driver.add_buffer_group(4, 4096).expect("a group");
    let (socket, mut client) = connection(&*driver);
    driver.receive_multishot(socket, group, RECEIVE);
    driver.send(socket, vec![0; 50_000_000], SEND);
    driver.submit_and_wait(Some(Duration::from_millis(20))).expect("submit and wait");
    driver.close(socket, CLOSE);
    let mut received = false;
    let mut sent = false;
    run_until(&*driver, |_, completion| match completion {
        Completion::ReceiveFailed { token: RECEIVE, error } => {
            assert_eq!(error.raw_os_error(), Some(125), "ECANCELED");
            received = true;
            None
        }
        Completion::Sent { token: SEND, buffer, result } => {
            assert!(result.is_err());
            assert_eq!(buffer.len(), 50_000_000);
            sent = true;
            None
        }
        Completion::Closed { token: CLOSE } => Some(()),
        other => panic!("unexpected {other:?}"),
    });
    assert!(received && sent, "both operations ended before the close was reported");
    let mut rest = Vec::new();
    client.read_to_end(&mut rest).expect("client reads to EOF");
    assert!(rest.len() < 50_000_000);
}

fn using_a_closed_socket_panics(backend: Backend) {
    let driver = small_driver(backend);
    let (socket, _client) = connection(&*driver);
    driver.close(socket, CLOSE);
    assert_panics("after its descriptor was closed", || driver.send(socket, vec![1], SEND));
}

fn second_concurrent_receive_panics(backend: Backend) {
    let driver = small_driver(backend);
    let group = driver.add_buffer_group(4, 4096).expect("a group");
    let (socket, _client) = connection(&*driver);
    driver.receive_multishot(socket, group, RECEIVE);
    assert_panics("a receive is already in flight on this socket", || {
        driver.receive(socket, group, 5, RECEIVE)
    });
}

fn many_busy_sockets_delay_neither_completions_nor_the_barrier(backend: Backend) {
    const SOCKETS: usize = 100;
    let config = RingConfig { submission_entries: 8, completion_entries: 512 };
    let driver = backend.open(config).expect("a driver");
    let group = driver.add_buffer_group(128, 16).expect("a group");
    let mut pairs = Vec::new();
    for _ in 0..SOCKETS {
        let (ours, theirs) = std::os::unix::net::UnixStream::pair().expect("a socket pair");
        let socket = driver.adopt_socket(ours.into());
        driver.receive_multishot(socket, group, RECEIVE);
        pairs.push((socket, theirs));
    }
    driver.submit_and_wait(Some(Duration::ZERO)).expect("submit");
    for (_, client) in &mut pairs {
        client.write_all(b"x").expect("writes");
    }
    driver.submit_and_wait(Some(TIMEOUT)).expect("submit");
    assert_eq!(driver.completions().count(), SOCKETS, "one wait collects all ready sockets");
    for (socket, _) in &pairs {
        driver.send(*socket, vec![1], SEND);
    }
    assert!(driver.set_receive_barrier(), "a full submission queue leaves no completion pending");
}

fn receive_barrier_is_exact(backend: Backend) {
    let driver = small_driver(backend);
    let group = driver.add_buffer_group(2, 16).expect("a group");
    let (socket, mut client) = connection(&*driver);
    // Non-empty files and listeners with pending connections do not affect the barrier.
    let program = std::fs::File::open(std::env::current_exe().expect("current executable")).expect("opens");
    driver.adopt_file(program.into());
    let (_listener, address) = listener(&*driver);
    let _waiting = TcpStream::connect(address).expect("connects");
    assert!(driver.set_receive_barrier());
    assert!(driver.receive_barrier_reached(), "nothing has arrived");
    client.write_all(&[1; 1000]).expect("writes");
    assert!(driver.set_receive_barrier());
    assert!(!driver.receive_barrier_reached(), "unread bytes count even without an armed receive");
    // Data that arrives after the barrier is not counted.
    client.write_all(&[2; 1000]).expect("writes");
    driver.receive_multishot(socket, group, RECEIVE);
    let mut before = 0;
    let mut after = 0;
    run_until(&*driver, |driver, completion| {
        match completion {
            Completion::Received { bytes, is_armed, .. } => {
                before += bytes.iter().filter(|byte| **byte == 1).count();
                after += bytes.iter().filter(|byte| **byte == 2).count();
                assert_eq!(driver.receive_barrier_reached(), before == 1000);
                if !is_armed {
                    driver.receive_multishot(socket, group, RECEIVE);
                }
            }
            Completion::ReceiveStarved { .. } => {
                driver.receive_multishot(socket, group, RECEIVE);
            }
            other => panic!("unexpected {other:?}"),
        }
        (after == 1000).then_some(())
    });
    // A closed socket does not hold back the barrier.
    client.write_all(&[3; 100]).expect("writes");
    assert!(poll_and_set_barrier(&*driver));
    driver.close(socket, CLOSE);
    assert!(driver.receive_barrier_reached());
}

fn stopped_receive_keeps_its_data_and_barrier(backend: Backend) {
    let driver = small_driver(backend);
    let group = driver.add_buffer_group(2, 16).expect("a group");
    let (socket, mut client) = connection(&*driver);
    driver.receive_multishot(socket, group, RECEIVE);
    driver.submit_and_wait(Some(Duration::ZERO)).expect("submit");
    driver.stop_receive(socket);
    assert!(driver.set_receive_barrier(), "stopping leaves no completion pending");
    run_until(&*driver, |_, done| {
        matches!(done, Completion::ReceiveStopped { token: RECEIVE }).then_some(())
    });
    driver.stop_receive(socket);
    client.write_all(b"kept").expect("writes");
    driver.submit_and_wait(Some(Duration::from_millis(10))).expect("submit");
    assert_eq!(driver.completions().count(), 0);
    assert!(driver.set_receive_barrier() && !driver.receive_barrier_reached());
    driver.receive_multishot(socket, group, RECEIVE);
    run_until(&*driver, |driver, _| driver.receive_barrier_reached().then_some(()));
    driver.stop_receive(socket);
    driver.close(socket, CLOSE);
    run_until(&*driver, |_, done| matches!(done, Completion::Closed { .. }).then_some(()));
}

fn stopping_a_busy_receive_loses_no_data(backend: Backend) {
    const BYTES: usize = 2_000_000;
    let driver = small_driver(backend);
    let group = driver.add_buffer_group(64, 1024).expect("a group");
    let (socket, mut client) = connection(&*driver);
    thread::spawn(move || pattern(BYTES, 0).chunks(999).try_for_each(|chunk| client.write_all(chunk)));
    driver.receive_multishot(socket, group, RECEIVE);
    let mut received = Vec::new();
    run_until(&*driver, |driver, completion| {
        if let Completion::Received { bytes, .. } = &completion {
            received.extend_from_slice(bytes);
        }
        match completion {
            Completion::Received { is_armed: true, .. } => driver.stop_receive(socket),
            Completion::EndOfStream { .. } | Completion::ReceiveFailed { .. } => return Some(()),
            _ => driver.receive_multishot(socket, group, RECEIVE),
        }
        None
    });
    assert!(received == pattern(BYTES, 0));
}

fn poll_and_set_barrier(driver: &dyn Driver) -> bool {
    driver.completions().for_each(drop);
    driver.set_receive_barrier()
}

/// The mapped address behaves like `[::]`, but opens no port to the network.
#[test]
fn ipv6_listener_accepts_ipv4() {
    lockstep_local::skip_unless!(socket2::Socket::new(Domain::IPV6, Type::STREAM, None));
    let address = "[::ffff:127.0.0.1]:0".parse().unwrap();
    let listener = listen(address, 1, &SocketOptions::default()).expect("listen");
    let port = local_address(&listener).unwrap().port();
    let client = TcpStream::connect(("127.0.0.1", port)).expect("connect");
    let (accepted, _) = SockRef::from(&listener).accept().expect("accept");
    assert_eq!(peer_address(&accepted).unwrap(), client.local_addr().unwrap());
}

#[test]
fn iterator_excludes_later_completions() {
    lockstep_local::skip_unless!(crate::has_io_uring());
    let driver = small_driver(Backend::Uring);
    let (first, _kept) = connection(&*driver);
    let (second, _kept_too) = connection(&*driver);
    driver.send(first, vec![1], SEND);
    driver.submit_and_wait(Some(TIMEOUT)).expect("submit and wait");
    let mut taken = 0;
    for completion in driver.completions() {
        assert!(matches!(completion, Completion::Sent { result: Ok(()), .. }), "{completion:?}");
        taken += 1;
        assert_eq!(taken, 1, "later completions belong to the next iteration");
        // These sends complete during this iteration.
        for _ in 0..20 {
            driver.send(second, vec![2], SEND);
        }
        driver.submit().expect("submit");
    }
    assert_eq!(taken, 1);
    assert!(!driver.set_receive_barrier(), "some have completed");
    run_until(&*driver, |_, completion| {
        assert!(matches!(completion, Completion::Sent { result: Ok(()), .. }), "{completion:?}");
        taken += 1;
        (taken == 21).then_some(())
    });
}

fn submit_sends_without_waiting(backend: Backend) {
    let driver = small_driver(backend);
    let (socket, mut client) = connection(&*driver);
    client.set_read_timeout(Some(TIMEOUT)).expect("set read timeout");
    driver.send(socket, vec![7; 100], SEND);
    driver.submit().expect("submit");
    let mut received = [0; 100];
    client.read_exact(&mut received).expect("data was sent");
    assert_eq!(received, [7; 100]);
    driver.submit_and_wait(Some(TIMEOUT)).expect("submit and wait");
    assert!(matches!(driver.completions().next(), Some(Completion::Sent { result: Ok(()), .. })));
}

#[test]
fn inline_send_does_not_end_a_short_wait() {
    lockstep_local::skip_unless!(crate::has_io_uring());
    let driver = small_driver(Backend::Uring);
    let (socket, _client) = connection(&*driver);
    let has_min_wait = io_uring::IoUring::new(1).expect("a driver").params().is_feature_min_timeout();
    for wait in [Duration::from_micros(300), Duration::from_micros(900)] {
        driver.send(socket, vec![7], SEND);
        let started = Instant::now();
        driver.submit_and_wait(Some(wait)).expect("submit and wait");
        assert!(!has_min_wait || started.elapsed() >= wait, "{:?}", started.elapsed());
        assert!(matches!(driver.completions().next(), Some(Completion::Sent { result: Ok(()), .. })));
    }
}

fn queue_overflow_loses_no_operations(backend: Backend) {
    let driver = small_driver(backend);
    for number in 0..300 {
        driver.unlink("/does/not/exist".as_ref(), Token(number)).expect("a path");
    }
    let mut completed = vec![false; 300];
    let mut count = 0;
    run_until(&*driver, |_, completion| match completion {
        Completion::Unlinked { token: Token(number), .. } => {
            let number = usize::try_from(number).expect("fits in usize");
            assert!(!std::mem::replace(&mut completed[number], true), "each completes once");
            count += 1;
            (count == 300).then_some(())
        }
        other => panic!("unexpected {other:?}"),
    });
}

fn dropping_the_driver_with_everything_in_flight_closes_the_connections(backend: Backend) {
    let driver = small_driver(backend);
    let group = driver.add_buffer_group(4, 4096).expect("a group");
    let (socket, mut client) = connection(&*driver);
    let (other, address) = listener(&*driver);
    driver.accept_multishot(other, ACCEPT);
    driver.receive_multishot(socket, group, RECEIVE);
    driver.send(socket, vec![7; 50_000_000], SEND);
    driver.submit_and_wait(Some(Duration::from_millis(10))).expect("submit and wait");
    // This accept is queued but not submitted.
    driver.accept_multishot(listener(&*driver).0, ACCEPT);
    client.write_all(b"in the middle").expect("writes");
    let started = std::time::Instant::now();
    drop(driver);
    assert!(started.elapsed() < latency_limit(Duration::from_secs(2)), "everything could be cancelled");
    let mut rest = Vec::new();
    // Expect EOF, or a reset because of the unread bytes.
    let _ = client.read_to_end(&mut rest);
    assert!(rest.len() < 50_000_000);
    assert!(TcpStream::connect(address).is_err(), "the listener is closed");
}

fn adopted_socket_can_be_inspected(backend: Backend) {
    let driver = small_driver(backend);
    let (socket, client) = connection(&*driver);
    let peer = driver.peer_address(socket).expect("open");
    assert_eq!(peer, client.local_addr().expect("an address"));
}

fn dropping_the_driver_frees_its_port(backend: Backend) {
    let options = SocketOptions::default();
    let driver = small_driver(backend);
    let (socket, address) = listener(&*driver);
    driver.accept_multishot(socket, ACCEPT);
    driver.submit_and_wait(Some(Duration::ZERO)).expect("submit and wait");
    drop(driver);
    let next = listen(address, 16, &options).expect("the port is free");
    let error = listen(address, 16, &options).expect_err("the port is in use");
    assert_eq!(error.kind(), ErrorKind::AddrInUse);
    drop(next);
}

fn send_to_closed_peer_fails_without_sigpipe(backend: Backend) {
    let driver = small_driver(backend);
    let (socket, client) = connection(&*driver);
    drop(client);
    driver.send(socket, vec![0; 100], SEND);
    let error = run_until(&*driver, |driver, completion| match completion {
        Completion::Sent { buffer, result: Ok(()), .. } => {
            // Sends may succeed until the reset arrives.
            driver.send(socket, buffer, SEND);
            None
        }
        Completion::Sent { buffer, result: Err(error), .. } => {
            assert_eq!(buffer.len(), 100);
            Some(error)
        }
        other => panic!("unexpected {other:?}"),
    });
    assert!(matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset), "{error}");
}

fn closed_listener_accepts_no_more(backend: Backend) {
    let driver = small_driver(backend);
    let (socket, address) = listener(&*driver);
    driver.accept_multishot(socket, ACCEPT);
    driver.submit_and_wait(Some(Duration::ZERO)).expect("submit and wait");
    driver.close(socket, CLOSE);
    let mut is_ended = false;
    run_until(&*driver, |_, completion| match completion {
        Completion::AcceptFailed { token: ACCEPT, error } => {
            assert_eq!(error.raw_os_error(), Some(125), "ECANCELED");
            is_ended = true;
            None
        }
        Completion::Closed { token: CLOSE } => Some(assert!(is_ended)),
        other => panic!("unexpected {other:?}"),
    });
    assert_eq!(TcpStream::connect(address).expect_err("closed").kind(), ErrorKind::ConnectionRefused);
}

fn input_after_the_wait_is_left_for_the_next_iteration(backend: Backend) {
    let driver = small_driver(backend);
    let group = driver.add_buffer_group(4, 4096).expect("a group");
    let (socket, mut client) = connection(&*driver);
    driver.receive_multishot(socket, group, RECEIVE);
    client.write_all(b"early").expect("writes");
    lockstep_local::wait_until("the input arrives", TIMEOUT, || {
        (driver.set_receive_barrier() && !driver.receive_barrier_reached()).then_some(())
    });
    driver.submit_and_wait(Some(TIMEOUT)).expect("submit and wait");
    assert!(!driver.set_receive_barrier(), "input was read but not delivered");
    let completions = driver.completions();
    // The event loop reads the clock here.
    client.write_all(b"late").expect("writes");
    let completions: Vec<_> = completions.collect();
    assert!(matches!(&completions[..], [Completion::Received { bytes, .. }] if **bytes == *b"early"));
}

fn urgent_data_cannot_hold_back_the_barrier(backend: Backend) {
    let driver = small_driver(backend);
    let group = driver.add_buffer_group(4, 4096).expect("a group");
    let (socket, mut client) = connection(&*driver);
    client.set_nodelay(true).expect("set TCP_NODELAY");
    driver.receive_multishot(socket, group, RECEIVE);
    for _ in 0..3 {
        socket2::SockRef::from(&client).send_out_of_band(b"before!").expect("sends");
        client.write_all(b"after").expect("writes");
        for _ in 0..2 {
            assert!(poll_and_set_barrier(&*driver));
            if !driver.receive_barrier_reached() {
                run_until(&*driver, |driver, _| driver.receive_barrier_reached().then_some(()));
            }
        }
    }
}
