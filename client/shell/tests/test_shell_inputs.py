"""The inputs of client/shell/with-lock that the conformance suite's table for all clients does not cover."""

import http.server
import json
import os
import subprocess
import threading
from collections.abc import Callable
from pathlib import Path

import pytest
import test_shell
from deployment import Deployment
from test_shell import finish, read_fence

Run = Callable[..., subprocess.Popen[str]]
# The fixture.
run = test_shell.run
locales = pytest.mark.parametrize("locale", [{}, {"LC_ALL": "C.UTF-8"}, {"LANG": "C.UTF-8"}], ids=["none", "all", "lang"])
# Latin-1, a truncated character, a surrogate, an overlong encoding, and a code point above U+10FFFF.
NOT_UTF_8 = [b"M\xfcller", b"\xef\xbf", b"\xed\xa0\x80", b"\xc0\xaf", b"\xf4\x90\x80\x80"]


@locales
def test_text_that_is_not_utf_8_is_refused(run: Run, name: str, locale: dict[str, str]) -> None:
    for text in NOT_UTF_8:
        assert finish(run("echo ran", "--owner", text, exports=locale), 2, "owner must be valid UTF-8, got $'") == ""
        assert finish(run("echo ran", name.encode() + text, exports=locale), 2, "name must be valid UTF-8") == ""


@locales
def test_valid_text_is_sent_unchanged(deployment: Deployment, run: Run, name: str, locale: dict[str, str]) -> None:
    owner = ' Müller \ufffd \U0001f512 "a\\b" & * '
    process = run("echo $LOCKSTEP_FENCE; exec sleep 100", "--owner", owner, exports=locale)
    read_fence(process)
    assert deployment.admin.get(name).holders[0].client_id == owner
    process.terminate()
    finish(process, 143)


@locales
def test_errors_escape_control_characters(run: Run, name: str, locale: dict[str, str]) -> None:
    for process, message in [
        (run("true", f"{name}\x9b31m", exports=locale), r"\302\23331m'"),
        (run("true", "--a\nb", exports=locale), r"unknown option $'--a\nb'"),
        (run("true", KEEP_PROXY_ORDER="true\r", exports=locale), r"true or false, got $'true\r'"),
    ]:
        finish(process, 2, message)


def test_text_of_a_server_is_escaped(run: Run) -> None:
    class Server(http.server.BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["content-length"]))
            self.send_response(400)
            self.end_headers()
            self.wfile.write(json.dumps({"reason": "INVALID", "detail": "a\n\x1b[1m\x9b&\n\\"}).encode())

    with http.server.HTTPServer(("127.0.0.1", 0), Server) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        finish(run("true", PROXY=f"127.0.0.1:{server.server_port}", TLS_CA=""), 2, r"a\n\E[1m\302\233&\n")


@pytest.mark.parametrize(
    "entry",
    ["", "127.0.0.1:0", "127.0.0.1:65536", "127.0.0.1:1 127.0.0.1:2", "::1:1", "ftp://127.0.0.1:1", "https://", ":1"],
)
def test_invalid_proxy_is_refused_beside_a_valid_one(deployment: Deployment, run: Run, entry: str) -> None:
    assert finish(run("echo ran", PROXY=f"{deployment.balancer},{entry}"), 2, f"got '{entry}'") == ""


def test_every_form_of_an_address_is_accepted(deployment: Deployment, run: Run) -> None:
    entries = f"https://{deployment.balancer}/,[::1]:1,my_proxy-1.test.:7410,https://localhost,https://[::1]:1/locks"
    finish(run("true", PROXY=entries), 0)


def test_client_certificate_without_a_ca_is_not_plaintext(deployment: Deployment, run: Run) -> None:
    certs = deployment.directory / "certs"
    settings = {"TLS_CA": "", "TOKEN_FILE": "", "TLS_CERT": certs / "shop.crt", "TLS_KEY": certs / "shop.key"}
    finish(run("true", PROXY=deployment.proxies[1], exports={"CURL_CA_BUNDLE": deployment.ca}, **settings), 0)
    finish(run("true", PROXY=f"http://{deployment.balancer}", **settings), 2, "use https://")


def test_blank_token_is_not_taken_for_no_token(deployment: Deployment, run: Run) -> None:
    certs = deployment.directory / "certs"
    settings = {"TOKEN_FILE": "", "TLS_CERT": certs / "shop.crt", "TLS_KEY": certs / "shop.key"}
    for blank in (" \r\n", "\ufeff"):
        finish(run("true", AUTH_TOKEN=blank, **settings), 77, "the token is missing")


def test_files_are_bounded_when_they_are_read_again(deployment: Deployment, run: Run, tmp_path: Path) -> None:
    for variable, source, message in [
        ("TOKEN_FILE", deployment.token_file, "cannot reload the token file"),
        ("TLS_CA", deployment.ca, "larger than 4 MiB"),
    ]:
        link, large = tmp_path / variable, tmp_path / "large"
        large.write_text(source.read_text())
        os.truncate(large, 5 << 20)
        link.symlink_to(source)
        finish(run(["ln", "-sf", large, link], ttl=30, **{variable: link}), 0, message)


@pytest.mark.parametrize("files", [{"TLS_CERT": ["crt"], "TLS_KEY": ["key"]}, {"TLS_CERT": ["crt", "key"]}])
def test_tls_files_can_be_pipes(deployment: Deployment, run: Run, tmp_path: Path, files: dict[str, list[str]]) -> None:
    def pipe(name: str, *sources: Path) -> Path:
        os.mkfifo(tmp_path / name)
        text = "".join(source.read_text() for source in sources)
        threading.Thread(target=(tmp_path / name).write_text, args=[text], daemon=True).start()
        return tmp_path / name

    pipes = {key: pipe(key, *(deployment.ca.with_name(f"shop.{it}") for it in kinds)) for key, kinds in files.items()}
    process = run("sleep 6", PROXY=deployment.proxies[1], TOKEN_FILE="", TLS_CA=pipe("ca", deployment.ca), **pipes)
    assert process.communicate(timeout=30) == ("", "")
    assert process.returncode == 0


def test_encrypted_key_is_refused_wherever_it_is_used(deployment: Deployment, run: Run, tmp_path: Path) -> None:
    certificate, key = (deployment.ca.with_name(f"shop.{kind}") for kind in ("crt", "key"))
    encrypted = subprocess.check_output(["openssl", "pkey", "-in", key, "-aes256", "-passout", "pass:secret"], text=True)
    (tmp_path / "both").write_text(certificate.read_text() + encrypted)
    finish(run("true", "--try", TLS_CERT=tmp_path / "both"), 77, "encrypted")
    finish(run("true", "--try", TLS_CERT="/dev/fd/9", setup=f"exec 9< <(cat {tmp_path}/both)"), 77, "encrypted")
    finish(run("true", PROXY=deployment.proxies[1], TOKEN_FILE="", TLS_CERT=tmp_path / "both", TLS_KEY=key), 0)


def test_bundle_without_a_line_break_is_named(deployment: Deployment, run: Run, tmp_path: Path) -> None:
    (tmp_path / "bundle").write_text(deployment.ca.read_text().strip() * 2)
    finish(run("true", TLS_CA=tmp_path / "bundle"), 77, "lacks a line break")


def test_malformed_cluster_id_is_refused(run: Run) -> None:
    for text in ("production", "0" * 32, "7" * 33, "7" * 31 + "g", "7" * 32 + "\nx-other: header"):
        assert finish(run("echo ran", CLUSTER_ID=text), 2, "LOCKSTEP_CLUSTER_ID: expected a cluster id") == ""
