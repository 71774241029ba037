"""The periodic job of docs/guide/recipes.md, which needs this suite's outages."""

import re
import subprocess
import time

from cluster import BINARY, DOCS, NODES, clean_environment

PAGE = DOCS / "guide/recipes.md"


def test_periodic_job_runs_once_per_period_through_an_outage(documented_cluster, tmp_path):
    cluster = documented_cluster
    script = re.search(r"```sh\n(.*?)```", PAGE.read_text(), re.DOTALL)[1]
    (tmp_path / "lockstep").symlink_to(BINARY)
    for program, text in {"report.sh": 'echo "$1" >> runs', "date": 'exec /bin/date -d "$NOW" "$@"'}.items():
        (tmp_path / program).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / program).chmod(0o755)
    environment = clean_environment() | {
        "PATH": f"{tmp_path}:/usr/bin:/bin",
        "LOCKSTEP_ENDPOINTS": cluster.join(NODES),
        "LOCKSTEP_TLS_CA": cluster.directory / "certs/ca.crt",
        "LOCKSTEP_TLS_CERT": cluster.directory / "certs/shop.crt",
        "LOCKSTEP_TLS_KEY": cluster.directory / "certs/shop.key",
    }

    def start_hosts(now):
        variables = environment | {"NOW": f"2026-01-01 {now}"}
        return [subprocess.Popen(["timeout", "90", "sh", "-c", script], cwd=tmp_path, env=variables) for _ in range(3)]

    def exit_codes(hosts):
        return sorted(host.wait() for host in hosts)

    assert exit_codes(start_hosts("03:00")) == [0, 75, 75]
    with cluster.killed(*NODES):
        late = start_hosts("03:59")
        due = start_hosts("04:00")
        # Longer than the default timeout.
        time.sleep(12)
    assert exit_codes(late) == [75, 75, 75]
    assert exit_codes(due) == [0, 75, 75]
    assert (tmp_path / "runs").read_text().split() == ["2026-01-01T03", "2026-01-01T04"]
