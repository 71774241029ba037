"""The pytest plugin, run by a second pytest process."""

from collections.abc import Iterator

import pytest

from conftest import NAME, example
from lockstep import Client
from lockstep.testing import Server


@pytest.fixture
def production(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    """The cluster in the environment. Fails the test if a lock was granted there."""
    with (
        Server() as server,
        Client(server.endpoints) as client,
        client.watch("/ls/test", prefix=True) as watch,
    ):
        monkeypatch.setenv("LOCKSTEP_ENDPOINTS", server.endpoints)
        watch.next(10)
        yield server
        with client.lock("/ls/test/end"):
            assert watch.next(10).changes[0].name == "/ls/test/end"


@pytest.mark.usefixtures("production")
def test_fixture_captures_every_client(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(f"""
        import asyncio, functools, os, lockstep, pytest

        NAME, REAL = {NAME!r}, os.environ["LOCKSTEP_ENDPOINTS"]
        LOCK, ASYNC_LOCK = lockstep.Client().lock(NAME), lockstep.AsyncClient().lock(NAME)
        connected = lockstep.Client(REAL, trust_env=False)
        connected.connect()

        @functools.cache
        def lazy():
            return lockstep.Client(REAL, tls=lockstep.Tls("missing.crt"), token_file="missing.token")

        @pytest.mark.parametrize("round", range(2))
        def test_application(lockstep_server, round):
            for lock in LOCK, connected.lock(NAME), lazy().lock(NAME), lockstep.Client().lock(NAME):
                with lock.acquire():
                    lockstep_server.wait_for(NAME, timeout=0)
            # The hold is left behind.
            asyncio.run(ASYNC_LOCK.acquire())
            lockstep_server.wait_for(NAME, timeout=0)

        def test_client_does_not_return_to_the_real_cluster():
            with pytest.raises(lockstep.ClosedError, match="lockstep_server"):
                LOCK.acquire()
    """)
    pytester.runpytest_subprocess().assert_outcomes(passed=3)


@pytest.mark.usefixtures("production")
def test_documented_session_fixture_covers_other_fixtures(pytester: pytest.Pytester) -> None:
    pytester.makeconftest(example("# conftest.py"))
    pytester.makepyfile(f"""
        import lockstep, pytest

        client = lockstep.Client()

        @pytest.fixture(scope="module")
        def hold():
            return client.lock({NAME!r}).acquire()

        def test_without_the_fixture(hold):
            assert hold.held

        def test_with_a_client(hold, lockstep_client):
            assert lockstep_client.check({NAME!r}, hold.token)
    """)
    pytester.runpytest_subprocess().assert_outcomes(passed=2)


def test_clients_of_another_server_are_not_captured(server: Server) -> None:
    with Server() as other, Client(other.endpoints).lock(NAME):
        other.wait_for(NAME, timeout=0)
        server.wait_for(NAME, holders=0, timeout=0)
        with pytest.raises(RuntimeError, match="another server"), other.capture():
            pass


@pytest.mark.parametrize(
    ("correct", "faulty"),
    [
        pytest.param("", "", id="correct"),
        pytest.param("write):", "write):\n    return", id="does nothing"),
        pytest.param("in rows", "in []", id="only locks"),
        pytest.param("hold.fence", "1", id="ignores the loss"),
        pytest.param("/ls/shop/import", "/ls/shop/other", id="takes the wrong lock"),
    ],
)
def test_documented_test_passes_only_correct_code(
    pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch, correct: str, faulty: str
) -> None:
    monkeypatch.delenv("LOCKSTEP_ENDPOINTS", raising=False)
    pytester.makepyfile(
        shop=example("# shop.py").replace(correct, faulty), test_shop=example("# test_shop.py")
    )
    outcomes = pytester.runpytest_subprocess().parseoutcomes()
    assert outcomes == {"failed" if faulty else "passed": 1}
