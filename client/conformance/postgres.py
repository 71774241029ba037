"""A real PostgreSQL server, and the guides' code blocks that use it."""

import contextlib
import os
import re
import shutil
import signal
import socket
import subprocess

from cluster import DOCS, HOST, wait_until

NOBODY = 65_534
PSQL = ["psql", "-XqtA", "-v", "ON_ERROR_STOP=1"]


def snippet(page, name):
    """Returns the code block of a guide that has the comment `test: NAME`."""
    text = (DOCS / "guide" / page).read_text()
    [code] = re.findall(rf"(?s)<!-- test: {re.escape(name)} -->\n```\w+\n(.*?)```", text)
    return code


class Postgres:
    def __init__(self, port, log):
        self.log = log
        self.variables = {"PGHOST": HOST, "PGPORT": str(port), "PGUSER": "postgres", "PGDATABASE": "postgres"}
        self._environment = {"PATH": os.environ["PATH"]} | self.variables

    def run(self, script):
        """Runs a script on a new connection, one statement at a time, until one fails."""
        return subprocess.run(PSQL, input=script, env=self._environment, capture_output=True, text=True, timeout=200)

    def query(self, script):
        result = self.run(script)
        assert result.returncode == 0, result.stderr
        return result.stdout.strip()

    def expect_error(self, script, message):
        result = self.run(script)
        assert result.returncode != 0 and message in result.stderr, f"{script}: {result.stderr}"

    def await_backends(self, count, condition):
        query = f"SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend' AND {condition}"
        wait_until(lambda: int(self.query(query)) == count, f"there are not {count} backends with {condition}", 60)

    @contextlib.contextmanager
    def transaction(self, statement):
        """Keeps a transaction that has run `statement` open during a block."""
        environment = self._environment | {"PGAPPNAME": "blocker"}
        with subprocess.Popen(PSQL, stdin=subprocess.PIPE, env=environment, text=True) as process:
            print(f"BEGIN; {statement}; SELECT 'ready';", file=process.stdin, flush=True)
            self.await_backends(1, "application_name = 'blocker' AND query = 'SELECT ''ready'';'")
            yield


@contextlib.contextmanager
def started_postgres(directory):
    """Yields a new server that has the table and the functions of docs/guide/fencing.md."""
    directory.mkdir()
    prefix = []
    data = directory / "data"
    if os.getuid() == 0:
        # PostgreSQL needs an ordinary user, who may have no access to the directory's parents.
        shutil.chown(directory, NOBODY, NOBODY)
        script = f'mount --bind . /mnt && cd /mnt && exec setpriv --reuid {NOBODY} --regid {NOBODY} --clear-groups "$@"'
        prefix = ["unshare", "--mount", "sh", "-c", script, "sh"]
        data = "/mnt/data"
    initdb = ["initdb", "-D", data, "-A", "trust", "-U", "postgres", "-N"]
    subprocess.run([*prefix, *initdb], cwd=directory, check=True, timeout=120)
    with socket.create_server((HOST, 0)) as listener:
        port = listener.getsockname()[1]
    database = Postgres(port, directory / "log")
    command = ["postgres", "-D", data, "-k", "", "-h", HOST, "-p", str(port), "--fsync=off", "--autovacuum=off"]
    with open(database.log, "w") as log:
        server = subprocess.Popen([*prefix, *command], cwd=directory, stderr=log)
    try:
        wait_until(lambda: database.run("SELECT 1").returncode == 0, "PostgreSQL is not ready", 60)
        database.query(snippet("fencing.md", "fence.sql"))
        yield database
    finally:
        server.send_signal(signal.SIGQUIT)
        server.wait(60)
