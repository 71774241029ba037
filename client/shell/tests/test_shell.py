"""client/shell/with-lock, the script for CI jobs."""

import contextlib
import fcntl
import http.server
import itertools
import os
import pathlib
import re
import signal
import socket
import socketserver
import ssl
import subprocess
import threading
import time
import urllib.request

import pytest
from deployment import BINARY, wait_until

SCRIPT = pathlib.Path(__file__).parents[1] / "with-lock"
# The script treats this address as remote, but a connection to it stays on this host.
NOT_LOOPBACK = "0.0.0.0"
# Prints its fence, and leaves a child that only SIGKILL ends. Its output ends once both have exited.
WORK = '(trap "" TERM INT HUP; echo $LOCKSTEP_FENCE; exec sleep 100) & wait'


@pytest.fixture
def run(deployment, name):
    def start(work, *options, ttl=5, after_name=(), exports=None, stderr=subprocess.PIPE, setup=None, **variables):
        """`work` is a shell script, or a list of arguments. `variables` lack the prefix LOCKSTEP_.

        The shell commands in `setup` first prepare the script's process, in a mount namespace of its own.
        """
        wrapper = ["unshare", "--mount", "bash", "-c", f'{setup}; exec "$@"', "bash"] if setup else []
        command = ["bash", "-c", work] if isinstance(work, str) else work
        defaults = {
            "PROXY": deployment.balancer,
            # Several tests put a dead address first.
            "KEEP_PROXY_ORDER": "true",
            "TLS_CA": deployment.ca,
            "TOKEN_FILE": deployment.token_file,
        }
        environment = {f"LOCKSTEP_{key}": value for key, value in {**defaults, **variables}.items()}
        process = subprocess.Popen(
            [*wrapper, SCRIPT, "--ttl", str(ttl), *options, name, *after_name, *command],
            env={"PATH": os.environ["PATH"], **environment, **(exports or {})},
            stdout=subprocess.PIPE,
            stderr=stderr,
            text=True,
            start_new_session=True,
            # A background shell passes on an ignored SIGINT, which no script can handle.
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
        )
        stack.enter_context(process)
        stack.callback(process.kill)
        return process

    with contextlib.ExitStack() as stack:
        yield start


def read_fence(process):
    line = process.stdout.readline()
    assert line, process.stderr.read()
    return int(line)


def finish(process, code, message=""):
    output, errors = process.communicate(timeout=30)
    assert process.returncode == code and message in errors, errors
    assert all(line.startswith("with-lock: ") for line in errors.splitlines()), errors
    return output


@contextlib.contextmanager
def paused(process):
    process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        process.send_signal(signal.SIGCONT)


def assert_work_has_ended(process):
    """Checks that only the script itself remains in its session."""
    states = []
    for stat in pathlib.Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            state, _, group, session = stat.read_text().rpartition(") ")[2].split()[:4]
            if int(session) == process.pid and int(group) != process.pid:
                states.append(state)
    assert set(states) <= {"Z"}, states


def test_waits_beyond_a_long_poll_and_holds_beyond_the_ttl(deployment, run, name):
    with deployment.admin.lock(name) as hold:
        first = hold.fence
        process = run("echo $LOCKSTEP_FENCE; sleep 7; exit 3", "--owner", 'build "812"')
        wait_until(lambda: deployment.admin.get(name).waiters)
        time.sleep(11)
    fence = read_fence(process)
    time.sleep(5.5)
    (holder,) = deployment.admin.get(name).holders
    assert (holder.fence, holder.client_id) == (fence, 'build "812"') and fence > first
    finish(process, 3, f'waiting for {name}: held by "{deployment.admin.id}"')
    assert deployment.admin.get(name).holders == []


@pytest.mark.parametrize("wait", ["--try", "--wait 0", "--wait 1", "--wait=1s500ms"])
def test_busy_lock_names_its_holder(deployment, run, name, wait):
    with deployment.admin.lock(name):
        assert finish(run(WORK, *wait.split()), 75, f'is busy: held by "{deployment.admin.id}"') == ""


