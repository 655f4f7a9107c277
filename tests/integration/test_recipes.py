"""Runs the recipes. The sandbox replaces ports 7420 to 7439 with free ones."""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

import psycopg
import pytest
from opentelemetry import metrics, trace
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import accounts
import fairlock
import telemetry
from polling import wait_for

RECIPES = Path(accounts.__file__).resolve().parent
urlopen = build_opener(ProxyHandler({})).open


def eventually(probe):
    return wait_for(probe, timeout=60, ignore=(OSError, psycopg.OperationalError))


def spawn_python(sandbox, arguments):
    sandbox.env["PYTHONPATH"] = str(RECIPES)
    return sandbox.spawn(sys.executable, "-B", "-m", *sandbox.map_ports(arguments).split())


@pytest.fixture
def client(sandbox):
    sandbox.serve()
    with fairlock.Client(sandbox.env["FAIRLOCK_SERVERS"]) as client:
        yield client


@pytest.fixture(scope="session")
def postgres():
    """Start PostgreSQL on a Unix socket, and return its directory."""
    pg_ctl = max(Path("/usr/lib/postgresql").glob("*/bin/pg_ctl"))
    user = "postgres" if os.geteuid() == 0 else None  # PostgreSQL refuses to run as root.
    with tempfile.TemporaryDirectory() as data:

        def control(*arguments):
            subprocess.run([pg_ctl, "-sD", data, *arguments], user=user, cwd=data, check=True)

        shutil.chown(data, user or os.geteuid())
        control("initdb", "-o", "--no-sync --auth=trust --username=postgres")
        control("start", "-l", "log", "-o", f"-F -h '' -k {data}")
        yield data
        control("stop")


@pytest.fixture
def db(postgres, sandbox):
    sandbox.env.update(PGHOST=postgres, PGUSER="postgres")
    with psycopg.connect(host=postgres, user="postgres", autocommit=True) as db:
        db.execute((RECIPES / "accounts.sql").read_text())
        db.execute("INSERT INTO accounts (id) VALUES (1), (2)")
        yield db
        db.execute("DROP TABLE accounts")


def test_cron_job_runs_once(sandbox, client):
    job = sandbox.home / "make-report"
    job.write_text("#!/bin/sh\necho report\n")
    job.chmod(0o755)
    command = (RECIPES / "crontab").read_text().split(maxsplit=5)[5]
    options = {"shell": True, "env": sandbox.env, "stderr": subprocess.STDOUT}
    assert [subprocess.check_output(command, **options) for _ in "abc"] == [b"report\n", b"", b""]


def test_postgres_rejects_stale_holder(client, db):
    slow = client.acquire("account:1", lease=0.5).detach()
    assert accounts.read_balance(db, 1, slow) == 0
    with client.lock("account:1") as fast:
        assert accounts.read_balance(db, 1, fast.token) == 0
        with pytest.raises(fairlock.StaleToken):
            accounts.write_balance(db, 1, slow, 5)
        with pytest.raises(fairlock.StaleToken):
            accounts.read_balance(db, 1, slow)
        accounts.write_balance(db, 1, fast.token, 7)
        assert accounts.read_balance(db, 1, fast.token) == 7


@pytest.mark.parametrize("preload", ["", "--preload"])
def test_gunicorn_with_gevent(sandbox, client, db, preload):
    spawn_python(sandbox, f"gunicorn -k gevent -w 2 -b 127.0.0.1:7430 {preload} web:app")

    def deposit(account):
        url = sandbox.map_ports(f"http://127.0.0.1:7430/accounts/{account}/deposit")
        request = Request(url, b'{"amount": 1}', {"Content-Type": "application/json"})
        with urlopen(request) as response:
            return json.load(response)["balance"]

    eventually(lambda: deposit(2))
    with ThreadPoolExecutor(6) as pool:
        with client.lock("account:1"):
            with pytest.raises(HTTPError, match="503"):
                deposit(1)
            balances = pool.map(deposit, [1] * 18)
            # Two workers can have six waiters only if waiting yields.
            eventually(lambda: client.inspect("account:1").waiters == 6)
            assert deposit(2) == 2
        assert sorted(balances) == list(range(1, 19))


