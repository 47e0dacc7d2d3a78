"""examples/postgres.yaml with psql, a PostgreSQL primary and two streaming replicas. Only Patroni's REST API is simulated."""

import atexit
import glob
import shutil
import subprocess
from pathlib import Path

from fleet import BALANCER, TIMEOUT, serve_http, wait_for, wait_up

PROGRAMS = max(glob.glob("/usr/lib/postgresql/*/bin"))
ADDRESSES = {"db1": "10.0.9.11", "db2": "10.0.9.12", "db3": "10.0.9.13"}
WRITE_PORT, READ_PORT = 5432, 5433
# The path of Patroni's API that responds with 200, by server.
roles = {"db1": "/primary", "db2": "/replica", "db3": "/replica"}


def run(program, *arguments):
    subprocess.run([f"{PROGRAMS}/{program}", *arguments], user="postgres", check=True, stdout=subprocess.DEVNULL)


def start_server(name):
    options = f"-h {ADDRESSES[name]} -k '' -c fsync=off -c shared_buffers=1MB"
    run("pg_ctl", "start", "-D", name, "-o", options)
    atexit.register(run, "pg_ctl", "stop", "-D", name, "-m", "immediate")
    serve_http(ADDRESSES[name], 8008, lambda path: 200 if path == roles[name] else 503)


def psql(port):
    return [f"{PROGRAMS}/psql", "-XAtq", "-v", "ON_ERROR_STOP=1", "-h", BALANCER, "-p", str(port), "-U", "postgres"]


def query(port, sql):
    return subprocess.run([*psql(port), "-c", sql], check=True, stdout=subprocess.PIPE, text=True, timeout=TIMEOUT).stdout.strip()


shutil.chown(".", "postgres")
run("initdb", "--no-sync", "--auth=trust", "db1")
Path("db1/pg_hba.conf").write_text("host all,replication all 10.0.0.0/8 trust\n")
start_server("db1")
for replica in ["db2", "db3"]:
    run("pg_basebackup", "-h", ADDRESSES["db1"], "-D", replica, "--write-recovery-conf", "--checkpoint=fast", "--no-sync")
    start_server(replica)
wait_up("primary", "db1")
wait_up("replicas", "db2", "db3")

query(WRITE_PORT, "CREATE TABLE orders AS SELECT 7 AS id")
readers = lambda: {query(READ_PORT, "SELECT host(inet_server_addr()), id FROM orders") for _ in range(6)}
wait_for("both replicas serve the row", lambda: readers() == {"10.0.9.12|7", "10.0.9.13|7"})

with subprocess.Popen(psql(WRITE_PORT), stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as session:
    print("SELECT host(inet_server_addr());", file=session.stdin, flush=True)
    assert session.stdout.readline() == "10.0.9.11\n"

    # Fail over to db2. db1 still accepts writes, so only the load balancer can keep the open session from writing there.
    run("pg_ctl", "promote", "-D", "db2")
    roles.update(db1=None, db2="/primary")
    wait_up("primary", "db2")
    output, _ = session.communicate("INSERT INTO orders VALUES (8);", timeout=TIMEOUT)
    assert "connection to server was lost" in output, output

assert query(WRITE_PORT, "INSERT INTO orders VALUES (9) RETURNING host(inet_server_addr())") == "10.0.9.12"
wait_up("replicas", "db3")
