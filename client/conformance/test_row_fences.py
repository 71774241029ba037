"""The PostgreSQL triggers of docs/guide/fencing.md for a lock per row."""

import pytest

from postgres import snippet

UNFENCED = "call lockstep_fence"


@pytest.fixture
def bank(database):
    database.query("CREATE TABLE account (id int UNIQUE, balance int); INSERT INTO account VALUES (1, 0), (2, 0);")
    database.query(snippet("fencing.md", "row-trigger.sql"))
    return database


def fenced(statement, *ids, fence=5):
    calls = "".join(f"SELECT lockstep_fence('/ls/bank/account/{id}', {fence});" for id in ids)
    return f"BEGIN; {calls} {statement}; COMMIT;"


def accounts(bank):
    return bank.query("SELECT id, balance FROM account ORDER BY id").split()


def test_fenced_writes_are_stored(bank):
    bank.query(fenced("UPDATE account SET balance = 10 WHERE id = 1", 1))
    bank.query(fenced("INSERT INTO account VALUES (3, 30)", 3))
    bank.query(fenced("DELETE FROM account WHERE id = 2", 2))
    assert accounts(bank) == ["1|10", "3|30"]
    bank.query(fenced("UPDATE account SET id = 4 WHERE id = 3", 3, 4))
    # Frameworks turn nested transactions into savepoints.
    nested = "SAVEPOINT s; SELECT lockstep_fence('/ls/bank/account/1', 6); RELEASE s"
    bank.query(fenced(f"{nested}; UPDATE account SET balance = 11 WHERE id = 1"))
    assert accounts(bank) == ["1|11", "4|30"]


def test_writes_without_each_rows_fence_are_refused(bank):
    update = "UPDATE account SET balance = 99 WHERE id = 1"
    for script in [
        update,
        fenced("SELECT 1", 1) + update,
        fenced(f"SAVEPOINT s; SELECT lockstep_fence('/ls/bank/account/1', 5); ROLLBACK TO s; {update}"),
        fenced(update, 2, 11),
        fenced("UPDATE account SET balance = 99", 1),
        fenced("DELETE FROM account WHERE id = 2", 1),
        fenced("INSERT INTO account VALUES (3, 0)", 1),
        fenced("UPDATE account SET id = 3 WHERE id = 1", 1),
        fenced("UPDATE account SET id = 3 WHERE id = 1", 3),
        fenced("UPDATE account SET id = NULL WHERE id = 1", 1, ""),
        fenced("INSERT INTO account VALUES (NULL, 0)", ""),
    ]:
        bank.expect_error(script, UNFENCED)
    bank.expect_error(fenced("TRUNCATE account", 1, 2), "TRUNCATE cannot be fenced")
    bank.expect_error(fenced(update, 1, fence=4), "stale fence")
    assert accounts(bank) == ["1|0", "2|0"]


@pytest.mark.parametrize("end", ["COMMIT;", ""], ids=["own_transactions", "one_transaction"])
def test_one_connection_fences_100_000_accounts(bank, end):
    """Fails by its timeout if each name slows down the later ones, as a setting for each name does."""
    # The planner prefers to scan a table that it knows to be small.
    bank.query(fenced("SELECT 1", 1) + "ANALYZE lockstep_fences;")
    bank.query(f"""
        SET statement_timeout = '150s';
        DO $$ BEGIN
            FOR id IN 3..100002 LOOP
                PERFORM lockstep_fence('/ls/bank/account/' || id, 5);
                INSERT INTO account VALUES (id, 1);
                {end}
            END LOOP;
        END $$;
    """)
    assert bank.query("SELECT sum(balance) FROM account") == "100000"