def test_fastapi_with_more_waiters_than_threads(sandbox, client):
    spawn_python(sandbox, "uvicorn api:app --port 7430 --log-level warning")

    def deposit(account):
        url = sandbox.map_ports(f"http://127.0.0.1:7430/accounts/{account}/deposit")
        with urlopen(Request(url, b"")) as response:
            return json.load(response)["token"]

    eventually(lambda: deposit(2))
    with ThreadPoolExecutor(60) as pool:
        with client.lock("account:1"):
            tokens = pool.map(deposit, [1] * 60)
            eventually(lambda: client.inspect("account:1").waiters == 60)
            assert deposit(2)
        assert len(set(tokens)) == 60
    assert not client.locked("account:1")


# A worker whose first export for a customer fails in the way that the customer's name selects.
FAULTY_WORKER = """
import os, signal, tasks

def write_export(customer, token, write=tasks.write_export):
    with open(customer, "a") as tokens:
        first = tokens.tell() == 0
        print(token, file=tokens)
    if first and customer == "error":
        raise ConnectionResetError
    if first and customer == "crash":
        os.kill(os.getpid(), signal.SIGKILL)
    return write(customer, token)

app, tasks.write_export = tasks.app, write_export
"""


def test_celery_with_retry_and_redelivery(sandbox, client, monkeypatch):
    sandbox.spawn("redis-server", "--bind", "127.0.0.1", "--port", sandbox.map_ports("7430"))
    eventually(lambda: sandbox.connect(7430))
    url = sandbox.map_ports("redis://127.0.0.1:7430")
    sandbox.env.update(CELERY_BROKER_URL=url, CELERY_RESULT_BACKEND=url)
    for name, value in sandbox.env.items():
        monkeypatch.setenv(name, value)
    import tasks

    def runs(customer):
        return [int(token) for token in (sandbox.home / customer).read_text().split()]

    with tasks.client:
        results = {name: tasks.request_export(name) for name in ("acme", "error", "crash")}
        assert tasks.request_export("acme") is None
    (sandbox.home / "faulty.py").write_text(FAULTY_WORKER)
    spawn_python(sandbox, "celery --app faulty worker --concurrency 2")

    # The key passes from the failed run to its retry, so a waiter gets it only after both.
    with client.lock("export:error", wait=60):
        assert len(runs("error")) == 2

    # The redelivered task waits for the crashed worker's lease, which this cuts short.
    eventually(lambda: results["crash"].state == "RETRY")
    assert runs("crash") == [client.inspect("export:crash").token]
    client.force_release("export:crash")

    for name, result in results.items():
        assert result.get(timeout=60) == f"exported {name}"
        assert not client.locked(f"export:{name}")
    assert (len(runs("acme")), len(runs("crash"))) == (1, 2)


def test_leader_resigns_on_sigterm(sandbox, client):
    election = client.election("scheduler")
    old = spawn_python(sandbox, "leader old")
    eventually(election.leader)
    standby = spawn_python(sandbox, "leader standby")
    spawn_python(sandbox, "leader new")
    eventually(lambda: client.inspect("scheduler").waiters == 2)
    for process in standby, old:
        process.terminate()
        assert process.wait() == 0
    assert election.leader().value == "new"


