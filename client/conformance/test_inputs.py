"""One table of ordinary and mistaken inputs, for the five libraries, the command line and `with-lock`."""

import contextlib
import os
import re
import signal
import subprocess
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from cluster import BINARY, DOCS, FOLLOWERS, HOST, PROXIES, Cluster, clean_environment
from driver import LANGUAGES, TIMEOUT
from network import Balancer

WITH_LOCK = DOCS.parent / "client/shell/with-lock"
CLIENTS = (*LANGUAGES, "cli", "with-lock")
PROXY_CLIENTS = ("go", "node", "java", "with-lock")
# The others have no type for such a name, or their workers cannot read one.
BYTE_CLIENTS = ("go", "python", "cli", "with-lock")
BOM = "\ufeff"
FILE_BYTES_MAX = 4 << 20
# A client that reads an endless file must fail before it exhausts the machine's memory.
MEMORY_LIMIT = ["prlimit", f"--data={1 << 30}", "--core=0"]

TOO_LARGE = "larger than 4 MiB"
BAD_ADDRESS = "(?i)host:port"
BAD_CLUSTER_ID = "32 hexadecimal digits"
CERTIFICATE = {"TLS_CERT": "certs/app.crt", "TLS_KEY": "certs/app.key"}
# In a certificate's path, curl takes a colon for the start of a password, and a backslash for an escape.
ODD_PATH = r"forms/12:00\:a\\b"


@dataclass(frozen=True)
class Row:
    """An input. Its texts can use the placeholders of the fixture `values`."""

    # These override `LOCKSTEP_*` variables, and None removes one.
    settings: dict[str, str | None] = field(default_factory=dict)
    # The contents of the token file, instead of a valid token and a newline.
    token_file: str | None = None
    # The end of the lock's name. A lone surrogate stands for a byte that is not UTF-8.
    suffix: str = ""
    # A pattern for the error. Without one, the client must get the lock.
    refusal: str | None = None
    # Text that the client must not print.
    unprinted: str | None = None
    # Otherwise the client waits without a limit, so that only an immediate refusal ends its attempt.
    is_timed: bool = False
    clients: tuple[str, ...] = CLIENTS


def token_variable(text: str) -> dict[str, str | None]:
    return {"TOKEN_FILE": None, "AUTH_TOKEN": text}


def proxy(text: str, refusal: str | None = None, unprinted: str | None = None) -> Row:
    return Row({"PROXY": text}, refusal=refusal, unprinted=unprinted, clients=PROXY_CLIENTS)


