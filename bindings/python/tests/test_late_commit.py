"""`warn_on_late_commit` on SQLite. tests/fencing adds other databases and the asyncio drivers."""

import asyncio
import gc
import importlib
import sys
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

import fairlock
from fairlock import Client, _late_commit
from fairlock.sqlalchemy import fenced, warn_on_late_commit

Reports = Callable[[], list[str]]


class Base(DeclarativeBase):
    pass


class Meter(Base):
    __tablename__ = "meters"
    id: Mapped[int] = mapped_column(primary_key=True)
    units: Mapped[int] = mapped_column(default=0)


@contextmanager
def new_engine() -> Iterator[sa.Engine]:
    """Yield an in-memory database with one meter, whose id is 1."""
    engine = sa.create_engine("sqlite://")
    Base.metadata.create_all(engine)
    with engine.begin() as connection:
        connection.execute(sa.insert(Meter))
    yield engine
    engine.dispose()


@pytest.fixture
def db(monkeypatch: pytest.MonkeyPatch) -> Iterator[Session]:
    """A session whose engine is watched. The test's end restores the module's global state."""
    monkeypatch.setattr(_late_commit, "is_enabled", False)
    monkeypatch.setattr(_late_commit, "_warned", set())
    with new_engine() as engine, Session(engine) as session:
        warn_on_late_commit(engine)
        yield session


@pytest.fixture
def reports(caplog: pytest.LogCaptureFixture) -> Reports:
    """Return a function that returns the key and place of each warning so far."""

    def reported() -> list[str]:
        return [text.split(" was released")[0] for text in caplog.messages if "SQLAlchemy" in text]

    return reported


def next_line(key: str = "key") -> str:
    """Return the report of a block that begins on the caller's next line."""
    return f"lock {key!r} ({__file__}:{sys._getframe(1).f_lineno + 1})"


def increment(db: Session) -> None:
    db.get_one(Meter, 1).units += 1


def increment_in_sql(db: Session) -> None:
    """Unlike `increment`, send the write at once."""
    db.execute(sa.text("UPDATE meters SET units = units + 1"))


def in_savepoint(db: Session) -> None:
    with db.begin_nested():
        increment(db)


def after_a_commit(db: Session) -> None:
    increment(db)
    db.commit()
    increment(db)
    db.flush()


# The ways in which a block can leave a write uncommitted.
WRITES: dict[str, Callable[[Session], object]] = {
    "unflushed": increment,
    "savepoint": in_savepoint,
    "after a commit": after_a_commit,
    "returning": lambda db: db.scalars(sa.update(Meter).values(units=1).returning(Meter.id)).all(),
    "text": increment_in_sql,
    "driver": lambda db: db.connection().exec_driver_sql("UPDATE meters SET units = units + 1"),
}


@pytest.mark.parametrize("write", WRITES)
def test_reports_a_block_once(client: Client, db: Session, reports: Reports, write: str) -> None:
    # A block is identified by its line, so the second key adds no report.
    for key in "key", "other":
        expected = next_line()
        with client.lock(key):
            WRITES[write](db)
        db.commit()
        assert reports() == [expected]
    assert db.get_one(Meter, 1).units > 0


def test_reports_each_block_of_a_transaction(
    address: str, client: Client, db: Session, reports: Reports
) -> None:
    # A block on a lock from `acquire` is reported.
    expected = [next_line("acquired")]
    with client.acquire("acquired"):
        increment(db)

    # A reentered lock is reported only for its outermost block.
    async def main() -> None:
        async with fairlock.AsyncClient(address) as async_client:
            expected.append(next_line())
            async with async_client.lock("key"):
                async with async_client.lock("key", reentrant=True):
                    increment_in_sql(db)

    asyncio.run(main())

    # The block that encloses the commit is not reported.
    with client.lock("still held"):
        increment_in_sql(db)
        db.commit()
        assert reports() == expected


def test_reports_decorated_functions(client: Client, db: Session, reports: Reports) -> None:
    async def write() -> None:
        increment_in_sql(db)

    decorate = client.lock("key")
    locked_increment = decorate(increment)
    locked_write = decorate(write)
    locked_increment(db)
    asyncio.run(locked_write())
    db.commit()

    # The place of a decorated function is its definition.
    lines = increment.__code__.co_firstlineno, write.__code__.co_firstlineno
    assert reports() == [f"lock 'key' ({__file__}:{line})" for line in lines]


def test_reports_at_most_100_places(client: Client, db: Session, reports: Reports) -> None:
    max_places = 100
    # Each line of the source is a place of its own.
    source = "with client.lock('key'): write(db)\n" * (max_places + 1)
    exec(source, {"client": client, "db": db, "write": increment_in_sql})
    db.commit()
    assert len(reports()) == max_places


