"""The secrets of the `curl` examples. `server/lockstep/tests/fencing/scripts.rs` checks how they hold a lease."""

import json
import re
import subprocess
from pathlib import Path

import pytest

from cluster import DOCS, PROXIES, Cluster, clean_environment, with_files


@pytest.mark.parametrize("page", ["../README.md", "guide/proxy.md"])
def test_lease_keys_differ_although_the_kernel_uuid_is_constant(page: str, tmp_path: Path) -> None:
    uuid = tmp_path / "uuid"
    uuid.write_text("6f1c1b0e-5a53-4f0c-9d55-0c2f6a1de001\n")
    assignments = re.findall(r"(?m)^(?:\$ )?(KEY=.*)", (DOCS / page).read_text())
    assert assignments
    for assignment in assignments:
        command = with_files({"/proc/sys/kernel/random/uuid": uuid}, ["sh", "-c", f'{assignment}\necho "$KEY"'])
        assert subprocess.check_output(command) != subprocess.check_output(command), assignment


def test_bearer_token_is_in_no_argument(documented_cluster: Cluster) -> None:
    cluster = documented_cluster
    [example] = re.findall(r"(?s)```sh\n([^`]*billing\.token.*?)\ngrpcurl", (DOCS / "guide/proxy.md").read_text())
    script = example.replace("locks.example.com:7410", cluster.addresses[PROXIES[0]])
    environment = clean_environment() | {"no_proxy": "*"}
    # The trace has the arguments of every command.
    done = subprocess.run(["sh", "-xc", script], cwd=cluster.directory, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert json.loads(done.stdout)["holders"] == []
    assert (cluster.directory / "billing.token").read_text().strip() not in done.stderr
