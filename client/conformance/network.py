"""What can stand between a worker and a proxy: a TCP relay and an HTTP load balancer, each with its faults."""

import collections
import contextlib
import http.client
import http.server
import math
import selectors
import socket
import socketserver
import ssl
import threading
import time
from dataclasses import dataclass

from cluster import HOST, PROXIES


class Listener(socketserver.ThreadingTCPServer):
    """Serves for the duration of a `with` block."""

    daemon_threads = True
    request_queue_size = 1024

    def __enter__(self):
        self._connections = set()
        host, self.port = self.server_address
        self.address = f"{host}:{self.port}"
        threading.Thread(target=self.serve_forever, daemon=True).start()
        return self

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def disconnect(self):
        """Closes the open connections."""
        for connection in list(self._connections):
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    def finish_request(self, connection, peer):
        # A TLS handshake takes over the original socket.
        with contextlib.suppress(OSError), connection.dup() as duplicate:
            self._connections.add(duplicate)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self.serve(connection, peer)


class Relay(Listener):
    """Forwards TCP connections to a proxy, so TLS and HTTP/2 pass through."""

    def __init__(self, cluster, proxy=PROXIES[0], host=HOST, port=0):
        super().__init__((host, port), None)
        # Seconds for which a new connection gets no answer, as in a queue of handshakes.
        self.delay = 0
        self.accepted = 0
        self.first_accepted_at = math.inf
        self.delayed_max = 0
        self._delayed = 0
        self._silenced = 0
        self._mutex = threading.Lock()
        self._target = tuple(cluster.addresses[proxy].split(":"))

    def silence(self):
        """Discards all further data of the open connections, like a NAT that has lost its table."""
        self._silenced = self.accepted

    def serve(self, connection, peer):
        with self._mutex:
            self.accepted += 1
            self.first_accepted_at = min(self.first_accepted_at, time.monotonic())
            number = self.accepted
            self._delayed += 1
            self.delayed_max = max(self.delayed_max, self._delayed)
        time.sleep(self.delay)
        with self._mutex:
            self._delayed -= 1
        with socket.create_connection(self._target) as upstream, selectors.PollSelector() as selector:
            upstream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            selector.register(connection, selectors.EVENT_READ, upstream)
            selector.register(upstream, selectors.EVENT_READ, connection)
            while (ready := selector.select()) and number > self._silenced:
                for source, _ in ready:
                    if not (data := source.fileobj.recv(65536)):
                        return
                    source.data.sendall(data)
            while connection.recv(65536):
                pass


@dataclass(frozen=True)
class Response:
    """A balancer's response. Without a status, it closes the connection instead."""

    status: int | None
    body: bytes = b"<html>This is the load balancer.</html>"
    content_type: str = "text/html"
    # Whether the proxy still executes the request.
    is_forwarded: bool = False


class Balancer(Listener):
    """An HTTP/1.1 reverse proxy for unary calls."""

    def __init__(self, cluster, *, has_tls=False, certificate="edge", host=HOST):
        super().__init__((host, 0), None)
        # By method, the responses that replace the proxy's next ones.
        self.faults = collections.defaultdict(list)
        # By method, the number of requests so far.
        self.requests = collections.Counter()
        self._target = cluster.addresses[PROXIES[0]]
        self._idle = []
        self.has_resumed_tls = False
        certs = cluster.directory / "certs"
        self._client_tls = ssl.create_default_context(cafile=certs / "ca.crt")
        self._server_tls = None
        if has_tls:
            self._server_tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            self._server_tls.load_cert_chain(certs / f"{certificate}.crt", certs / f"{certificate}.key")
            self._server_tls.set_alpn_protocols(["http/1.1"])

    def serve(self, connection, peer):
        if self._server_tls:
            connection = self._server_tls.wrap_socket(connection, server_side=True)
            self.has_resumed_tls |= connection.session_reused
        with connection:
            Exchange(connection, peer, self)

    def respond(self, verb, path, body, headers):
        method = path.removeprefix("/v1/")
        self.requests[method] += 1
        faults = self.faults[method]
        fault = faults.pop(0) if faults else None
        if fault and not fault.is_forwarded:
            return fault
        try:
            upstream = self._idle.pop()
        except IndexError:
            upstream = http.client.HTTPSConnection(self._target, timeout=30, context=self._client_tls)
        upstream.request(verb, path, body, headers)
        reply = upstream.getresponse()
        response = Response(reply.status, reply.read(), reply.getheader("content-type", "text/plain"))
        self._idle.append(upstream)
        return fault or response

    def server_close(self):
        super().server_close()
        for upstream in self._idle:
            upstream.close()


class Exchange(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        if self.headers.get("transfer-encoding") == "chunked":
            while size := int(self.rfile.readline(), 16):
                body += self.rfile.read(size + 2)[:-2]
            self.rfile.readline()
        headers = {name: self.headers[name] for name in ("authorization", "content-type") if name in self.headers}
        response = self.server.respond(self.command, self.path, body, headers)
        if response.status is None:
            self.close_connection = True
            return
        self.send_response(response.status)
        self.send_header("content-type", response.content_type)
        self.send_header("content-length", len(response.body))
        if response.status == 302:
            self.send_header("location", "/login")
        self.end_headers()
        self.wfile.write(response.body)

    do_GET = do_HEAD = do_POST