@pytest.mark.parametrize("option", ["--wait", "--min-hold"])
def test_invalid_duration_is_rejected(run, option):
    for duration in ("", "-1", "1.5s", "5x", "1m30", "86401", "1d1ms", "25h", "1441m", "9" * 30, "$(true)"):
        assert finish(run(WORK, option, duration), 2, f"{option} must be a duration from 0s to 24h") == ""


def test_min_hold_outlasts_the_command(deployment, run, name):
    options = ["--try", "--min-hold", "1h08m", "--"]
    assert finish(run("echo ran", after_name=options), 0) == "ran\n"
    (delay,) = deployment.admin.get(name).delays
    assert 67 * 60 < delay.remaining < 69 * 60
    assert finish(run("echo ran", after_name=options), 75, "min-hold") == ""


def test_try_survives_a_restart_of_its_proxy(deployment, run):
    deployment.kill("proxy1")
    process = run("true", "--try", PROXY=deployment.proxies[1])
    failure = process.stderr.readline()
    deployment.start_proxy(1)
    assert "acquire-lease failed" in failure
    finish(process, 0)


def test_timeout_names_a_missing_leader(deployment, run):
    for i in (2, 3):
        deployment.kill(f"node{i}")
    try:
        process = run("true", "--wait", "1", PROXY=deployment.proxies[1])
        _, errors = process.communicate(timeout=30)
    finally:
        for i in (2, 3):
            deployment.start_node(i)
        deployment.leaders()
    first, *_, last = errors.splitlines()
    assert process.returncode == 69, errors
    assert "responds, but reaches no leader" in first and "responds, but reaches no leader" in last, errors
    assert "timed out" not in errors


@pytest.mark.parametrize("status", [200, 401, 404, 410])
def test_balancers_own_response_is_retried(deployment, run, name, status):
    refused = set()
    tls = ssl.create_default_context(cafile=deployment.ca)

    class Balancer(http.server.BaseHTTPRequestHandler):
        """Answers the first call of each method itself."""

        def do_POST(self):
            body = self.rfile.read(int(self.headers["content-length"]))
            if self.path not in refused:
                refused.add(self.path)
                self.send_error(status)
                return
            request = urllib.request.Request(f"https://{deployment.balancer}{self.path}", body, self.headers)
            with urllib.request.urlopen(request, timeout=30, context=tls) as reply:
                self.send_response(reply.status)
                self.end_headers()
                self.wfile.write(reply.read())

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Balancer) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            process = run("sleep 5", ttl=9, PROXY=f"http://127.0.0.1:{server.server_port}", TLS_CA="")
            finish(process, 0, f"HTTP {status}")
        finally:
            server.shutdown()
    assert len(refused) == 3 and deployment.admin.get(name).holders == []


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_signal_leaves_the_queue_and_releases_the_lock(deployment, run, name, number):
    holder = run(WORK, ttl=15)
    read_fence(holder)
    waiter = run(WORK)
    wait_until(lambda: deployment.admin.get(name).waiters)
    code = -number if number == signal.SIGINT else 128 + number
    started = time.monotonic()
    waiter.send_signal(number)
    assert finish(waiter, code) == "" and time.monotonic() - started < 5
    assert deployment.admin.get(name).waiters == []
    holder.send_signal(number)
    finish(holder, code)
    assert deployment.admin.get(name).holders == []


@pytest.mark.parametrize("is_waiting", [False, True])
def test_ctrl_c_ends_the_calling_script(deployment, run, name, is_waiting):
    with deployment.admin.lock(name) if is_waiting else contextlib.nullcontext():
        caller = run("echo $LOCKSTEP_FENCE; exec sleep 100", setup='"$@"; echo next step; exit')
        wait_until(lambda: deployment.admin.get(name).waiters if is_waiting else read_fence(caller))
        os.killpg(caller.pid, signal.SIGINT)
        assert finish(caller, -signal.SIGINT) == ""
    state = deployment.admin.get(name)
    assert state.holders == state.waiters == []


def test_exit_code_130_is_no_interrupt(run):
    finish(run("exit 130"), 130)