@pytest.mark.parametrize("end", [Session.commit, Session.rollback])
def test_ignores_a_transaction_that_ends_in_time(
    client: Client, db: Session, reports: Reports, end: Callable[[Session], None]
) -> None:
    with client.lock("key"):
        with client.lock("key", reentrant=True):
            increment(db)
        end(db)

    # This write belongs to a new transaction, which has run nothing inside the block.
    db.add(Meter())
    db.commit()
    assert reports() == []


def test_ignores_a_refresh_after_the_commit(client: Client, db: Session, reports: Reports) -> None:
    """Reading an expired object begins a second transaction, which a later write then joins."""
    with client.lock("key"):
        increment(db)
        db.commit()
        db.get_one(Meter, 1)
    db.add(Meter())
    db.commit()
    assert reports() == []


@pytest.mark.parametrize("flushes", [False, True])
def test_autocommit_needs_a_flush(
    client: Client, db: Session, reports: Reports, flushes: bool
) -> None:
    """A flush commits the write inside the block. Otherwise it is sent only after the release."""
    db.connection(execution_options={"isolation_level": "AUTOCOMMIT"})
    expected = next_line()
    with client.lock("key"):
        increment(db)
        if flushes:
            db.flush()

    db.add(Meter())
    db.commit()
    assert reports() == ([] if flushes else [expected])


def test_ignores_a_read(client: Client, db: Session, reports: Reports) -> None:
    with client.lock("key"):
        db.get_one(Meter, 1)
    db.commit()
    assert reports() == []


@pytest.mark.parametrize("mode", [{"shared": True}, {"limit": 2}])
def test_ignores_other_modes(client: Client, db: Session, reports: Reports, mode: Any) -> None:
    with client.lock("key", **mode):
        increment(db)
    db.commit()
    assert reports() == []


def test_ignores_a_lost_lock(client: Client, db: Session, reports: Reports) -> None:
    with pytest.raises(fairlock.LockLost), client.lock("key"):
        increment(db)
        client.force_release("key")
    db.commit()
    assert reports() == []


def test_ignores_work_after_an_early_release(client: Client, db: Session, reports: Reports) -> None:
    with client.lock("key") as lock:
        lock.release()
        increment(db)
    db.commit()
    assert reports() == []


def test_ignores_a_fenced_transaction(client: Client, db: Session, reports: Reports) -> None:
    with client.lock("key") as lock:
        db.execute(sa.text(lock.fence_sql("sqlite").table))
        db.commit()
        with fenced(db, lock):
            increment_in_sql(db)
            lock.release()
    db.commit()
    assert reports() == []


@pytest.mark.usefixtures("db")  # Enables the warning, but for another engine.
def test_ignores_other_engines(client: Client, reports: Reports) -> None:
    with new_engine() as engine, Session(engine) as unwatched:
        with client.lock("key"):
            increment(unwatched)
        unwatched.commit()
    assert reports() == []


def test_locks_are_not_watched_by_default(client: Client) -> None:
    with client.lock("key") as lock:
        assert lock not in _late_commit._blocks


def test_dialect_need_not_detect_autocommit(client: Client, db: Session, reports: Reports) -> None:
    """The write must not fail. It counts as uncommitted, because the mode is unknown."""
    # On SQLite, the dialect is asked only after a write that has begun no transaction.
    db.connection(execution_options={"isolation_level": "AUTOCOMMIT"})
    dialect = db.get_bind().dialect
    detect = mock.Mock(side_effect=NotImplementedError)

    with mock.patch.object(dialect, "detect_autocommit_setting", detect), client.lock("key"):
        increment_in_sql(db)
    detect.assert_called()

    db.commit()
    assert len(reports()) == 1


def test_keeps_no_lock_after_a_rollback(client: Client, db: Session) -> None:
    with client.lock("key"):
        lock = weakref.ref(fairlock.current_lock())
        increment(db)

    db.rollback()
    gc.collect()
    assert lock() is None


def test_rejects_a_session(db: Session) -> None:
    with pytest.raises(TypeError, match="got Session"):
        warn_on_late_commit(db)  # type: ignore[arg-type]


def test_rejects_an_old_sqlalchemy(monkeypatch: pytest.MonkeyPatch) -> None:
    """SQLAlchemy added `detect_autocommit_setting` in 2.0.43, the oldest supported version."""
    monkeypatch.delattr(sa.Dialect, "detect_autocommit_setting")
    monkeypatch.delitem(sys.modules, "fairlock.sqlalchemy")
    with pytest.raises(ImportError, match="requires SQLAlchemy"):
        importlib.import_module("fairlock.sqlalchemy")
