"""Runs shell commands, including those of the documentation."""

import subprocess
import textwrap
import time
from pathlib import Path

DEPLOY = Path(__file__).resolve().parents[1]


def run(command, code=0, **options):
    """Runs a shell command, checks its exit code unless that is None, and returns its output."""
    done = subprocess.run(["bash", "-eo", "pipefail", "-c", command], stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
                          text=True, timeout=400, **options)
    assert code in (None, done.returncode), f"{command}\nexited with {done.returncode}:\n{done.stdout}"
    return done.stdout


def wait(claim, condition, seconds=180):
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"timed out: {claim} (logs are in {Path.cwd()})"
        time.sleep(0.5)
    print(f"ok: {claim}", flush=True)


def documented(page, start, language="sh"):
    """The code block in a page of docs/ops that starts with the given text."""
    blocks = (DEPLOY / "../../docs/ops" / page).read_text().split(f"```{language}\n")
    blocks = [textwrap.dedent(it.split("```")[0]) for it in blocks[1:]]
    [block] = [it for it in blocks if it.startswith(start)]
    return block
