"""Sessions that each hold a lock through a load balancer, and renew it as the libraries do."""

import contextlib
import http.client
import json
import ssl
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from deployment import Deployment

COUNT = 20
TTL_SECONDS = 10
RENEWAL_SECONDS = TTL_SECONDS / 3
RETRY_SECONDS = 0.2
CALL_TIMEOUT_SECONDS = 2


class Holder:
    def __init__(self, deployment: Deployment, address: str, name: str, reconnects: bool) -> None:
        """A holder that `reconnects` needs a new connection for each call, like `with-lock`."""
        self.name, self._reconnects = name, reconnects
        self._headers = {"Authorization": f"Bearer {deployment.token}", "Content-Type": "application/json"}
        tls = ssl.create_default_context(cafile=deployment.ca)
        self._connection = http.client.HTTPSConnection(address, timeout=CALL_TIMEOUT_SECONDS, context=tls)
        self._renewed = time.monotonic()
        self._session = self._call("open-session", namespace="shop", ttl_ms=TTL_SECONDS * 1000)["session"]
        self.token = int(
            self._call("acquire", session=self._session, name=name, request_id=1)["grant"]["token"]
        )

    def _call(self, method: str, **body: object) -> dict[str, Any]:
        self._connection.request("POST", f"/v1/{method}", json.dumps(body), self._headers)
        response = self._connection.getresponse()
        reply = response.read()
        if self._reconnects:
            self._connection.close()
        if response.status != 200:
            raise http.client.HTTPException(f"{response.status} {reply[:100]!r}")
        return json.loads(reply)

    def _renew(self) -> None:
        """Raises `TimeoutError` if no keep-alive succeeds within the TTL."""
        failure = None
        while (sent := time.monotonic()) < self._renewed + TTL_SECONDS:
            try:
                self._call("keep-alive", session=self._session)
            except (OSError, http.client.HTTPException) as error:
                failure = error
                self._connection.close()
                time.sleep(RETRY_SECONDS)
            else:
                self._renewed = sent
                return
        raise TimeoutError(repr(failure))

    def keep_alive(self, first_delay: float, stop: threading.Event) -> None:
        """Renews the session until `stop` is set, and once more after that."""
        with contextlib.closing(self._connection):
            delay = first_delay
            while not stop.wait(delay):
                self._renew()
                delay = self._renewed + RENEWAL_SECONDS - time.monotonic()
            self._renew()


@contextlib.contextmanager
def locks_held(deployment: Deployment, address: str, prefix: str) -> Iterator[None]:
    """Holds `COUNT` locks during the block, and fails unless all of them can still be renewed after it."""
    stop, holders, futures = threading.Event(), [], []
    with ThreadPoolExecutor(COUNT) as pool:
        try:
            for i in range(COUNT):
                holders.append(Holder(deployment, address, f"{prefix}/{i}", reconnects=i % 2 == 1))
                futures.append(pool.submit(holders[-1].keep_alive, RENEWAL_SECONDS * i / COUNT, stop))
            yield
        finally:
            stop.set()
    errors = [str(error) for future in futures if (error := future.exception())]
    assert not errors, f"lost {len(errors)} of {COUNT} locks: {set(errors)}"
    for holder in holders:
        assert [it.token for it in deployment.admin.get(holder.name).holders] == [holder.token]
