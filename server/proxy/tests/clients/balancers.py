"""The load balancers of docs/ops/proxy.md. Each function writes a configuration, and returns a command."""

import pathlib
import re
import shlex

GUIDE = (pathlib.Path(__file__).parents[4] / "docs/ops/proxy.md").read_text()


def snippet(language, start=""):
    (text,) = re.findall(f"^```{language}\n({start}.*?)^```", GUIDE, re.DOTALL | re.MULTILINE)
    return text


def with_proxies(text, proxies):
    """Replaces the lines that name the example's proxies."""
    (line,) = re.findall(".*edge1.*\n", text)
    lines = (
        line.replace("edge1.example.com:7410", address).replace("edge1", f"edge{i}")
        for i, address in proxies.items()
    )
    return re.sub(".*edge2.*\n", "", text).replace(line, "".join(lines))


def haproxy(directory, address, proxies):
    listen = with_proxies(snippet("haproxy").replace("bind :7410", f"bind {address}"), proxies)
    (directory / "haproxy.cfg").write_text(f"""
        global
            maxconn 500
        defaults
            log stdout format raw local0
            log-format "%s %ST %HPO %ts"
        {listen}""")
    return ["haproxy", "-db", "-f", "haproxy.cfg"]


def nginx(directory, address, proxies):
    http = with_proxies(snippet("nginx").replace("listen 7410", f"listen {address}"), proxies)
    paths = (f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    # One process, so that killing it leaves no worker behind.
    (directory / "nginx.conf").write_text(f"""
        daemon off; master_process off; pid nginx.pid; events {{}}
        http {{ access_log off; {" ".join(paths)} {http} }}""")
    return ["nginx", "-e", "stderr", "-p", directory, "-c", "nginx.conf"]


def traefik(directory, address, proxies):
    (directory / "lockstep.yml").write_text(with_proxies(snippet("yaml", "# lockstep.yml"), proxies))
    command = snippet("sh", "traefik").replace("\\\n", "").replace("=:7410", f"={address}")
    return [*shlex.split(command), "--global.checknewversion=false"]


PROGRAMS = {"haproxy": haproxy, "nginx": nginx, "traefik": traefik}
