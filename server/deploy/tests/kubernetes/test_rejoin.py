"""Deletes a pod, and a second one 3 to 5 s after the first serves again. No lock may be lost."""

import itertools
import json
import re
import time
from datetime import datetime

from clients import Clients
from cluster import STATE, get
from release import Release, await_running, delete_pods, pods_of
from shell import run, wait

# Half a session TTL. It includes the time until kube-proxy routes to the new pod.
REJOIN_SECONDS_MAX = 5
CELLS = 8
TRIALS = 10


def events(pod, *messages):
    return [event for event in map(json.loads, run(f"kubectl logs {pod}").splitlines()) if event["message"] in messages]


def restart(pod):
    """Returns the Unix time at which the new pod began to serve."""
    delete_pods(pod)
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


def trial(release, clients, delay_seconds, first, second):
    time.sleep(max(0, restart(first) + delay_seconds - time.time()))
    restart(second)
    rejoins = [rejoin_seconds(first), rejoin_seconds(second)]
    release.verify("the group has recovered")
    clients.check(f"{first} and {second} rejoin in {rejoins[0]:.1f} and {rejoins[1]:.1f} s")
    return max(rejoins)


def main():
    with Release("rejoin") as release:
        release.create()
        pairs = itertools.cycle(itertools.permutations(pods_of("a"), 2))
        with Clients(release) as clients:
            rejoins = [trial(release, clients, 3 + index % 3, *next(pairs)) for index in range(TRIALS)]
        assert not clients.failures, clients.failures
        assert max(rejoins) <= REJOIN_SECONDS_MAX, rejoins


if __name__ == "__main__":
    main()
