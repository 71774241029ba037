"""Deadlines on two clocks, because the monotonic one may stop during a suspend."""

import time
from dataclasses import dataclass

now = time.monotonic
_wall_offset = 0


def wall():
    return time.time() + _wall_offset


def step_wall(seconds):
    global _wall_offset
    _wall_offset += seconds


@dataclass(frozen=True, order=True)
class Instant:
    monotonic: float
    wall: float

    @staticmethod
    def now():
        return Instant(now(), wall())

    def plus_ms(self, ms):
        return Instant(self.monotonic + ms / 1000, self.wall + ms / 1000)
