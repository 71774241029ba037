//! Tests how peers observe the kill of a process with an active driver.

use std::io::Read;
use std::net::{SocketAddr, TcpListener};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use lockstep_io::net::{SocketOptions, listen, local_address, outgoing};
use lockstep_io::{Backend, Completion, Token};
use lockstep_local::latency::latency_limit;

use crate::{run_until, small_driver};

conformance!(killed_process_closes_connections_promptly);

/// Environment variable that gives the child process the address to connect to.
const VICTIM: &str = "RING_TEST_VICTIM";

/// Elections start when a dead leader's connections close, so the close must be prompt.
fn killed_process_closes_connections_promptly(backend: Backend) {
    if let Ok(address) = std::env::var(VICTIM) {
        run_victim(backend, address.parse().expect("an address"));
    }
    let listener = TcpListener::bind("127.0.0.1:0").expect("a listener");
    let address = listener.local_addr().expect("an address").to_string();
    for _ in 0..5 {
        let mut victim = Command::new(std::env::current_exe().expect("current executable"))
            .arg(format!("kill::killed_process_closes_connections_promptly::{backend}"))
            .env(VICTIM, &address)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("starts");
        let (mut connection, _) = listener.accept().expect("the victim connects");
        let mut port = [0; 2];
        connection.read_exact(&mut port).expect("read the victim's port");
        let killed_at = Instant::now();
        victim.kill().expect("killed");
        // Expect EOF or a reset.
        let result = connection.read(&mut [0; 16]);
        let elapsed = killed_at.elapsed();
        assert!(matches!(result, Ok(0) | Err(_)), "{result:?}");
        assert!(elapsed < latency_limit(Duration::from_millis(500)), "close took {elapsed:?}");
        victim.wait().expect("reaped");
        let port = SocketAddr::from(([127, 0, 0, 1], u16::from_le_bytes(port)));
        listen(port, 16, &SocketOptions::default()).expect("the port was released");
    }
}

fn run_victim(backend: Backend, address: SocketAddr) -> ! {
    let driver = small_driver(backend);
    let group = driver.add_buffer_group(4, 4096).expect("a group");
    let listener = listen("127.0.0.1:0".parse().expect("an address"), 16, &SocketOptions::default());
    let listener = listener.expect("a listener");
    let port = local_address(&listener).expect("local address").port();
    driver.accept_multishot(driver.adopt_socket(listener), Token(1));
    let socket = driver.adopt_socket(outgoing(address, None, &SocketOptions::default()).expect("a socket"));
    driver.connect(socket, address, Token(2));
    run_until(&*driver, |driver, completion| {
        if let Completion::Connected { result, .. } = completion {
            result.expect("connected");
            driver.receive_multishot(socket, group, Token(3));
            driver.send(socket, port.to_le_bytes().to_vec(), Token(4));
        }
        None::<()>
    });
    unreachable!("the victim is killed before it times out")
}