def test_waiter_backs_off_and_logs_little_during_an_outage(run):
    calls = []

    class Down(socketserver.BaseRequestHandler):
        def handle(self):
            calls.append(time.monotonic())
            # An orderly close gives curl the same error every time.
            self.request.shutdown(socket.SHUT_WR)
            self.request.makefile("rb").read()

    with socketserver.TCPServer(("127.0.0.1", 0), Down) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            address = f"127.0.0.1:{server.server_address[1]}"
            process = run("true", "--wait", "65", PROXY=f"{address},{address}")
            errors = process.communicate(timeout=90)[1]
        finally:
            server.shutdown()
    # Each proxy is named at once and after a minute.
    assert process.returncode == 69 and errors.count("acquire-lease failed") == 4, errors
    pauses = [(earlier - calls[0], later - earlier) for earlier, later in itertools.pairwise(calls)]
    # Until its place in the queue has expired, the waiter keeps its pace.
    assert all(pause < 2.5 for at, pause in pauses if at < 28), pauses
    late = [pause for at, pause in pauses if 32 < at < 60]
    assert max(late) < 5, pauses
    # It pauses for long only once it has tried every proxy.
    assert all((one >= 3) != (other >= 3) for one, other in itertools.pairwise(late)), pauses


def test_another_error_of_the_same_proxy_is_logged(run):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(20)
        process = run("true", "--wait", "3", PROXY=f"127.0.0.1:{listener.getsockname()[1]}")
        listener.accept()[0].close()
    assert re.search(r"acquire-lease failed .*curl: \(7\)", process.communicate(timeout=30)[1])


def test_command_keeps_the_lock_while_it_shuts_down(deployment, run, name):
    process = run("trap 'sleep 7; exit 0' TERM; " + WORK)
    fence = read_fence(process)
    process.terminate()
    time.sleep(5.5)
    assert deployment.admin.check(name, fence)
    # The command exits with 0, but leaves its child running.
    finish(process, 76, "stopping its remaining processes")


@pytest.mark.parametrize("force", [False, True])
def test_revoke_stops_the_work(deployment, run, name, force):
    process = run(WORK)
    read_fence(process)
    (holder,) = deployment.admin.get(name).holders
    assert deployment.admin.revoke(name, holder.token, holder.session, force=force)
    finish(process, 76, "revoked" if force else "asked for its release")
    assert deployment.admin.get(name).holders == []


@pytest.mark.parametrize("fault", ["frozen proxy", "stopped script", "killed script"])
def test_work_stops_before_the_next_grant(deployment, run, name, fault):
    process = run(WORK, PROXY=deployment.proxies[1])
    read_fence(process)
    if fault == "killed script":
        os.killpg(process.pid, signal.SIGKILL)
    victim = deployment.processes["proxy1"] if fault == "frozen proxy" else process
    with paused(victim), deployment.admin.lock(name, timeout=30):
        assert_work_has_ended(process)
    finish(process, -signal.SIGKILL if fault == "killed script" else 76)


def test_fails_over_with_a_client_certificate(deployment, run):
    certs, proxies = deployment.directory / "certs", deployment.proxies
    credentials = {"TOKEN_FILE": "", "TLS_CERT": certs / "shop.crt", "TLS_KEY": certs / "shop.key"}
    addresses = f"127.0.0.1:1,{proxies[1]},https://{proxies[2]}"
    process = run("echo $LOCKSTEP_FENCE; sleep 8", "--wait", "0", ttl=7, PROXY=addresses, **credentials)
    read_fence(process)
    with paused(deployment.processes["proxy1"]):
        finish(process, 0, f"renew-lease failed at https://{proxies[1]}")


def last_line(process, code):
    output, errors = process.communicate(timeout=30)
    assert (process.returncode, output) == (code, "") and "hunter2" not in errors, errors
    return errors.splitlines()[-1]


def test_errors_omit_misplaced_secrets(run):
    for variables in [
        {"TOKEN_FILE": "hunter2"},
        {"TLS_KEY": "hunter2"},
        {"PROXY": "https://user:hunter2@127.0.0.1:1"},
        {"PROXY": f"http://user:hunter2@{NOT_LOOPBACK}:1"},
    ]:
        (variable,) = variables
        assert f"LOCKSTEP_{variable} must" in last_line(run(WORK, "--wait", "0", **variables), 2)


