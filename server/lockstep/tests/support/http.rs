//! A minimal client for the monitoring endpoints and the proxy's JSON API.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};

use super::WAIT_TIMEOUT;

/// Returns the status code and the full response.
pub(crate) fn http_get(address: SocketAddr, path: &str) -> (u16, String) {
    receive(send(address, &format!("GET {path} HTTP/1.1\r\nHost: {address}"), ""))
}

/// Like [`http_get`], for any request line and headers. It half-closes the socket, which only a node allows:
/// to a proxy, that abandons the call.
pub(crate) fn http_request(address: SocketAddr, head: &str) -> (u16, String) {
    let stream = send(address, head, "");
    stream.shutdown(Shutdown::Write).expect("failed to shut down the socket");
    receive(stream)
}

/// Like [`http_get`], with a JSON body.
pub(crate) fn http_post(address: SocketAddr, path: &str, body: &str) -> (u16, String) {
    let headers =
        format!("Host: {address}\r\nContent-Type: application/json\r\nContent-Length: {}", body.len());
    receive(send(address, &format!("POST {path} HTTP/1.1\r\n{headers}"), body))
}

fn send(address: SocketAddr, head: &str, body: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).expect("connect failed");
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).expect("a timeout can be set");
    let request = format!("{head}\r\nConnection: close\r\n\r\n{body}");
    stream.write_all(request.as_bytes()).expect("write failed");
    stream
}

fn receive(mut stream: TcpStream) -> (u16, String) {
    let mut response = String::new();
    stream.read_to_string(&mut response).expect("read response");
    let code = response.split(' ').nth(1).and_then(|code| code.parse().ok()).expect("a status line");
    (code, response)
}
