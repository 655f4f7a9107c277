"""The Python conformance driver. See ../README.md for the commands.

`driver.py sync` uses blocking calls, and `driver.py asyncio` uses tasks.
"""

import asyncio
import logging
import os
import queue
import signal
import sys
import threading
import time
import warnings
from collections.abc import Callable, Coroutine
from typing import Any
from urllib.parse import unquote_to_bytes

import fairlock

CLIENT_OPTIONS = {
    "servers=",
    "url_prefix=",
    "namespace=",
    "name=",
    "secret=",
    "ca_file=",
    "connect_timeout=",
    "retry_for=",
    "follow_redirects=",
    "log=",
}
CALL_OPTIONS = {
    "lease=",
    "wait=",
    "deadline=",
    "keep_alive",
    "min_hold=",
    "max_hold=",
    "release_after_disconnect=",
    "shared",
    "limit=",
    "weight=",
    "value=",
    "cancellable",
}

# The run that reports the warnings about each key.
LOG_RUNS: dict[object, str] = {}


class KeyLog(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        fields = vars(record)
        if run_id := LOG_RUNS.get(fields.get("fairlock_key")):
            report(f"{run_id} log {fields['fairlock_event']} {record.getMessage()}")


# Scenarios lose locks and connections on purpose, and may end with locks held.
logging.getLogger("fairlock").addHandler(KeyLog())
warnings.filterwarnings("ignore", "a lock was discarded", RuntimeWarning)


class ScopeError(Exception):
    """Raised from the body of a `with` block."""


class Command:
    """A parsed `run_id verb op argument...` line."""

    def __init__(self, line: str) -> None:
        self.run_id, self.verb, *rest = line.split(" ")
        self.op = rest[0] if rest else ""
        self.arguments = rest[1:]

    def unknown_option(self) -> str | None:
        known = CLIENT_OPTIONS if self.verb == "open" else CALL_OPTIONS
        operands = {"open": 0, "attach": 2, "campaign": 2, "token": 2}.get(self.verb, 1)
        for word in self.arguments[operands:]:
            name, equals, _ = word.partition("=")
            if word and name + equals not in known:
                return word
        return None

    def option(self, name: str) -> str | None:
        for word in self.arguments:
            if word.startswith(name + "="):
                return word[len(name) + 1 :]
        return None

    def seconds(self, name: str) -> float | None:
        milliseconds = self.option(name)
        return None if milliseconds is None else int(milliseconds) / 1000

    @property
    def key(self) -> str | bytes:
        return decode(self.arguments[0])

    def client_options(self) -> dict[str, Any]:
        options: dict[str, Any] = {
            "name": text(self.option("name")),
            "namespace": text(self.option("namespace")),
            "secret": text(self.option("secret")),
            "ca_file": self.option("ca_file"),
            "connect_timeout": self.seconds("connect_timeout"),
            "retry_for": self.seconds("retry_for"),
            "follow_redirects": self.option("follow_redirects"),
        }
        return {name: value for name, value in options.items() if value is not None}

    def lock_options(self) -> dict[str, Any]:
        durations = ("lease", "wait", "min_hold", "max_hold", "release_after_disconnect")
        options = {name: self.seconds(name) for name in durations}
        given: dict[str, Any] = {
            name: value for name, value in options.items() if value is not None
        }

        if (deadline := self.seconds("deadline")) is not None:
            given["deadline"] = time.monotonic() + deadline
        if "keep_alive" in self.arguments:
            given["keep_alive"] = True
        if "shared" in self.arguments:
            given["shared"] = True
        if limit := self.option("limit"):
            given["limit"] = int(limit)
        if weight := self.option("weight"):
            given["weight"] = int(weight)
        if value := self.option("value"):
            given["value"] = decode(value)
        return given


class Context:
    """The state of one scenario run."""

    def __init__(self, run_id: str) -> None:
        self.run_id = run_id
        self.client: Any = None
        self.locks: dict[str, Any] = {}
        self.scopes: dict[str, Any] = {}
        self.tasks: dict[str, asyncio.Task[None]] = {}
        self.completed: set[str] = set()

    def report(self, op: str, text: str) -> None:
        if not text.startswith("lost "):
            self.completed.add(op)
        report(f"{self.run_id} {op} {text}")

    def granted(self, op: str, lock: Any) -> None:
        self.locks[op] = lock
        if lock is None:
            self.report(op, "none")
        else:
            self.report(op, f"granted {encode(lock.key_bytes)} {lock.token}")

    def lock(self, command: Command) -> Any:
        """Returns the lock that the command's first argument names."""
        return self.locks[command.arguments[0]]

    def end(self) -> None:
        """Stops renewing the run's locks, which would keep its closed client connected."""
        for lock in list(self.locks.values()):
            if lock is not None:
                lock.detach()

    def on_lost(self, op: str) -> Callable[[str], None]:
        return lambda reason: self.report(op, f"lost {reason}")

    def acquire(self, command: Command, enter: str) -> Any:
        """Returns a lock or, with asyncio, an awaitable. The method `enter` enters a scope."""
        options = {**command.lock_options(), "on_lost": self.on_lost(command.op)}
        match command.verb:
            case "acquire":
                return self.client.acquire(command.key, **options)
            case "try":
                return self.client.try_acquire(command.key, **options)
            case "attach":
                return self.client.attach(command.key, int(command.arguments[1]), **options)
            case "acquire_all":
                scope = self.client.lock_all(command.arguments[0].split(","), **options)
            case "campaign":
                scope = self.client.election(command.key).campaign(
                    decode(command.arguments[1]), **options
                )
            case _:
                scope = self.client.lock(command.key, **options)

        self.scopes[command.op] = scope
        return getattr(scope, enter)()

    def execute_immediate(self, command: Command) -> bool:
        """Executes a non-blocking command. Returns False for any other command."""
        if command.verb == "remaining":
            remaining = self.lock(command).remaining
            self.report(command.op, f"remaining {int(remaining * 1000)}")
        elif command.verb == "held":
            self.report(command.op, f"held {format_bool(self.lock(command).held)}")
        elif command.verb == "detach":
            token = self.lock(command).detach()
            self.report(command.op, f"token {token}")
        elif command.verb == "token":
            token = self.lock(command).token_for(command.arguments[1])
            self.report(command.op, f"token {token}")
        elif command.verb == "check":
            try:
                self.lock(command).check()
                self.report(command.op, "passed")
            except Exception as error:
                self.report(command.op, format_error(error))
        else:
            return False
        return True


def report(line: str) -> None:
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


def format_bool(value: bool) -> str:
    return "true" if value else "false"


def format_leader(leader: Any) -> str:
    return f"leader {leader.token} {encode(leader.value_bytes)}" if leader else "leader none"


def text(encoded: str | None) -> str | None:
    return None if encoded is None else unquote_to_bytes(encoded).decode()


def decode(encoded: str) -> str | bytes:
    key = unquote_to_bytes(encoded)
    try:
        return key.decode()
    except UnicodeDecodeError:
        return key


def encode(raw: bytes) -> str:
    """Percent-encodes spaces, control characters and the percent sign."""
    escaped = (
        b"%%%02X" % byte if byte <= 0x20 or byte in b"%\x7f" else bytes([byte]) for byte in raw
    )
    return b"".join(escaped).decode(errors="replace")


def format_error(error: BaseException) -> str:
    match error:
        case ScopeError():
            return "error scope"
        case fairlock.WaitTimeout(holder=fairlock.HeldLock(key=key, name=holder, age=age)):
            return f"error wait_timeout {key} {holder} {round(age * 1000)} {error.position or 0}"
        case fairlock.Refused():
            return f"error refused {error.code}"
        case fairlock.LockLost():
            return f"error lock_lost {error.reason}"
        case KeyboardInterrupt() | asyncio.CancelledError():
            return "error cancelled"

    names = {
        fairlock.WaitTimeout: "wait_timeout",
        fairlock.ConnectionFailed: "connection_failed",
        fairlock.ReleaseUnconfirmed: "release_unconfirmed",
        fairlock.ClientClosed: "closed",
        fairlock.ForkedClient: "forked",
        ValueError: "invalid_argument",
        TypeError: "invalid_argument",
    }
    for kind, name in names.items():
        if isinstance(error, kind):
            return f"error {name}"
    return f"error {type(error).__name__} {error}"


def sync_call(context: Context, command: Command) -> None:
    """Executes one operation on the calling thread."""
    op = command.op
    try:
        match command.verb:
            case "open":
                if key := command.option("log"):
                    LOG_RUNS[key] = command.run_id
                servers = (command.option("url_prefix") or "") + (command.option("servers") or "")
                context.client = fairlock.Client(servers, **command.client_options())
                context.report(op, "open")
            case "acquire" | "try" | "acquire_all" | "attach" | "campaign" | "enter_scope":
                context.granted(op, context.acquire(command, "__enter__"))
            case "locked":
                locked = context.client.locked(command.key)
                context.report(op, f"locked {format_bool(locked)}")
            case "force_release":
                released = context.client.force_release(command.key)
                context.report(op, f"released {format_bool(released)}")
            case "leader":
                leader = context.client.election(command.key).leader()
                context.report(op, format_leader(leader))
            case "observe":
                for leader in context.client.election(command.key).observe():
                    context.report(op, format_leader(leader))
            case "exit_scope" if command.arguments[0] in context.scopes:
                context.scopes.pop(command.arguments[0]).__exit__(None, None, None)
                context.report(op, "exited")
            case "release":
                released = context.lock(command).release()
                context.report(op, f"released {format_bool(released)}")
            case "wait_lost":
                reason = context.lock(command).wait_lost()
                context.report(op, f"ended {reason}")
            case "renew":
                context.lock(command).renew(command.seconds("lease"))
                context.report(op, "renewed")
            case "exit_scope":
                with context.locks.pop(command.arguments[0]):
                    pass
                context.report(op, "exited")
            case "fail_scope":
                with context.locks.pop(command.arguments[0]):
                    raise ScopeError
            case "close":
                context.client.close()
                context.report(op, "closed")
            case verb:
                context.report(op, f"unknown verb {verb}")
    except (Exception, KeyboardInterrupt) as error:
        context.report(op, format_error(error))


def run_sync() -> None:
    """Runs each call on a thread. Cancellable calls use the main thread, which handles SIGINT."""
    main_queue: queue.SimpleQueue[tuple[Context, Command] | None] = queue.SimpleQueue()
    contexts: dict[str, Context] = {}

    def read() -> None:
        for line in sys.stdin:
            command = Command(line.rstrip("\n"))
            context = contexts.setdefault(command.run_id, Context(command.run_id))
            if word := command.unknown_option():
                context.report(command.op, f"unknown option {word}")
            elif command.verb == "end":
                # Close the client so that it stops reconnecting.
                finished = contexts.pop(command.run_id)
                finished.end()
                if finished.client is not None:
                    threading.Thread(target=finished.client.close, daemon=True).start()
            elif command.verb == "exit":
                main_queue.put(None)
                return
            elif command.verb == "cancel":
                # If the call has finished, the signal could interrupt the next one.
                if command.op not in context.completed:
                    os.kill(os.getpid(), signal.SIGINT)
            elif command.verb == "open":
                sync_call(context, command)
            elif "cancellable" in command.arguments:
                main_queue.put((context, command))
            elif not context.execute_immediate(command):
                threading.Thread(target=sync_call, args=(context, command), daemon=True).start()

        # Exit without waiting for blocked calls.
        os._exit(0)

    threading.Thread(target=read, daemon=True).start()
    while True:
        try:
            job = main_queue.get()
            if job is None:
                break
            sync_call(*job)
        except KeyboardInterrupt:
            # The call finished before the signal arrived.
            continue


async def async_call(context: Context, command: Command) -> None:
    """Executes one operation in the current task."""
    op = command.op
    try:
        match command.verb:
            case "open":
                if key := command.option("log"):
                    LOG_RUNS[key] = command.run_id
                servers = (command.option("url_prefix") or "") + (command.option("servers") or "")
                context.client = fairlock.AsyncClient(servers, **command.client_options())
                context.report(op, "open")
            case "acquire" | "try" | "acquire_all" | "attach" | "campaign" | "enter_scope":
                context.granted(op, await context.acquire(command, "__aenter__"))
            case "locked":
                locked = await context.client.locked(command.key)
                context.report(op, f"locked {format_bool(locked)}")
            case "force_release":
                released = await context.client.force_release(command.key)
                context.report(op, f"released {format_bool(released)}")
            case "leader":
                leader = await context.client.election(command.key).leader()
                context.report(op, format_leader(leader))
            case "observe":
                async for leader in context.client.election(command.key).observe():
                    context.report(op, format_leader(leader))
            case "exit_scope" if command.arguments[0] in context.scopes:
                await context.scopes.pop(command.arguments[0]).__aexit__(None, None, None)
                context.report(op, "exited")
            case "release":
                released = await context.lock(command).release()
                context.report(op, f"released {format_bool(released)}")
            case "wait_lost":
                reason = await context.lock(command).wait_lost()
                context.report(op, f"ended {reason}")
            case "renew":
                await context.lock(command).renew(command.seconds("lease"))
                context.report(op, "renewed")
            case "exit_scope":
                async with context.locks.pop(command.arguments[0]):
                    pass
                context.report(op, "exited")
            case "fail_scope":
                async with context.locks.pop(command.arguments[0]):
                    raise ScopeError
            case "close":
                await context.client.close()
                context.report(op, "closed")
            case verb:
                context.report(op, f"unknown verb {verb}")
    except (Exception, asyncio.CancelledError) as error:
        context.report(op, format_error(error))


async def run_asyncio() -> None:
    """Runs each call as a task on one event loop."""
    loop = asyncio.get_running_loop()
    lines: asyncio.Queue[str | None] = asyncio.Queue()

    def read() -> None:
        for line in sys.stdin:
            loop.call_soon_threadsafe(lines.put_nowait, line.rstrip("\n"))
            # A thread that is reading stdin would abort the interpreter's shutdown.
            if Command(line.rstrip("\n")).verb == "exit":
                return
        loop.call_soon_threadsafe(lines.put_nowait, None)

    threading.Thread(target=read, daemon=True).start()
    contexts: dict[str, Context] = {}

    while (line := await lines.get()) is not None:
        command = Command(line)
        context = contexts.setdefault(command.run_id, Context(command.run_id))
        if word := command.unknown_option():
            context.report(command.op, f"unknown option {word}")
        elif command.verb == "end":
            finished = contexts.pop(command.run_id)
            # The run is over: discard further results and cancel the remaining tasks.
            finished.report = lambda op, text: None  # type: ignore[method-assign]
            for task in finished.tasks.values():
                task.cancel()
            finished.end()
            if finished.client is not None:
                # Close the client so that it stops reconnecting.
                finished.tasks["end"] = loop.create_task(finished.client.close())
        elif command.verb == "exit":
            # asyncio.run() cancels the remaining tasks, which is not a result.
            context.report = lambda op, text: None  # type: ignore[method-assign]
            return
        elif command.verb == "cancel":
            context.tasks[command.op].cancel()
        elif not context.execute_immediate(command):
            call: Coroutine[Any, Any, None] = async_call(context, command)
            context.tasks[command.op] = loop.create_task(call)


report("ready")
if sys.argv[1:] == ["sync"]:
    run_sync()
elif sys.argv[1:] == ["asyncio"]:
    asyncio.run(run_asyncio())
else:
    sys.exit("driver.py sync | asyncio")