def test_last_line_explains_a_failure(deployment, run, tmp_path):
    for arguments in ("ca other", "client shop"):
        subprocess.run([BINARY, "cert", *arguments.split()], cwd=tmp_path, check=True)
    other, proxies = tmp_path / "certs", ",".join(deployment.proxies.values())
    for variables, message in [
        ({"TLS_CA": other / "ca.crt"}, "certificate problem"),
        ({"TLS_CERT": other / "shop.crt", "TLS_KEY": other / "shop.key"}, "alert"),
        ({"TLS_CA": ""}, "set LOCKSTEP_TLS_CA"),
        ({"TOKEN_FILE": "", "AUTH_TOKEN": "hunter2"}, "check LOCKSTEP_TOKEN_FILE"),
        ({"TOKEN_FILE": "/dev/null"}, "the token is missing"),
    ]:
        assert message in last_line(run(WORK, PROXY=proxies, **variables), 77)
    assert "unavailable: curl: (7)" in last_line(run(WORK, "--wait", "0", PROXY="127.0.0.1:1"), 69)


def test_client_port_gets_a_hint_and_is_retried(deployment, run):
    node = deployment.nodes[1]
    for ca in (deployment.ca, ""):
        assert "client port" in last_line(run(WORK, "--wait", "1", PROXY=node, TLS_CA=ca), 69)
    finish(run("true", PROXY=f"{node},{deployment.balancer}"), 0, "client port")


def test_tls_alert_that_rejects_no_certificate_is_retried(run):
    class Overloaded(socketserver.BaseRequestHandler):
        def handle(self):
            self.request.recv(65536)
            # A TLS record with the fatal alert internal_error.
            self.request.sendall(bytes([21, 3, 3, 0, 2, 2, 80]))

    with socketserver.TCPServer(("127.0.0.1", 0), Overloaded) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            finish(run(WORK, "--wait", "1", PROXY=f"127.0.0.1:{server.server_address[1]}"), 69, "internal error")
        finally:
            server.shutdown()


def test_token_comes_from_the_file_or_else_the_variable(deployment, run):
    finish(run("true", TOKEN_FILE="", AUTH_TOKEN=deployment.token), 0)
    finish(run("true", AUTH_TOKEN="hunter2"), 0)
    plaintext = {"PROXY": f"http://{NOT_LOOPBACK}:1", "TLS_CA": ""}
    finish(run("true", TOKEN_FILE="", AUTH_TOKEN="hunter2", **plaintext), 2, "without TLS")


def test_command_keeps_its_stderr(run):
    finish(run("echo 'with-lock: from the command' >&2; kill -KILL $$"), 137, "from the command")


def test_waiter_survives_a_token_rotation(deployment, run, name, tmp_path):
    token_file = tmp_path / "token"
    subprocess.run([BINARY, "token", "create", tmp_path / "unknown"], check=True)
    token_file.write_text(deployment.token)
    with deployment.admin.lock(name):
        process = run("true", TOKEN_FILE=token_file)
        wait_until(lambda: deployment.admin.get(name).waiters)
        for content, message in [("", "cannot reload"), ((tmp_path / "unknown").read_text(), "not in the policy")]:
            token_file.write_text(content)
            assert any(message in line for line in process.stderr)
        token_file.write_text(deployment.token)
    finish(process, 0)


def test_command_does_not_run_without_the_lock(run):
    for process, code, message in [
        (run(WORK, TOKEN_FILE=""), 77, ""),
        (run(WORK, "--wait", "1", PROXY="127.0.0.1:1"), 69, "unavailable"),
        (run(WORK, PROXY=f"http://{NOT_LOOPBACK}:7410", TLS_CA=""), 2, "without TLS"),
        (run(WORK, "--timeout", "1"), 2, "the options are --wait"),
        (run(WORK, "--try", "--wait", "1"), 2, "cannot be used with"),
        (run(WORK, "--try=no"), 2, "takes no value"),
        (run(WORK, ttl="4999ms"), 2, "5s to 24h"),
        (run(WORK, "--owner", "x" * 200), 2, ""),
    ]:
        assert finish(process, code, message) == ""