@pytest.mark.parametrize("language", ["c", "node", "python", "rust"])
def test_election_example_resigns_on_sigterm(sandbox, client, language):
    source = RECIPES.parent / language / "leader_election"
    bindings = RECIPES.parents[1] / "bindings"
    build = Path(os.environ["FAIRLOCK_BIN"]).parent
    if language == "c":
        command = [sandbox.home / "example"]
        flags = [f"-I{bindings}/c/include", "-pthread", "-ldl", "-lm", "-o", *command]
        subprocess.run(["cc", f"{source}.c", build / "libfairlock_c.a", *flags], check=True)
    elif language == "node":
        (sandbox.home / "node_modules").mkdir()
        (sandbox.home / "node_modules/fairlock").symlink_to(bindings / "node")
        addon = shutil.copy(build / "libfairlock_node.so", sandbox.home / "fairlock.node")
        sandbox.env["FAIRLOCK_NODE_ADDON"] = str(addon)
        command = ["node", shutil.copy(f"{source}.mjs", sandbox.home)]
    elif language == "python":
        command = [sys.executable, f"{source}.py"]
    else:
        command = [build / "leader_election"]
    process = sandbox.spawn(*command, stdout=subprocess.DEVNULL)
    eventually(lambda: client.inspect("leader").waiters)
    process.terminate()
    assert process.wait() == 0
    assert not client.locked("leader")


def test_haproxy_across_failover(sandbox):
    # Nothing listens on the advertised addresses, so clients can reach only the balancer.
    nodes = [
        sandbox.serve(
            f"--peers 127.0.0.1:7421,127.0.0.1:7422,127.0.0.1:7423 --node 127.0.0.1:742{n} "
            f"--admin 127.0.0.1:743{n} --advertise 127.0.0.1:742{n + 3} --data-dir {n} "
            "--sync-standbys 2"
        )
        for n in (1, 2, 3)
    ]
    for port in (7431, 7432, 7433):
        eventually(lambda: urlopen(f"http://127.0.0.1:{sandbox.ports[port]}/readyz").read())
    config = sandbox.home / "haproxy.cfg"
    config.write_text(sandbox.map_ports((RECIPES / "haproxy.cfg").read_text()))
    sandbox.spawn("haproxy", "-db", "-n", "200", "-f", config)
    eventually(lambda: sandbox.connect(7420))

    clients = [fairlock.Client(sandbox.env["FAIRLOCK_SERVERS"]) for _ in range(9)]
    locks = [client.acquire(f"job:{n}", lease=120) for n, client in enumerate(clients)]
    nodes[0].kill()
    for client, lock in zip(clients, locks, strict=True):
        with client:
            lock.renew()
            assert lock.release()


def test_telemetry(client, caplog):
    exporter, reader, provider = InMemorySpanExporter(), InMemoryMetricReader(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    trace.set_tracer_provider(provider)
    metrics.set_meter_provider(MeterProvider(metric_readers=[reader]))
    telemetry.install()

    with client.lock("order:1") as lock, pytest.raises(fairlock.WaitTimeout):
        client.acquire("order:1", wait=0.2)
    client.acquire("order:2", lease=0.5).wait_lost()
    eventually(lambda: len(exporter.get_finished_spans()) >= 5)

    spans = exporter.get_finished_spans()
    assert [(s.name, s.attributes["fairlock.outcome"], s.status.is_ok) for s in spans] == [
        ("fairlock.wait", "granted", True),
        ("fairlock.wait", "timeout", False),
        ("fairlock.hold", "released", True),
        ("fairlock.wait", "granted", True),
        ("fairlock.hold", "expired", False),
    ]
    _, timeout, hold, *_ = spans
    assert hold.attributes["fairlock.key"] == "order:1"
    assert hold.attributes["fairlock.token"] == str(lock.token)
    assert 0.2e9 <= timeout.end_time - timeout.start_time <= hold.end_time - hold.start_time

    points = {
        (metric.name, *point.attributes.values()): point
        for metric in reader.get_metrics_data().resource_metrics[0].scope_metrics[0].metrics
        for point in metric.data.data_points
    }
    assert points["fairlock.wait", "order", "granted"].count == 2
    assert 0.2 <= points["fairlock.hold", "order", "released"].sum < 60
    assert [record.fairlock_event for record in caplog.records] == ["lock_lost"]
