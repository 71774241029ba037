"""The load balancers of docs/ops/proxy.md. Each function writes a configuration, and returns a command."""

import pathlib
import re
import shlex

GUIDE = (pathlib.Path(__file__).parents[4] / "docs/ops/proxy.md").read_text()
# The examples need more open files than a test machine may allow, so their limits are divided by this.
SCALE = 8
LIMIT = re.compile(
    r"((?:maxconn|worker_connections|nofile|max_(?:connections|pending_requests|requests|retries):)[ =])(\d+)"
)
# systemd's soft limit, which a balancer or its example must raise.
DEFAULT_FILE_LIMIT = ["prlimit", "--nofile=1024:"]


def snippet(language, start=""):
    (text,) = re.findall(f"^```{language}\n({start}.*?)^```", GUIDE, re.DOTALL | re.MULTILINE)
    return LIMIT.sub(lambda limit: f"{limit[1]}{int(limit[2]) // SCALE}", text)


def with_proxies(text, proxies):
    """Replaces the lines that name the example's proxies."""
    text = re.sub(".*edge2.*\n", "", text)
    for line in re.findall(".*edge1.*\n", text):
        lines = (
            line.replace("7410", port).replace("edge1.example.com", host).replace("edge1", f"edge{i}")
            for i, address in proxies.items()
            for host, port in [address.split(":")]
        )
        text = text.replace(line, "".join(lines))
    return text


def haproxy(directory, address, proxies):
    listen = with_proxies(snippet("haproxy").replace("bind :7410", f"bind {address}"), proxies)
    # The example must override the limits of an existing `defaults` section.
    (directory / "haproxy.cfg").write_text(f"""
        defaults
            maxconn 500
            default-server maxconn 250
            log stdout format raw local0
            log-format "%s %ST %HPO %ts"
        {listen}""")
    return ["haproxy", "-db", "-f", "haproxy.cfg"]


def nginx(directory, address, proxies):
    http = with_proxies(snippet("nginx", "upstream").replace("listen 7410", f"listen {address}"), proxies)
    paths = (f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    (directory / "nginx.conf").write_text(f"""
        daemon off; user root; pid nginx.pid; {snippet("nginx", "worker_")}
        http {{ access_log off; {" ".join(paths)} {http} }}""")
    # Only a worker process applies `worker_rlimit_nofile`. The PID namespace ends it when nginx is killed.
    return ["unshare", "--pid", "--kill-child", "nginx", "-e", "stderr", "-p", directory, "-c", "nginx.conf"]


def traefik(directory, address, proxies):
    (directory / "lockstep.yml").write_text(with_proxies(snippet("yaml", "# lockstep.yml"), proxies))
    command = snippet("sh", "traefik").replace("\\\n", "").replace("=:7410", f"={address}")
    return [*shlex.split(command), "--global.checknewversion=false"]


def envoy(directory: pathlib.Path, address: str, proxies: dict[int, str]) -> list[str]:
    host, port = address.split(":")
    config = snippet("yaml", "# envoy.yaml").replace(
        "0.0.0.0, port_value: 7410", f"{host}, port_value: {port}"
    )
    (directory / "envoy.yaml").write_text(with_proxies(config, proxies))
    # Hot restart would allow only one Envoy on the machine.
    return [*shlex.split(snippet("sh", "prlimit")), "--disable-hot-restart", "--concurrency", "2"]


PROGRAMS = {"haproxy": haproxy, "nginx": nginx, "traefik": traefik, "envoy": envoy}