def test_jobs_spread_over_their_proxies(deployment, run):
    def has_tried_dead_proxy():
        process = run("true", PROXY=f"127.0.0.1:1,{deployment.balancer}", KEEP_PROXY_ORDER="")
        errors = process.communicate(timeout=30)[1]
        assert process.returncode == 0, errors
        return "127.0.0.1:1:" in errors

    first = has_tried_dead_proxy()
    assert any(has_tried_dead_proxy() != first for _ in range(30))
    finish(run("true", KEEP_PROXY_ORDER="yes"), 2, "true or false")


def test_truncated_token_costs_no_lock(deployment, run, tmp_path):
    token_file = tmp_path / "token"
    token_file.write_text(deployment.token)
    process = run("echo $LOCKSTEP_FENCE; sleep 7", TOKEN_FILE=token_file)
    read_fence(process)
    token_file.write_text(deployment.token[:34])
    assert process.communicate(timeout=30)[1].count("cannot reload the token file") == 1
    assert process.returncode == 0


@pytest.fixture
def full_pipe():
    """A descriptor on which every write blocks."""
    reader, writer = os.pipe()
    os.write(writer, bytes(fcntl.fcntl(writer, fcntl.F_GETPIPE_SZ)))
    yield writer
    os.close(reader)
    os.close(writer)


def test_blocked_stderr_delays_no_renewal_or_release(deployment, run, name, full_pipe):
    proxies = f"{deployment.proxies[1]},{deployment.proxies[2]}"
    process = run("echo $LOCKSTEP_FENCE; sleep 8; exit 3", ttl=7, stderr=full_pipe, PROXY=proxies)
    assert process.stdout.readline()
    with paused(deployment.processes["proxy1"]):
        assert process.wait(20) == 3
    assert deployment.admin.get(name).holders == []


def test_blocked_stderr_delays_no_report_of_a_loss(deployment, run, name, full_pipe):
    process = run(WORK, stderr=full_pipe)
    assert process.stdout.readline()
    (holder,) = deployment.admin.get(name).holders
    deployment.admin.revoke(name, holder.token, holder.session, force=True)
    assert process.wait(10) == 76


@contextlib.contextmanager
def without_new_processes(process):
    """Makes every fork in the session of a process fail for a block. Needs root."""
    root = pathlib.Path("/sys/fs/cgroup/pids" if os.path.isdir("/sys/fs/cgroup/pids") else "/sys/fs/cgroup")
    group = root / f"lockstep-test-{process.pid}"

    def move(pids, target):
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                if os.getsid(int(pid)) == process.pid:
                    (target / "cgroup.procs").write_text(pid)

    group.mkdir()
    try:
        (group / "pids.max").write_text("0")
        move(filter(str.isdigit, os.listdir("/proc")), group)
        yield
    finally:
        move((group / "cgroup.procs").read_text().split(), root)
        group.rmdir()


def test_brief_shortage_of_processes_costs_no_lock(run):
    process = run("echo $LOCKSTEP_FENCE; exec sleep 12", ttl=10)
    read_fence(process)
    time.sleep(2.5)
    with without_new_processes(process):
        time.sleep(2)
    finish(process, 0)


def test_work_stops_in_time_during_a_shortage_of_processes(deployment, run, name):
    process = run("echo $LOCKSTEP_FENCE; trap '' TERM; exec sleep 100")
    read_fence(process)
    time.sleep(0.5)
    with without_new_processes(process), deployment.admin.lock(name, timeout=30):
        assert_work_has_ended(process)
    finish(process, 76)


def test_path_with_an_equals_sign_is_run(run, tmp_path):
    job = tmp_path / "date=2027-01-01"
    job.write_text("#!/bin/sh\necho done\nexit 3\n")
    job.chmod(0o755)
    assert finish(run([job]), 3) == "done\n"
    for command, code in [(tmp_path / "a=b", 127), (tmp_path, 126), ("--missing", 127), ("exit", 127)]:
        assert run([command], after_name=["--"]).wait(30) == code


# These include the names of all of the script's variables, except for the two that have its own prefix.
SCRIPT_WORDS = sorted(set(re.findall(r"\b(?!with_lock_)([a-z_]+|USAGE|BUSY|LOST|WATCHDOG)\b", SCRIPT.read_text())))
SHELL_OPTIONS = "allexport:errexit:errtrace:functrace:keyword:monitor:noclobber:noglob:nounset:pipefail"


