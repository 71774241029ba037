"""The systemd units of docs/guide/shell.md."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

GUIDE = (Path(__file__).parents[3] / "docs/guide/shell.md").read_text()
UNITS = re.findall(r"(?s)```ini\n(.*?)```", GUIDE)


def test_no_unit_waits_for_a_notification() -> None:
    assert [re.findall(r"(?m)^Type=(.*)", unit) for unit in UNITS] == [["exec"], ["oneshot"]]


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd")
@pytest.mark.parametrize("unit", UNITS, ids=["service", "job"])
def test_systemd_accepts_the_unit(tmp_path: Path, unit: str) -> None:
    path = tmp_path / "example.service"
    # The check requires the program to exist.
    path.write_text(unit.replace("/usr/bin/lockstep", "/bin/true"))
    result = subprocess.run(["systemd-analyze", "verify", path], capture_output=True, text=True)
    # An unknown or invalid setting only causes a warning.
    assert result.returncode == 0 and path.name not in result.stderr, result.stderr
