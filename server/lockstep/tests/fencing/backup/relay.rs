//! A TCP relay that injects faults at exact points of a transfer.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use crate::support::{WAIT_TIMEOUT, wait_until};

#[derive(Default)]
pub(super) struct Faults {
    /// If not 0, a request stalls once it has passed this many bytes.
    pub(super) stall_after: AtomicUsize,
    /// The next request whose first line contains this text stalls.
    pub(super) stall_at: Mutex<Option<&'static str>>,
    pub(super) is_stalled: AtomicBool,
    /// Flips a bit in the next large response.
    pub(super) corrupts: AtomicBool,
    /// Rejects a PUT without a checksum, as AWS does in a bucket with Object Lock.
    pub(super) requires_checksums: AtomicBool,
    /// The status with which to answer every conditional write.
    pub(super) conditional_status: Mutex<Option<u16>>,
    pub(super) answers: Mutex<Vec<Answer>>,
    /// The status that replaces the next response.
    replacement: Mutex<Option<u16>>,
}

/// The relay's own response to the requests whose first line contains `request`.
pub(super) struct Answer {
    pub(super) request: &'static str,
    pub(super) status: u16,
    pub(super) times: usize,
    /// Whether the store receives the request anyway.
    pub(super) is_executed: bool,
}

impl Faults {
    pub(super) fn answer(&self, answer: Answer) {
        self.answers.lock().unwrap().push(answer);
    }

    /// Returns the status with which to answer a request instead of forwarding it.
    fn intercept(&self, bytes: &[u8]) -> Option<u16> {
        let text = String::from_utf8_lossy(bytes);
        let line = text.lines().next()?;
        let conditional_status = *self.conditional_status.lock().unwrap();
        if conditional_status.is_some() && text.contains("\r\nif-none-match: *") {
            return conditional_status;
        }
        let mut answers = self.answers.lock().unwrap();
        let answer = answers.iter_mut().find(|answer| answer.times > 0 && line.contains(answer.request))?;
        answer.times -= 1;
        *self.replacement.lock().unwrap() = answer.is_executed.then_some(answer.status);
        (!answer.is_executed).then_some(answer.status)
    }

    pub(super) fn await_stall(&self) {
        wait_until("an upload stalls", 3 * WAIT_TIMEOUT, || {
            self.is_stalled.load(Ordering::SeqCst).then_some(())
        });
    }
}

pub(super) fn start(store: SocketAddr) -> (SocketAddr, Arc<Faults>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let faults = Arc::<Faults>::default();
    let result = (listener.local_addr().unwrap(), Arc::clone(&faults));
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let Ok(server) = TcpStream::connect(store) else { continue };
            for (from, to, is_request) in [(&client, &server, true), (&server, &client, false)] {
                let from = from.try_clone().unwrap();
                let to = to.try_clone().unwrap();
                let faults = faults.clone();
                thread::spawn(move || {
                    let _ = forward(&from, &to, is_request, &faults);
                    let _ = to.shutdown(Shutdown::Both);
                });
            }
        }
    });
    result
}

fn respond(mut client: &TcpStream, status: u16) -> io::Result<()> {
    write!(client, "HTTP/1.1 {status} Injected\r\nconnection: close\r\ncontent-length: 0\r\n\r\n")
}

fn lacks_checksum(bytes: &[u8]) -> bool {
    let has_checksum = || String::from_utf8_lossy(bytes).contains("\r\nx-amz-checksum-sha256: ");
    bytes.starts_with(b"PUT ") && !has_checksum()
}

fn forward(mut from: &TcpStream, mut to: &TcpStream, is_request: bool, faults: &Faults) -> io::Result<()> {
    let mut buffer = vec![0; 64 * 1024];
    let mut total = 0;
    while let count @ 1.. = from.read(&mut buffer)? {
        total += count;
        if is_request && faults.requires_checksums.load(Ordering::SeqCst) && lacks_checksum(&buffer[..count])
        {
            let body = "<Error><Code>InvalidRequest</Code><Message>a checksum is required</Message></Error>";
            write!(
                from,
                "HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
                body.len()
            )?;
            // Closing with unread input would reset the connection.
            return io::copy(&mut from, &mut io::sink()).map(drop);
        }
        if is_request && let Some(status) = faults.intercept(&buffer[..count]) {
            respond(from, status)?;
            return io::copy(&mut from, &mut io::sink()).map(drop);
        }
        if !is_request && let Some(status) = faults.replacement.lock().unwrap().take() {
            return respond(to, status);
        }
        if !is_request && total > 1 << 20 && faults.corrupts.swap(false, Ordering::SeqCst) {
            buffer[0] ^= 1;
        }
        let is_in_first_line = |text: &mut &str| {
            String::from_utf8_lossy(&buffer[..count]).lines().next().is_some_and(|line| line.contains(*text))
        };
        let is_selected = is_request && faults.stall_at.lock().unwrap().take_if(is_in_first_line).is_some();
        if is_selected || is_request && (1..total).contains(&faults.stall_after.load(Ordering::SeqCst)) {
            faults.stall_after.store(0, Ordering::SeqCst);
            faults.is_stalled.store(true, Ordering::SeqCst);
            wait_until("the stall is lifted", 3 * WAIT_TIMEOUT, || {
                thread::sleep(Duration::from_millis(20));
                (!faults.is_stalled.load(Ordering::SeqCst)).then_some(())
            });
        }
        to.write_all(&buffer[..count])?;
    }
    Ok(())
}