@pytest.mark.parametrize(
    "exports",
    [
        dict.fromkeys(SCRIPT_WORDS, "it's\n$x") | {"https_proxy": "", "all_proxy": ""},
        {"BASH_FUNC_log%%": "() {  echo mine\n}", "not.a.name": "1", "TMOUT": "1"},
        {"SHELLOPTS": f"braceexpand:hashall:interactive-comments:{SHELL_OPTIONS}"},
        {"SHELLOPTS": "braceexpand:hashall:interactive-comments:verbose:xtrace"},
        {"BASHOPTS": "expand_aliases:extglob:failglob:inherit_errexit:lastpipe:nocasematch:nullglob:xpg_echo"},
        {"POSIXLY_CORRECT": "1"},
    ],
    ids=["variables", "functions", "options", "tracing", "bash options", "posix"],
)
def test_command_gets_the_environment_of_the_caller(deployment, run, name, exports):
    def environment(output):
        variables = dict(entry.split("=", 1) for entry in output.split("\0")[:-1])
        return {key: value for key, value in variables.items() if not re.match("LOCKSTEP_|_$|SHLVL$", key)}

    # Any shell script changes a few variables.
    plain = {"PATH": os.environ["PATH"], **exports}
    expected = subprocess.run(["bash", "-c", "exec env -0"], env=plain, capture_output=True, text=True).stdout
    with deployment.admin.lock(name):
        process = run(["env", "-0"], exports=exports, PROXY=f"127.0.0.1:1,{deployment.balancer}")
        wait_until(lambda: deployment.admin.get(name).waiters)
        time.sleep(1.5)
    output, errors = process.communicate(timeout=30)
    assert process.returncode == 0 and deployment.token not in errors, errors
    assert environment(output) == environment(expected)
    assert deployment.admin.get(name).holders == []


def test_command_inherits_only_the_standard_descriptors(run):
    assert finish(run("ls /proc/$$/fd; true"), 0).split() == ["0", "1", "2"]


@pytest.mark.parametrize(
    "setup",
    ['ulimit -n 2048; for fd in {3..254} {256..1100}; do eval "exec $fd< /dev/null"; done', "exec <&- >&- 2>&-"],
    ids=["many", "none"],
)
def test_any_number_of_descriptors_can_be_inherited(deployment, run, name, setup):
    assert run("sleep 3; exit 3", setup=setup).wait(30) == 3
    assert deployment.admin.get(name).holders == []


def test_system_cas_are_not_trusted_beside_the_configured_one(deployment, run, tmp_path):
    subprocess.run([BINARY, "cert", "ca", "stranger", "--dir", tmp_path / "stranger"], check=True)
    system = tmp_path / "system"
    system.mkdir()
    (system / "ca-certificates.crt").write_text(deployment.ca.read_text())
    subprocess.run(["openssl", "rehash", system], check=True)
    process = run("true", "--try", setup=f"mount --bind {system} /etc/ssl/certs", TLS_CA=tmp_path / "stranger/ca.crt")
    assert process.wait(30) == 77


def find_watchdog(script, work):
    children = map(int, pathlib.Path(f"/proc/{script}/task/{script}/children").read_text().split())
    return next(child for child in children if child != work and os.getpgid(child) == child)


def test_work_stops_if_the_watchdog_is_killed(deployment, run, name):
    process = run("echo $$; trap '' TERM; exec sleep 100", ttl=30)
    os.kill(find_watchdog(process.pid, int(process.stdout.readline())), signal.SIGKILL)
    finish(process, 76, "watchdog")
    assert deployment.admin.get(name).holders == []


def test_stopped_watchdog_is_continued(deployment, run, name):
    process = run("echo $$; exec sleep 100", PROXY=deployment.proxies[1])
    os.kill(find_watchdog(process.pid, int(process.stdout.readline())), signal.SIGSTOP)
    with paused(deployment.processes["proxy1"]), deployment.admin.lock(name, timeout=30):
        assert_work_has_ended(process)
    finish(process, 76)


