"""Usage: readme.py BINARY WORKER_EXAMPLE, in a new network namespace. `.ci/release` runs this.

Runs the README's terminal sessions and Python code against `lockstep dev`, and compares the output.
"""

import contextlib
import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

README = (Path(__file__).resolve().parents[3] / "README.md").read_text()
BINARY, WORKER = sys.argv[1:]
BLOCKS = re.findall(r"(?ms)^```(\w*)\n(.*?)^```", README)


def start(stack, name, *command):
    with open(name, "w") as log:
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=log, stderr=log, text=True, start_new_session=True)
    stack.enter_context(process)
    stack.callback(os.killpg, process.pid, signal.SIGTERM)
    return process


def expect(name, offset, pattern):
    deadline = time.monotonic() + 120
    while not (match := re.search(pattern, text := Path(name).read_text()[offset:], re.MULTILINE)):
        assert time.monotonic() < deadline, f"expected {pattern} in:\n{text}"
        time.sleep(0.1)
    return match


def generalize(line):
    """Numbers and host names vary, and an ellipsis stands for the rest of the line."""
    pattern = re.sub(r"\d+", r"\\d+", re.escape(line)).replace("host/", r"\S+/").replace(r"\.\.\.", ".*")
    return f"^{pattern}$"


def run_terminal(stack):
    shell = start(stack, "shell.log", "bash", "-O", "expand_aliases")
    steps = [step for _, block in BLOCKS for step in re.split(r"(?m)^\$ ", block)[1:]]
    assert len(steps) >= 11, steps
    for command, *output in map(str.splitlines, steps):
        print(f"$ {command}", flush=True)
        offset = len(Path("shell.log").read_text())
        print(f"{command}\nprintf '\\nexit %d\\n' $?", file=shell.stdin, flush=True)
        assert expect("shell.log", offset, r"^exit (\d+)$")[1] == "0", Path("shell.log").read_text()
        for line in output:
            expect("shell.log", offset, generalize(line))


def run_python():
    [code] = [block for language, block in BLOCKS if language == "python"]
    output = subprocess.check_output([sys.executable, "-c", code], text=True, timeout=60)
    assert re.fullmatch(r"importing with fence \d+\n", output), output


def main(stack):
    subprocess.run("ip link set lo up".split(), check=True)
    Path("target/release").mkdir(parents=True)
    Path("target/release/lockstep").symlink_to(BINARY)
    [arguments] = re.findall(r"(?m)^cargo run --release -- (.*)", README)
    start(stack, "dev.log", BINARY, *arguments.split())
    expect("dev.log", 0, "^dashboard: http://")
    run_terminal(stack)
    run_python()
    [variables] = re.findall(rf"`(.*)cargo run -p lockstep-client --example {Path(WORKER).name}`", README)
    start(stack, "worker.log", "env", *variables.split(), WORKER)
    expect("worker.log", 0, "^job 3")
    print("ok: the terminal sessions, the Python code and the Rust example")


if __name__ == "__main__":
    with contextlib.ExitStack() as processes:
        main(processes)
