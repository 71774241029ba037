"""Samples the resource usage of processes and directories, and checks that it levels off."""

import collections
import contextlib
import os
import re
import statistics
import time
from pathlib import Path

# A series may grow by this share, plus an amount that covers an allocator's arena, a few connections or a WAL segment.
GROWTH_MAX = 0.05
SLACK = {"memory KiB": 2048, "descriptors": 4, "threads": 4, "disk KiB": 4096}
SAMPLES_MIN = 12


class Usage:
    def __init__(self, path):
        """Appends each sample to the file `path`, as `TIME,SUBJECT,RESOURCE,VALUE`."""
        self._path = path
        self._series = collections.defaultdict(list)

    def _record(self, subject, resource, value):
        self._series[subject, resource].append(value)
        with open(self._path, "a") as file:
            print(int(time.time()), subject, resource, value, sep=",", file=file)

    def sample_process(self, name, process):
        assert process.poll() is None, f"{name} has exited with {process.returncode}"
        status = Path(f"/proc/{process.pid}/status").read_text()
        fields = {key: int(value) for key, value in re.findall(r"(?m)^(\w+):\s+(\d+)", status)}
        # The kernel may evict mapped files at any time, which would hide a leak.
        self._record(name, "memory KiB", fields["RssAnon"] + fields["VmSwap"])
        self._record(name, "threads", fields["Threads"])
        self._record(name, "descriptors", len(os.listdir(f"/proc/{process.pid}/fd")))

    def sample_directory(self, directory):
        size = 0
        for path in directory.rglob("*"):
            with contextlib.suppress(FileNotFoundError):
                size += path.stat().st_size
        self._record(directory.name, "disk KiB", size // 1024)

    def check(self):
        """Compares the median of each series' last quarter with the peak of its second. The first is the warm-up."""
        growing = []
        print(f"{'':28}{'2nd quarter, peak':>20}{'4th quarter, median':>22}")
        for (subject, resource), values in self._series.items():
            assert len(values) >= SAMPLES_MIN, "the run is too short to show a trend"
            quarter = len(values) // 4
            before = max(values[quarter : 2 * quarter])
            after = statistics.median_high(values[-quarter:])
            print(f"{subject:15}{resource:13}{before:20,}{after:22,}")
            if after > before * (1 + GROWTH_MAX) + SLACK[resource]:
                growing.append(f"{subject} {resource}")
        assert not growing, f"still growing: {', '.join(growing)}"
