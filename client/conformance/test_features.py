"""Reads, values, lock sets, watches, names and metrics mean the same in every library."""

import collections
import re
import time

from cluster import PROXIES, Cluster, wait_until
from driver import NATIVE, Workers, libraries
from test_locks import LONG_TTL

Metrics = collections.namedtuple("Metrics", "grants failures releases losses retries waited_ms held_ms")


def test_get_lists_the_holders(cluster, start, name):
    worker = start()
    assert worker.ask(f"get free {name}", "lock").text == "0 0"
    first, second = (worker.acquire(id, name, "semaphore:2") for id in "ab")
    worker.send(f"acquire c {name} semaphore:2 forever")
    cluster.await_waiter(name)
    assert worker.ask(f"get full {name}", "lock").text == f"2 1 {first}:0: {second}:1:", "the holders are wrong"
    worker.ask("get invalid job", "error")


def test_check_tells_current_tokens_from_stale_ones(cluster, start, name):
    worker = start()
    old = worker.acquire("a", name)
    assert worker.ask(f"check held {name} {old}", "checked").text == f"current {old}"
    worker.release("a")
    assert worker.ask(f"check free {name} {old}", "checked").text == "stale 0"
    start().acquire("first", name, "shared")
    # A later reader's token differs from its fence.
    worker.acquire("b", name, "shared")
    first, second = cluster.holders(name)
    token, session = worker.ask("token b", "token").text.split()
    assert (token, session) == (second["token"], second["session"])
    assert worker.ask(f"check own {name} {token} {session}", "checked").text == f"current {token}"
    assert worker.ask(f"check other {name} {token} {first['session']}", "checked").text == f"stale {token}"
    worker.ask(f"check ambiguous {name} {token}", "error")


def test_value_is_updated_while_the_lock_is_held(cluster, start, name):
    worker = start(ttl=LONG_TTL)
    fence = int(worker.ask(f"campaign a {name} starting", "acquired").text)
    for i, value in enumerate(["ready", "é" * 512, "leaving"]):
        worker.ask(f"set-value a {value}", "value-set")
        assert worker.ask(f"get read{i} {name}", "lock").text == f"1 0 {fence}:0:{value}", "the value is stale"
    worker.ask(f"set-value a {'é' * 513}", "error")
    worker.expect_held("a", fence)
    cluster.operate(f"revoke {name} {fence} --force")
    worker.ask("set-value a late", "error")
    worker.expect_no_fence("a")


def test_several_locks_are_taken_in_byte_order(cluster, start, name):
    worker = start(ttl=LONG_TTL)
    # UTF-16 would sort these two the other way.
    first, second = f"{name}/\uff21", f"{name}/\U0001f512"
    names = [second, first, name.replace("/job", "-other/job"), second]
    unblock = cluster.block(second)
    worker.send(f"acquire-all a forever {' '.join(names)}")
    cluster.await_waiter(second)
    assert cluster.holders(first), "the locks are taken out of order"
    unblock()
    assert worker.expect("a", "acquired").text.split() == [cluster.holders(lock)[0]["fence"] for lock in names]
    worker.release("a")
    for lock in names:
        cluster.await_unused(lock)


def test_several_locks_are_taken_all_or_none(cluster, start, name):
    worker = start(ttl=LONG_TTL)
    cluster.block(f"{name}/2")
    for wait in ("try", 2000):
        worker.ask(f"acquire-all a-{wait} {wait} {name}/1 {name}/2", "busy")
        cluster.await_unused(f"{name}/1", timeout=5)
    worker.ask(f"acquire-all invalid forever {name}/2 job", "error")
    worker.ask("acquire-all empty forever", "error")


@libraries
def test_set_that_outlasts_its_timeout_reports_its_progress(cluster: Cluster, start: Workers, name: str) -> None:
    worker = start(ttl=LONG_TTL)
    worker.acquire("first", f"{name}-first")
    names = " ".join(f"{name}/{i}" for i in range(1000))
    # Each lock takes a replicated write, so no machine finishes in time.
    text = worker.ask(f"acquire-all a 100 {names}", "error").text
    progress = re.search(r"acquired (\d+) of 1000 locks", text)
    assert progress, text
    assert progress[1] == "0" or "is unavailable" not in text
    wait_until(lambda: not cluster.operate(f"list {name} --json"), "a hold or wait remains")