# No id may contain the name of a language, because `-k` selects the languages.
TABLE = {
    "token-variable-lf": Row(token_variable("{token}\n")),
    "token-variable-crlf-and-spaces": Row(token_variable(" {token} \r\n")),
    "token-variable-bom": Row(token_variable(BOM + "{token}\r\n")),
    "token-variable-blank": Row(token_variable(" \r\n"), refusal="(?i)token"),
    "token-file-crlf-and-spaces": Row(token_file=" {token} \r\n"),
    "token-file-bom": Row(token_file=BOM + "{token}\r\n"),
    "token-file-blank": Row(CERTIFICATE, token_file=" \r\n", refusal="(?i)token"),
    "token-file-pipe": Row({"TOKEN_FILE": "/dev/fd/{pipe}"}),
    "token-file-wins": Row({"AUTH_TOKEN": "{unknown_token}"}),
    "token-file-wins-although-unknown": Row({"AUTH_TOKEN": "{token}"}, "{unknown_token}", refusal="not in the policy"),
    "token-file-variable-empty": Row({"TOKEN_FILE": "", "AUTH_TOKEN": "{token}"}),
    "token-variable-empty": Row({**token_variable(""), **CERTIFICATE}),
    "ca-issuing-intermediate": Row({"TLS_CA": "chain/issuing.crt"}),
    "ca-sibling-intermediate": Row({"TLS_CA": "chain/sibling.crt"}, refusal="(?i)certif", is_timed=True),
    "ca-intermediate-below-the-issuer": Row({"TLS_CA": "chain/below.crt"}, refusal="(?i)certif", is_timed=True),
    "certificate-path-colon": Row({"TOKEN_FILE": None, "TLS_CERT": f"{ODD_PATH}.crt", "TLS_KEY": f"{ODD_PATH}.key"}),
    "certificate-without-san": Row(
        {"TOKEN_FILE": None, "TLS_CERT": "forms/no-san.crt", "TLS_KEY": "certs/app.key"},
        refusal="subject alternative name",
    ),
    "key-encrypted": Row({**CERTIFICATE, "TLS_KEY": "forms/pkcs8.pem"}, refusal="(?i)key"),
    "key-encrypted-traditional": Row({**CERTIFICATE, "TLS_KEY": "forms/traditional.pem"}, refusal="(?i)key"),
    "cluster-id-empty": Row({"CLUSTER_ID": ""}),
    "cluster-id-upper-case": Row({"CLUSTER_ID": "{upper_case_id}"}),
    "cluster-id-short": Row({"CLUSTER_ID": "7" * 31}, refusal=BAD_CLUSTER_ID),
    "cluster-id-zero": Row({"CLUSTER_ID": "0" * 32}, refusal=BAD_CLUSTER_ID),
    "proxy-cr": proxy("{proxy}\r"),
    "proxy-whitespace": proxy("\t{proxy}\r\n, https://{proxy} \r\n"),
    "proxy-double-quotes": proxy('"{proxy}"', refusal="{proxy}"),
    "proxy-single-quotes": proxy("'https://{proxy}'", refusal="{proxy}"),
    "proxy-second-entry-invalid": proxy("{proxy},{host}:74l0", refusal="{host}:74l0"),
    "proxy-escape": proxy("{proxy}\x1b[31m", refusal="{proxy}", unprinted="\x1b[31m"),
    "proxy-password": proxy("https://user:hunter2@{proxy}", refusal="password", unprinted="hunter2"),
    "proxy-no-port": proxy("{host}", refusal=BAD_ADDRESS),
    "proxy-plaintext-with-ca": proxy("http://{plaintext_proxy}", refusal="https"),
    "name-utf-8": Row(suffix="Müller"),
    "name-latin-1-u": Row(suffix="M\udcfcller", refusal="(?i)UTF-8|Unicode", clients=BYTE_CLIENTS),
    "name-latin-1-o": Row(suffix="M\udcf6ller", refusal="(?i)UTF-8|Unicode", clients=BYTE_CLIENTS),
    "name-escape": Row(suffix="\x1b[31m", refusal="lock name must", unprinted="\x1b[31m"),
    # A worker's command is one line.
    "name-newline": Row(suffix="\nforged", refusal="lock name must", unprinted="\nforged", clients=CLIENTS[-2:]),
    "token-file-at-limit": Row(token_file=f"{{token:<{FILE_BYTES_MAX}}}"),
    "token-file-over-limit": Row(token_file=f"{{token:<{FILE_BYTES_MAX + 1}}}", refusal=TOO_LARGE),
    "endless-token": Row({"TOKEN_FILE": "/dev/zero"}, refusal=TOO_LARGE),
    "endless-ca": Row({"TLS_CA": "/dev/zero"}, refusal=TOO_LARGE),
    "endless-certificate": Row({**CERTIFICATE, "TLS_CERT": "/dev/zero"}, refusal=TOO_LARGE),
    "endless-key": Row({**CERTIFICATE, "TLS_KEY": "/dev/zero"}, refusal=TOO_LARGE),
}


@dataclass(frozen=True)
class Outcome:
    is_granted: bool
    output: str


@pytest.fixture(scope="module")
def intermediates(shared_cluster: Cluster) -> None:
    """Fills `chain`. `issuing.crt` has the name and key of the cluster's CA, but another root has signed it."""
    directory = shared_cluster.directory / "chain"
    directory.mkdir(exist_ok=True)
    (directory / "extensions").write_text("authorityKeyIdentifier = keyid:always")
    create = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -addext basicConstraints=critical,CA:TRUE"
    for command in (
        f"{create} -subj /CN=root -keyout root.key -out root.crt",
        f"{create} -subj /CN=sibling -keyout sibling.key -out sibling.crt -CA root.crt -CAkey root.key",
        f"{create} -subj /CN=below -keyout below.key -out below.crt -CA ../certs/ca.crt -CAkey ../certs/ca.key",
        "x509 -in ../certs/ca.crt -out issuing.crt -CA root.crt -CAkey root.key -extfile extensions",
        "verify -CAfile root.crt -untrusted issuing.crt ../certs/edge.crt",
    ):
        subprocess.run(["openssl", *command.split()], cwd=directory, check=True)


@pytest.fixture(scope="module")
def key_forms(shared_cluster: Cluster) -> None:
    """Fills `forms` with copies and other forms of the application's certificate and key."""
    directory = shared_cluster.directory
    (directory / "forms").mkdir(exist_ok=True)
    for kind in ("crt", "key"):
        shared_cluster.install(f"{ODD_PATH}.{kind}", f"certs/app.{kind}")
    for output in ("-out forms/pkcs8.pem", "-out forms/traditional.pem -traditional"):
        command = f"openssl pkey -in certs/app.key -aes256 -passout pass:secret {output}"
        subprocess.run(command.split(), cwd=directory, check=True)
    command = "openssl req -x509 -key certs/app.key -CA certs/ca.crt -CAkey certs/ca.key -subj /CN=app"
    command += " -addext basicConstraints=CA:FALSE -out forms/no-san.crt"
    subprocess.run(command.split(), cwd=directory, check=True)


@pytest.fixture(scope="module")
def plaintext_proxy(shared_cluster: Cluster) -> Iterator[str]:
    with Balancer(shared_cluster) as balancer:
        yield balancer.address


