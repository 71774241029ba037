"""The guide's recipes for Celery beat and APScheduler, with three replicas and a shorter period."""

import contextlib
import os
import re
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

import pytest

from conftest import BINARY, example, wait_until
from lockstep.testing import Server
from test_frameworks import serving

PERIOD = 6

# A run records its first row. If the file `stall` exists, it then keeps writing.
SHOP = """
import os, time

def rows_of(period):
    is_stalled = os.path.exists("../stall")
    if is_stalled:
        os.remove("../stall")
    yield f"{period} {os.getpgrp()} {int(is_stalled)}"
    for _ in range(600 if is_stalled else 0):
        time.sleep(0.1)
        yield None

def write(row, fence):
    if row:
        with open("../runs", "a") as runs:
            runs.write(f"{row} {fence}\\n")
"""
COMMANDS = {
    "apscheduler": ["python scheduler.py"],
    "celery": ["celery --app tasks beat", "celery --app tasks worker --concurrency 2"],
}


class Run(NamedTuple):
    period: int
    process_group: int
    is_stalled: int
    fence: int


def install(replica: Path) -> None:
    replica.mkdir()
    (replica / "shop.py").write_text(SHOP)
    for name, hourly, faster in [
        ("report.py", "3600", str(PERIOD)),
        # A crontab has no seconds. These ticks are not aligned, and send several duplicates per period.
        ("tasks.py", "crontab(minute=0)", str(PERIOD / 2)),
        ("scheduler.py", "minute=0", "second=f'*/{PERIOD}'"),
    ]:
        code = example(f"# {name}")
        assert hourly in code
        # A killed holder must not block many periods.
        (replica / name).write_text(code.replace(hourly, faster).replace("ttl=60", "ttl=10"))


@pytest.fixture(autouse=True)
def documented_policy(server: Server, tmp_path: Path) -> None:
    """Give the server's clients the namespaces and quotas of the tenant `shop` in docs/ops/security.md."""
    guide = (Path(__file__).parents[3] / "docs/ops/security.md").read_text()
    [shop] = re.findall(r'(?s)policy.toml <<EOF\n(.*?)\[principals."token:billing"\]', guide)
    token_hash = subprocess.check_output([BINARY, "token", "create", "ops"], cwd=tmp_path, text=True).strip()
    # The tests also revoke, which needs `admin`.
    policy = shop.replace("cert:shop", "anonymous").replace("lock = ", "admin = ")
    policy += f'[principals."token:ops"]\ntokens = ["{token_hash}"]\ncluster_admin = true\n'
    (tmp_path / "policy.toml").write_text(policy)
    subprocess.run([BINARY, "policy", "apply", "policy.toml", "--token-file=ops"], cwd=tmp_path, check=True)


def test_hourly_and_daily_jobs_fit_the_documented_policy(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(
        "rows_of = lambda period: ['hourly']\nwrite = lambda row, fence: print(row)"
    )
    hourly = example("# report.py") + "run_report(current_period())\n"
    daily = "day = 1\nsend_report = lambda: print('daily')\n" + example("min_hold=86_400")
    output = subprocess.check_output([sys.executable, "-c", hourly + daily], cwd=tmp_path, text=True)
    assert output.split() == ["hourly", "daily"]


@pytest.mark.parametrize("periods_held", [3, 1], ids=["hourly", "daily"])
def test_duplicate_that_outlasts_the_min_hold_is_skipped(tmp_path: Path, periods_held: int) -> None:
    (tmp_path / "shop.py").write_text(
        "rows_of = lambda period: [period]\nwrite = lambda row, fence: print(row)"
    )
    report = example("# report.py").replace("3600", "1").replace("3 * PERIOD", str(periods_held))
    duplicate = f"""
current_period = lambda: 0
run_report(0)
time.sleep({periods_held} + 1)
current_period = lambda: {periods_held}
run_report(0)
"""
    output = subprocess.check_output([sys.executable, "-c", report + duplicate], cwd=tmp_path, text=True)
    assert output.split() == ["0"]


@pytest.mark.parametrize("step", ["claim", "job"])
def test_run_survives_an_outage_of_15_seconds(
    server: Server, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    written: list[str] = []
    may_finish = threading.Event()

    def rows_of(period: int) -> Iterator[str]:
        yield "first"
        may_finish.wait(60)
        yield "last"

    shop = SimpleNamespace(rows_of=rows_of, write=lambda row, fence: written.append(row))
    monkeypatch.setitem(sys.modules, "shop", shop)
    code = example("# report.py") + "current_period = lambda: 0\nrun_report(0)"
    with ThreadPoolExecutor() as threads:
        if step == "job":
            run = threads.submit(exec, code, {})
            wait_until(lambda: written)
        with server.outage():
            if step == "claim":
                run = threads.submit(exec, code, {})
            time.sleep(15)
            may_finish.set()
        run.result()
    assert written == ["first", "last"]


@pytest.mark.timeout(300)
@pytest.mark.parametrize("framework", COMMANDS)
def test_each_period_runs_once_despite_a_lost_lock_and_a_killed_holder(
    server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, framework: str
) -> None:
    def runs() -> list[Run]:
        return [Run(*map(int, line.split())) for line in (tmp_path / "runs").read_text().splitlines()]

    def wait_for_runs(count: int) -> None:
        total = len(runs()) + count
        wait_until(lambda: len(runs()) >= total, 90)

    def stall_next_run() -> Run:
        earlier = len(runs())
        (tmp_path / "stall").touch()
        wait_until(lambda: any(run.is_stalled for run in runs()[earlier:]))
        return runs()[-1]

    (tmp_path / "runs").touch()
    with contextlib.ExitStack() as stack:
        if framework == "celery":
            stack.enter_context(serving(tmp_path, "redis-server --port 0 --unixsocket redis"))
            wait_until((tmp_path / "redis").exists)
            monkeypatch.setenv("CELERY_BROKER_URL", "redis+socket:///proc/self/cwd/../redis")
        replica_of = {}
        for name in "abc":
            install(tmp_path / name)
            for command in COMMANDS[framework]:
                process = stack.enter_context(serving(tmp_path / name, command))
                replica_of[process.pid] = tmp_path / name
        wait_for_runs(2)

        log = replica_of[stall_next_run().process_group] / "log"
        server.revoke("/ls/shop-jobs/report")
        wait_until(lambda: "LockLostError" in log.read_text())

        holder = replica_of[stall_next_run().process_group]
        for group, replica in replica_of.items():
            if replica == holder:
                os.killpg(group, signal.SIGKILL)
        wait_for_runs(3)

    periods = sorted(run.period for run in runs())
    assert periods == list(range(periods[0], periods[-1] + 1))
    fences = [run.fence for run in runs()]
    assert fences == sorted(set(fences))