def test_several_locks_are_lost_with_any_of_them(cluster, start, name):
    worker = start()
    first, second = f"{name}/1", f"{name}/2"
    unblock = cluster.block(second)
    worker.send(f"acquire-all a forever {first} {second}")
    cluster.await_waiter(second)
    revoked = int(cluster.holders(first)[0]["fence"])
    cluster.operate(f"revoke {first} {revoked} --force")
    # Two keep-alives.
    time.sleep(4)
    unblock()
    fences = [int(fence) for fence in worker.expect("a", "acquired").text.split()]
    assert fences[0] > revoked, "the set has a lock that was lost during the wait"
    cluster.operate(f"revoke {second} {fences[1]} --force")
    worker.expect("a", "lost")
    worker.expect_no_fence("a")
    assert cluster.holders(first), "a lock was released under the work"
    worker.ask("release a", "error")
    cluster.await_unused(first)


def test_watch_reports_each_change_of_a_lock_or_prefix(cluster, start, name):
    worker = start(ttl=LONG_TTL)
    child = worker.ask(f"campaign child {name}/1 first", "acquired").text
    worker.ask(f"watch lock {name}", "reset")
    worker.ask(f"watch-prefix tree {name}", "reset")
    assert worker.expect("tree", "held").text == f"{name}/1 {child}:0:first"
    worker.ask(f"watch-prefix namespace {name.removesuffix('/job')}", "reset")
    assert worker.expect("namespace", "held").text == f"{name}/1 {child}:0:first"
    worker.acquire("sibling", f"{name}-old")
    worker.ask("set-value child second", "value-set")
    worker.release("child")
    assert worker.expect("tree", "held").text == f"{name}/1 {child}:0:second"
    assert worker.expect("tree", "ended").text == f"{name}/1 released"
    fence = worker.acquire("a", name)
    cluster.operate(f"revoke {name} {fence} --force")
    for id in ("lock", "tree"):
        assert worker.expect(id, "held").text == f"{name} {fence}:0:"
        assert worker.expect(id, "ended").text == f"{name} revoked"
    worker.ask("watch-prefix invalid job", "error")


def test_watch_misses_no_change_while_its_proxies_are_down(cluster, start, name):
    worker = start()
    worker.ask(f"watch-prefix tree {name}", "reset")
    with cluster.killed(*PROXIES):
        unblock = cluster.block(f"{name}/1")
        unblock()
    worker.expect("tree", "held")
    assert worker.expect("tree", "ended").text == f"{name}/1 released"


def test_escaped_text_is_one_segment(cluster, start, name):
    worker = start()
    segments = {
        "": "%",
        "Az09-._~": "Az09-._~",
        "a/b%2F": "a%2Fb%252F",
        "!*'()+:@": "%21%2A%27%28%29%2B%3A%40",
        "é\U0001f512": "%C3%A9%F0%9F%94%92",
    }
    for i, (text, segment) in enumerate(segments.items()):
        assert worker.ask(f"escape text{i} {text}".strip(), "escaped").text == segment, "the segment is wrong"
        worker.acquire(f"a{i}", f"{name}/{segment}")


def test_listener_reports_waits_holds_losses_and_retries(cluster, start, name):
    worker = start(ttl=10)
    ids = iter(range(1000))

    def metrics():
        return Metrics(*map(int, worker.ask(f"metrics totals{next(ids)}", "metrics").text.split()))

    def await_counts(**counts):
        wait_until(lambda: counts.items() <= metrics()._asdict().items(), f"the totals are not {counts}", 5)

    started = time.monotonic()
    worker.acquire("a", name)
    worker.ask(f"acquire b {name} exclusive 1000", "busy")
    await_counts(grants=1, failures=1, releases=0, losses=0, held_ms=0)
    worker.release("a")
    await_counts(grants=1, failures=1, releases=1, losses=0)
    totals = metrics()
    elapsed_ms = (time.monotonic() - started) * 1000
    assert 900 < totals.waited_ms < elapsed_ms and 900 < totals.held_ms < elapsed_ms

    cluster.operate(f"revoke {name} {worker.acquire('c', name)} --force")
    worker.expect("c", "lost")
    await_counts(grants=2, releases=2, losses=1)
    worker.ask("release c", "error")
    worker.acquire("d", name, "lease:60000")
    worker.release("d")
    # A native client reports no hold time for a lease.
    await_counts(grants=3, failures=1, releases=2 if worker.language in NATIVE else 3, losses=1)

    retries = metrics().retries
    with cluster.killed(*worker.servers):
        worker.send(f"acquire e {name} exclusive forever")
        wait_until(lambda: metrics().retries > retries, "no retry is reported")
    worker.expect("e", "acquired")
    await_counts(grants=4, failures=1)