@pytest.fixture
def values(cluster: Cluster, intermediates: None, key_forms: None, plaintext_proxy: str) -> Iterator[dict[str, str]]:
    token = (cluster.directory / "app.token").read_text().strip()
    reader, writer = os.pipe()
    os.write(writer, token.encode())
    os.close(writer)
    yield {
        "token": token,
        "unknown_token": (cluster.directory / "unknown.token").read_text().strip(),
        "pipe": str(reader),
        "upper_case_id": cluster.id().upper(),
        "host": HOST,
        "proxy": cluster.addresses[PROXIES[0]],
        "plaintext_proxy": plaintext_proxy,
    }
    os.close(reader)


def environment_of(cluster: Cluster, settings: dict[str, str | None]) -> dict[str, str]:
    """Returns the environment of any client that runs in the cluster's directory. `settings` are as in `Row`."""
    settings = {
        "ENDPOINTS": cluster.join(FOLLOWERS),
        "PROXY": cluster.join(PROXIES),
        "TTL_MS": "6000",
        "TLS_CA": "certs/ca.crt",
        "TOKEN_FILE": "app.token",
        **settings,
    }
    variables = {f"LOCKSTEP_{key}": text for key, text in settings.items() if text is not None}
    # By default, Java's initial heap depends on the machine's memory, and could exceed the limit.
    return clean_environment() | variables | {"JAVA_TOOL_OPTIONS": "-Xmx128m"}


@contextlib.contextmanager
def bounded(command: list[str | Path], **options: object) -> Iterator[subprocess.Popen[str]]:
    """Runs a process with limited memory and time. Its stdout includes its stderr."""
    with subprocess.Popen(
        [*MEMORY_LIMIT, *command],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        encoding="utf-8",
        errors="surrogateescape",
        start_new_session=True,
        **options,
    ) as process:

        def kill() -> None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)

        timer = threading.Timer(TIMEOUT, kill)
        timer.start()
        try:
            yield process
        finally:
            timer.cancel()
            if process.returncode is None:
                kill()


def finish(process: subprocess.Popen[str]) -> Outcome:
    output, _ = process.communicate()
    assert process.returncode >= 0, f"the process ran out of time or memory: {output[:2000]}"
    return Outcome(process.returncode == 0, output)


def ask_worker(worker: subprocess.Popen[str], command: str) -> Outcome:
    """A library refuses a setting when the worker creates its client, or else in the first call."""
    output = ""
    for line in worker.stdout:
        output += line
        if line == "ready\n":
            print(command, file=worker.stdin, flush=True)
        elif line.startswith(("acquired a ", "error a ", "busy a ")):
            return Outcome(line.startswith("acquired"), output)
    assert worker.wait() > 0, f"the worker ran out of time or memory: {output[:2000]}"
    return Outcome(False, output)


def acquire(client: str, name: str, is_timed: bool, **options: object) -> Outcome:
    if client in LANGUAGES:
        with bounded([Path(os.environ["LOCKSTEP_WORKERS"]) / f"{client}-worker"], **options) as worker:
            return ask_worker(worker, f"acquire a {name} exclusive {1000 if is_timed else 'forever'}")
    program = [BINARY, "lock", "--timeout", "2s" if is_timed else "1m"] if client == "cli" else [WITH_LOCK]
    with bounded([*program, name, "--", "true"], **options) as process:
        return finish(process)


@pytest.mark.parametrize(
    ("client", "row"),
    [pytest.param(client, row, id=f"{client}-{id}") for id, row in TABLE.items() for client in row.clients],
)
def test_input(cluster: Cluster, values: dict[str, str], name: str, client: str, row: Row) -> None:
    token_file = cluster.directory / "input.token"
    token_file.touch(0o600)
    token_file.write_bytes((row.token_file or "{token}\n").format(**values).encode())
    settings = {key: text and text.format(**values) for key, text in row.settings.items()}
    environment = environment_of(cluster, {"TOKEN_FILE": token_file.name, **settings})
    options = {"cwd": cluster.directory, "env": environment, "pass_fds": [int(values["pipe"])]}

    outcome = acquire(client, name + row.suffix, row.is_timed, **options)

    assert outcome.is_granted == (row.refusal is None), outcome.output or "the lock was granted"
    if row.refusal:
        assert re.search(row.refusal.format(**values), outcome.output), outcome.output
    for text in filter(None, [values["token"], row.unprinted]):
        assert text not in outcome.output


@pytest.mark.parametrize("command", ["serve --check --config", "policy check"])
def test_endless_file_of_the_cli_is_refused(tmp_path: Path, command: str) -> None:
    with bounded([BINARY, *command.split(), "/dev/zero"], cwd=tmp_path, env=clean_environment()) as process:
        outcome = finish(process)
    assert not outcome.is_granted and "larger than" in outcome.output, outcome.output
