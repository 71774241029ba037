//! A minimal client for the monitoring endpoints.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};

use super::WAIT_TIMEOUT;

/// Returns the status code and the full response.
pub(crate) fn http_get(address: SocketAddr, path: &str) -> (u16, String) {
    http_request(address, &format!("GET {path} HTTP/1.1\r\nHost: {address}"))
}

/// Like [`http_get`], for any request line and headers.
pub(crate) fn http_request(address: SocketAddr, head: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(address).expect("connect failed");
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).expect("a timeout can be set");
    write!(stream, "{head}\r\nConnection: close\r\n\r\n").expect("write failed");
    stream.shutdown(Shutdown::Write).expect("failed to shut down the socket");
    let mut response = String::new();
    stream.read_to_string(&mut response).expect("read response");
    let code = response.split(' ').nth(1).and_then(|code| code.parse().ok()).expect("a status line");
    (code, response)
}