def test_closed_stderr_does_not_become_the_script(run):
    assert run("readlink /proc/$$/fd/2", setup="exec 2>&-").communicate(timeout=30)[0] == "/dev/null\n"


def is_alive(pid):
    with contextlib.suppress(OSError):
        return pathlib.Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    return False


@pytest.mark.parametrize(
    "stop",
    ["signal", "reload", "revoke", "forced revoke", "killed script", "killed watchdog", "signal and killed watchdog"],
)
@pytest.mark.parametrize("launcher", ["setsid sh", "timeout 100 sh", "su nobody -s /bin/sh"])
def test_stop_ends_other_groups_but_spares_daemons(deployment, run, name, launcher, stop):
    daemon = "setsid -f sh -c 'echo $$; exec sleep 100 > /dev/null 2>&1' | cat"
    worker = """sh -c 'trap "" TERM; echo $$; exec sleep 100'; true"""
    process = run(["bash", "-c", f'echo $$; {daemon}; {launcher} -c "$0" 2> /dev/null; true', worker])
    command, daemon, worker = (read_fence(process) for _ in range(3))
    (holder,) = deployment.admin.get(name).holders
    if stop == "signal":
        process.terminate()
    elif stop == "reload":
        # `su` blocks this signal, but the shell above it dies.
        process.send_signal(signal.SIGUSR1)
    elif stop == "signal and killed watchdog":
        watchdog = find_watchdog(process.pid, command)
        process.terminate()
        time.sleep(3)
        os.kill(watchdog, signal.SIGKILL)
    elif stop == "killed script":
        os.killpg(process.pid, signal.SIGKILL)
    elif stop == "killed watchdog":
        os.kill(find_watchdog(process.pid, command), signal.SIGKILL)
    else:
        deployment.admin.revoke(name, holder.token, holder.session, force=stop == "forced revoke")
    if stop == "forced revoke":
        process.wait(30)
    with deployment.admin.lock(name, timeout=30):
        assert not is_alive(worker)
    assert is_alive(daemon)
    os.kill(daemon, signal.SIGKILL)


@pytest.mark.parametrize("end", ["exit $?", "kill -KILL $$", "exit 128"])
@pytest.mark.parametrize("launcher", ["setsid -fw sh", "su nobody -s /bin/sh"])
def test_work_behind_a_killed_launcher_ends_with_a_killed_command(deployment, run, name, launcher, end):
    # Any failure stops the work behind `su`.
    is_su = launcher.startswith("su ")
    # Like `pg_ctl start`, the daemon's parent stays for a while.
    daemon = "sh -c 'setsid sleep 100 > /dev/null 2>&1 & echo $!; sleep 1'"
    worker = "echo $PPID; echo $$; exec sleep 100 > /dev/null"
    process = run(["bash", "-c", f'exec 2> /dev/null; {daemon}; {launcher} -c "$0"; {end}', worker])
    daemon, launcher, worker = (read_fence(process) for _ in range(3))
    # The watchdog must have seen the worker, and forgotten the daemon.
    time.sleep(3)
    os.kill(launcher, signal.SIGKILL)
    with deployment.admin.lock(name, timeout=30):
        survivors = [pid for pid in (daemon, worker) if is_alive(pid)]
    for pid in survivors:
        os.kill(pid, signal.SIGKILL)
    is_killed = end != "exit 128"
    assert survivors == ([daemon] if is_killed or is_su else [daemon, worker])
    finish(process, 137 if is_killed else 128)


def test_signals_other_than_interrupts_reach_only_the_command(run):
    names = ["HUP", "USR1", "USR2", "ALRM", "TERM"]
    process = run(f"""trap 'echo trapped' {" ".join(names)}; sleep 4 & echo 1
        until wait $!; do kill -0 $! || exit 1; done""")
    read_fence(process)
    for signal_name in names:
        process.send_signal(signal.Signals[f"SIG{signal_name}"])
        assert process.stdout.readline() == "trapped\n"
    finish(process, 0)


