"""HAProxy and nginx in front of a server. Both terminate TLS, and offer HTTP/2."""

import contextlib
import socket
import subprocess
import tempfile
from pathlib import Path

from cluster import HOST, PROXIES, Cluster, wait_until


def _haproxy(address, target, certs, directory, refuses):
    (directory / "edge.pem").write_text((certs / "edge.crt").read_text() + (certs / "edge.key").read_text())
    servers = "\n".join(f"server target{i} {server}" for i, server in enumerate(target.split(",")))
    (directory / "haproxy.cfg").write_text(
        f"""
        listen lockstep
            mode http
            bind {address} ssl crt edge.pem alpn h2,http/1.1
            option http-buffer-request
            option redispatch 1
            timeout connect 2s
            timeout client 60s
            timeout server 60s
            log stdout format raw local0
            log-format "%cp %HPO"
            {f"http-request deny if {{ path_end -- {refuses} }}" if refuses else ""}
            {servers}
    """.rstrip(" ")
    )
    return ["haproxy", "-db", "-n", "2000", "-f", "haproxy.cfg"]


def _nginx(address, target, certs, directory, refuses):
    paths = (f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    # One process, so that killing it leaves no worker behind. `proxy_pass` buffers requests and responses.
    (directory / "nginx.conf").write_text(f"""
        daemon off; master_process off; pid nginx.pid; events {{ worker_connections 1000; }}
        http {{
            {" ".join(paths)}
            log_format ports "$remote_port $uri";
            access_log requests.log ports;
            upstream target {{ server {target}; keepalive 64; }}
            server {{
                listen {address} ssl http2;
                ssl_protocols TLSv1.3;
                ssl_certificate {certs}/edge.crt;
                ssl_certificate_key {certs}/edge.key;
                {f"location ~ {refuses}$ {{ return 404; }}" if refuses else ""}
                location / {{
                    proxy_pass http://target;
                    proxy_http_version 1.1;
                    proxy_set_header connection "";
                }}
            }}
        }}
    """)
    return ["nginx", "-e", "stderr", "-p", directory, "-c", "nginx.conf"]


PROGRAMS = {"haproxy": _haproxy, "nginx": _nginx}


def both_proxies(cluster: Cluster) -> str:
    """Returns a `target` with which HAProxy balances over the cluster's proxies."""
    options = f"ssl alpn h2 ca-file {cluster.directory}/certs/ca.crt"
    return ",".join(f"{cluster.addresses[proxy]} {options}" for proxy in PROXIES)


class Front:
    """Forwards to `target`, by default in plaintext, during a `with` block. Refuses paths that end with `refuses`."""

    def __init__(self, cluster, program, target, refuses=None):
        with socket.create_server((HOST, 0)) as listener:
            self._port = listener.getsockname()[1]
        self.address = f"{HOST}:{self._port}"
        self._directory = Path(tempfile.mkdtemp(dir=cluster.directory))
        self._command = PROGRAMS[program](self.address, target, cluster.directory / "certs", self._directory, refuses)

    def __enter__(self):
        with open(self._directory / "requests.log", "a") as log:
            self._process = subprocess.Popen(self._command, cwd=self._directory, stdout=log)

        def is_listening():
            assert self._process.poll() is None, f"{self._command[0]} has exited"
            with contextlib.suppress(OSError), socket.create_connection((HOST, self._port)):
                return True

        wait_until(is_listening, f"{self._command[0]} does not listen")
        return self

    def __exit__(self, *_):
        self._process.kill()
        self._process.wait()

    def ports(self, method):
        """Returns the client's port for each completed request of a method."""
        lines = (line.split() for line in (self._directory / "requests.log").read_text().splitlines())
        return [words[0] for words in lines if words[1:] == [f"/v1/{method}"]]
