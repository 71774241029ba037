"""Deletes a pod, and a second one 3 s after the first serves again. Both return with new addresses."""

import json
import re
import time
from datetime import datetime

from clients import Clients
from cluster import STATE, get, set_dns_cache
from release import Release, await_running, pods_of
from shell import run, wait

REJOIN_SECONDS_MAX = 2
CELLS = 8


def events(pod, *messages):
    return [event for event in map(json.loads, run(f"kubectl logs {pod}").splitlines()) if event["message"] in messages]


def restart(pod):
    """Returns the Unix time at which the new pod began to serve."""
    run(f"kubectl delete pod {pod}")
    await_running(pod)
    wait(f"{pod} serves", lambda: events(pod, "serving"))
    return datetime.fromisoformat(events(pod, "serving")[0]["timestamp"]).timestamp()


def rejoin_seconds(pod):
    """The time from the start of the container until it knows a leader of every cell."""
    def join_times():
        changes = reversed(events(pod, "became follower", "became leader"))
        return {it["cell"]: it["timestamp"] for it in changes if it["message"] == "became leader" or it.get("leader", "0") != "0"}

    wait(f"{pod} rejoins", lambda: len(join_times()) == CELLS)
    # The pod's status has only whole seconds.
    container = get(f"pod {pod}")["status"]["containerStatuses"][0]["containerID"].split("/")[-1]
    started = re.search(f'time="(.*?)".*StartContainer.*{container}.*returns', (STATE / "containerd.log").read_text())[1]
    return (datetime.fromisoformat(max(join_times().values())) - datetime.fromisoformat(started)).total_seconds()


def trial(release, cache_seconds, first, second):
    with Clients(release) as clients:
        time.sleep(max(0, restart(first) + 3 - time.time()))
        restart(second)
        rejoins = [rejoin_seconds(first), rejoin_seconds(second)]
        release.verify("the group has recovered")
        pause = clients.longest_pause()
        print(f"DNS cache of {cache_seconds} s: rejoined in {rejoins[0]:.1f} and {rejoins[1]:.1f} s, grants at most {pause:.1f} s apart, "
              f"{len(clients.failures)} locks lost", flush=True)
        # A cached address can outlast a session.
        assert cache_seconds or not clients.failures, clients.failures
        return max(rejoins)


def main():
    set_dns_cache(0)
    with Release("rejoin") as release:
        release.create(dnsCacheSeconds=0)
        pods = pods_of("a")
        slowest = {}
        for cache_seconds in [0, 30]:
            set_dns_cache(cache_seconds)
            slowest[cache_seconds] = max(trial(release, cache_seconds, pod, pods[index - 1]) for index, pod in enumerate(pods))
        assert all(seconds <= cache_seconds + REJOIN_SECONDS_MAX for cache_seconds, seconds in slowest.items()), slowest


if __name__ == "__main__":
    main()