@pytest.mark.parametrize("is_revoked", [False, True])
def test_remaining_processes_get_one_sigterm_and_keep_the_lock(deployment, run, name, is_revoked):
    worker = "trap 'echo term' TERM; echo $LOCKSTEP_FENCE; sleep 100 & wait; sleep 3; echo done"
    process = run(["bash", "-c", 'sh -c "$0" 2> /dev/null; true', worker])
    read_fence(process)
    (holder,) = deployment.admin.get(name).holders
    if is_revoked:
        deployment.admin.revoke(name, holder.token, holder.session)
    else:
        process.terminate()
    assert finish(process, 76 if is_revoked else 143) == "term\ndone\n"


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_signal_ends_a_stopped_command(run, number):
    process = run("trap 'exit 3' INT TERM HUP; kill -TTIN $$; sleep 100")
    assert "the command is stopped" in process.stderr.readline()
    process.send_signal(number)
    finish(process, 3)


# The script cannot signal this command, as with `sudo`. With `hidepid`, it cannot see it either.
FOREIGN = ["setpriv", "--reuid", "65534", "sh", "-c", "echo $$; exec sleep 100"]
CONFINE = 'set -- setpriv --regid 65534 --clear-groups --bounding-set -kill,-sys_ptrace "$@"'


@pytest.mark.parametrize("setup", [CONFINE, f"mount -t proc -o hidepid=2 proc /proc; {CONFINE}"], ids=["seen", "hidden"])
def test_lock_outlasts_a_command_that_cannot_be_signalled(deployment, run, name, setup):
    process = run(FOREIGN, setup=setup)
    command = read_fence(process)
    time.sleep(6)
    assert deployment.admin.get(name).holders
    os.kill(command, signal.SIGKILL)
    finish(process, 137)

    process = run(["bash", "-c", '"$@" & sleep 1; exit 255', "bash", *FOREIGN], setup=setup)
    survivor = read_fence(process)
    assert "stopping its remaining processes" in process.stderr.readline()
    assert "SIGKILL has not ended" in process.stderr.readline()
    time.sleep(6)
    assert deployment.admin.get(name).holders
    os.kill(survivor, signal.SIGKILL)
    finish(process, 255)


def test_lock_is_not_released_beside_a_survivor(deployment, run, name):
    process = run(["bash", "-c", '"$@" & sleep 1; exit 255', "bash", *FOREIGN], ttl=30, setup=CONFINE)
    survivor = read_fence(process)
    assert process.wait(90) == 76
    os.kill(survivor, signal.SIGKILL)
    finish(process, 76, "may still be running")
    assert deployment.admin.get(name).holders


def test_zombies_are_not_taken_for_hidden_processes(run):
    # The first process of the namespace reaps only its own child.
    init = "python3 -c 'import subprocess, sys; sys.exit(subprocess.call(sys.argv[1:]))'"
    hide = """sh -c 'mount -t proc -o hidepid=2 proc /proc && exec "$@"' sh"""
    setup = f'{CONFINE}; set -- unshare --pid --fork --kill-child {hide} {init} "$@"'
    finish(run("(sleep 0.2 &); sleep 1", setup=setup), 0)


def test_other_processes_do_not_delay_a_kill(deployment, run, name):
    crowd = ["bash", "-c", "for _ in {1..8000}; do sleep 200 & done; echo; wait"]
    with subprocess.Popen(crowd, stdout=subprocess.PIPE, start_new_session=True) as others:
        try:
            others.stdout.readline()
            process = run("""setsid sh -c 'trap "" TERM; echo $$; exec sleep 100'; true""")
            worker = read_fence(process)
            with paused(process), deployment.admin.lock(name, timeout=30):
                assert not is_alive(worker)
        finally:
            os.killpg(others.pid, signal.SIGKILL)


def test_burst_of_signals_costs_no_lock(run):
    # Short-lived processes exit while the script reads their status.
    process = run("trap '' HUP; echo $LOCKSTEP_FENCE; while ((SECONDS < 12)); do true | true | true; done")
    read_fence(process)
    end = time.monotonic() + 8
    while time.monotonic() < end:
        process.send_signal(signal.SIGHUP)
        time.sleep(0.005)
    finish(process, 0)


def test_nested_lock_names_its_parent_as_the_obstacle(run, name):
    finish(run([SCRIPT, name, "--try", "true"]), 75, "its own parent")
