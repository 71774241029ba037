"""The guide's Django examples against a real PostgreSQL, and the mistakes that it warns of."""

import re
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest

from conftest import Spawn, example, wait_until
from lockstep import Client

LOCK = "/ls/shop/stock/1"
FENCING = (Path(__file__).parents[3] / "docs/guide/fencing.md").read_text()
[RECIPE] = re.findall(r"(?s)<!-- test: fence.sql -->\n```sql\n(.*?)```", FENCING)

# A deferred trigger runs during the commit. This one waits for an advisory lock, which the test holds.
SCHEMA = """
CREATE TABLE shop_product (id int PRIMARY KEY, stock int NOT NULL);
INSERT INTO shop_product VALUES (1, 0);
CREATE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql
    AS 'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NULL; END';
CREATE CONSTRAINT TRIGGER pause AFTER UPDATE ON shop_product INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION pause();
"""
# The recipe's row lock makes a transaction wait for the previous one, which would hide an early release.
NO_FENCING = """
CREATE OR REPLACE FUNCTION lockstep_fence(lock_name text, new_fence bigint) RETURNS void LANGUAGE sql AS ''
"""
MODELS = """
from django.db import models

class Product(models.Model):
    stock = models.IntegerField()
"""
APPLICATION = """
import django, django.test
from django.conf import settings
from django.db import transaction
from django.urls import path

database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "ATOMIC_REQUESTS": True}
settings.configure(
    DATABASES={"default": database}, INSTALLED_APPS=["shop"], ROOT_URLCONF="__main__", ALLOWED_HOSTS=["*"]
)
django.setup()
from stock import restock
from views import restock_view

urlpatterns = [path("<int:product_id>", restock_view)]
"""

CALL = "restock(1)"
NESTED_CALL = "with transaction.atomic(): restock(1)"
REQUEST = "assert django.test.Client().post('/1').status_code == 204"

LOCK_DECORATOR = '@client.lock("/ls/shop/stock/{product_id}", timeout=30)\n'
ATOMIC_DECORATOR = "@transaction.atomic(durable=True)\n"
SWAPPED = {LOCK_DECORATOR + ATOMIC_DECORATOR: ATOMIC_DECORATOR + LOCK_DECORATOR}
NOT_DURABLE = {"durable=True": ""}
NOT_EXEMPT = {"@transaction.non_atomic_requests\n": ""}


@pytest.fixture
def database(postgres: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[psycopg.Connection]:
    monkeypatch.chdir(tmp_path)
    with psycopg.connect(autocommit=True) as connection:
        connection.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public;" + RECIPE + SCHEMA)
        yield connection


def install(edits: dict[str, str]) -> None:
    Path("shop").mkdir()
    Path("shop/models.py").write_text(MODELS)
    for name in ("stock.py", "views.py"):
        code = example(f"# {name}")
        for old, new in edits.items():
            code = code.replace(old, new)
        Path(name).write_text(code)


def number(database: psycopg.Connection, query: str) -> int:
    [[value]] = database.execute(query).fetchall()
    return int(value)


def restock_twice(database: psycopg.Connection, spawn: Spawn, client: Client, call: str) -> int:
    """Make a second call while the first one commits, and return the final stock."""

    def waiting() -> int:
        in_database = number(database, "SELECT count(*) FROM pg_locks WHERE NOT granted")
        return in_database + client.get(LOCK).waiter_count

    with database.transaction():
        database.execute("SELECT pg_advisory_xact_lock(1)")
        first = spawn(APPLICATION + call)
        wait_until(lambda: waiting() == 1 or first.poll() is not None)
        second = spawn(APPLICATION + call)
        wait_until(lambda: waiting() == 2 or second.poll() is not None)
    for process in (first, second):
        _, errors = process.communicate(timeout=30)
        assert process.returncode == 0, errors
    return number(database, "SELECT stock FROM shop_product")


@pytest.mark.parametrize(
    ("call", "edits", "stock"),
    [
        pytest.param(CALL, {}, 2, id="decorator"),
        pytest.param(REQUEST, {}, 2, id="view"),
        pytest.param(CALL, SWAPPED, 1, id="atomic above the lock"),
        pytest.param(NESTED_CALL, NOT_DURABLE, 1, id="savepoint"),
        pytest.param(REQUEST, NOT_EXEMPT | NOT_DURABLE, 1, id="atomic request"),
    ],
)
def test_only_a_commit_inside_the_lock_keeps_both_updates(
    database: psycopg.Connection,
    spawn: Spawn,
    lockstep_client: Client,
    call: str,
    edits: dict[str, str],
    stock: int,
) -> None:
    install(edits)
    database.execute(NO_FENCING)
    assert restock_twice(database, spawn, lockstep_client, call) == stock


@pytest.mark.parametrize(("call", "edits"), [(NESTED_CALL, {}), (REQUEST, NOT_EXEMPT)])
def test_outer_transaction_is_refused(
    database: psycopg.Connection, spawn: Spawn, call: str, edits: dict[str, str]
) -> None:
    install(edits)
    _, errors = spawn(APPLICATION + call).communicate(timeout=60)
    assert "RuntimeError: A durable atomic block cannot be nested" in errors
    assert number(database, "SELECT stock FROM shop_product") == 0


@pytest.mark.parametrize("call", [CALL, REQUEST])
def test_fence_is_recorded_and_checked(database: psycopg.Connection, spawn: Spawn, call: str) -> None:
    install({})
    _, errors = spawn(APPLICATION + call).communicate(timeout=60)
    assert database.execute("UPDATE lockstep_fences SET fence = fence * 2").rowcount == 1, errors
    _, errors = spawn(APPLICATION + call).communicate(timeout=60)
    assert "stale fence" in errors
    assert number(database, "SELECT stock FROM shop_product") == 1
