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
from collections.abc import Callable
from functools import partial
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
# How many words precede the options, for the verbs that do not have exactly one.
OPERAND_COUNTS = {"open": 0, "attach": 2, "campaign": 2, "evict_token": 2, "token": 2}
# These never block, so both APIs execute them at once.
IMMEDIATE_VERBS = {"remaining", "held", "detach", "token", "check", "fence"}

# The run that reports the warnings about each key.
LOG_RUNS: dict[object, str] = {}


class KeyLog(logging.Handler):
    """Reports the warnings about the keys in `LOG_RUNS`, and discards all others."""

    def emit(self, record: logging.LogRecord) -> None:
        fields = vars(record)
        run_id = LOG_RUNS.get(fields.get("fairlock_key"))
        if run_id:
            print_line(f"{run_id} log {fields['fairlock_event']} {record.getMessage()}")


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
        """Returns the first word after the operands that is not an option."""
        known = CLIENT_OPTIONS if self.verb == "open" else CALL_OPTIONS
        operands = OPERAND_COUNTS.get(self.verb, 1)
        for word in self.arguments[operands:]:
            name, equals, _ = word.partition("=")
            if word and name + equals not in known:
                return word
        return None

    def option(self, name: str) -> str | None:
        for word in self.arguments:
            if word.startswith(name + "="):
                return word.removeprefix(name + "=")
        return None

    def seconds(self, name: str) -> float | None:
        milliseconds = self.option(name)
        return None if milliseconds is None else int(milliseconds) / 1000

    @property
    def key(self) -> str | bytes:
        return decode(self.arguments[0])

    def client_options(self) -> dict[str, Any]:
        options: dict[str, Any] = {
            "name": decode_text(self.option("name")),
            "namespace": decode_text(self.option("namespace")),
            "secret": decode_text(self.option("secret")),
            "ca_file": self.option("ca_file"),
            "connect_timeout": self.seconds("connect_timeout"),
            "retry_for": self.seconds("retry_for"),
            "follow_redirects": self.option("follow_redirects"),
        }
        return {name: value for name, value in options.items() if value is not None}

    def lock_options(self) -> dict[str, Any]:
        options: dict[str, Any] = {}
        for name in ["lease", "wait", "min_hold", "max_hold", "release_after_disconnect"]:
            seconds = self.seconds(name)
            if seconds is not None:
                options[name] = seconds

        for name in ["keep_alive", "shared"]:
            if name in self.arguments:
                options[name] = True

        for name, convert in {"limit": int, "weight": int, "value": decode}.items():
            text = self.option(name)
            if text:
                options[name] = convert(text)

        deadline = self.seconds("deadline")
        if deadline is not None:
            options["deadline"] = time.monotonic() + deadline
        return options


class Context:
    """The state of one scenario run."""

    def __init__(self, run_id: str) -> None:
        self.run_id = run_id
        self.client: Any = None
        # Whether to discard all further results.
        self.muted = False

        # These have the operation's name as their key.
        self.locks: dict[str, Any] = {}
        self.scopes: dict[str, Any] = {}
        self.tasks: dict[str, asyncio.Task[None]] = {}
        self.completed: set[str] = set()

    def report(self, op: str, text: str) -> None:
        """Reports the result of an operation, which can then no longer be cancelled."""
        self.completed.add(op)
        self.send(op, text)

    def send(self, op: str, text: str) -> None:
        if not self.muted:
            print_line(f"{self.run_id} {op} {text}")

    def open(self, command: Command, client_class: type) -> None:
        log_key = command.option("log")
        if log_key:
            LOG_RUNS[log_key] = self.run_id

        servers = (command.option("url_prefix") or "") + (command.option("servers") or "")
        self.client = client_class(servers, **command.client_options())
        self.report(command.op, "open")

    def granted(self, op: str, lock: Any) -> None:
        self.locks[op] = lock
        if lock is None:
            self.report(op, "none")
        else:
            self.report(op, f"granted {encode(lock.key_bytes)} {lock.token}")

    def lock(self, command: Command) -> Any:
        """Returns the lock that the command's first argument names."""
        return self.locks[command.arguments[0]]

    def detach_locks(self) -> None:
        """Stops renewing the run's locks, which would keep its closed client connected."""
        for lock in list(self.locks.values()):
            if lock is not None:
                lock.detach()

    def on_lost(self, op: str) -> Callable[[str], None]:
        return lambda reason: self.send(op, f"lost {reason}")

    def acquire(self, command: Command, enter: str) -> Any:
        """Returns a lock or, with asyncio, an awaitable.

        Some verbs use a context manager, which stays open until `exit_scope`. `enter` names the
        method that enters it: `__enter__` or `__aenter__`.
        """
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
                value = decode(command.arguments[1])
                scope = self.client.election(command.key).campaign(value, **options)
            case "enter_scope":
                scope = self.client.lock(command.key, **options)

        self.scopes[command.op] = scope
        return getattr(scope, enter)()

    def execute_immediate(self, command: Command) -> None:
        """Executes one of the `IMMEDIATE_VERBS`."""
        op = command.op
        match command.verb:
            case "remaining":
                milliseconds = int(self.lock(command).remaining * 1000)
                self.report(op, f"remaining {milliseconds}")
            case "held":
                self.report(op, f"held {format_bool(self.lock(command).held)}")
            case "detach":
                token = self.lock(command).detach()
                self.report(op, f"token {token}")
            case "token":
                token = self.lock(command).token_for(command.arguments[1])
                self.report(op, f"token {token}")
            case "check":
                self.report(op, format_check(self.lock(command).check))
            case "fence":
                self.report(op, format_check(lambda: self.lock(command).fence_sql("sqlite")))


def format_check(check: Callable[[], object]) -> str:
    try:
        check()
    except Exception as error:
        return format_error(error)
    return "passed"


def print_line(line: str) -> None:
    # Unlike `print`, this uses one write, so the lines of different threads do not interleave.
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


def format_bool(value: bool) -> str:
    return "true" if value else "false"


def format_leader(leader: Any) -> str:
    return f"leader {leader.token} {encode(leader.value_bytes)}" if leader else "leader none"


def decode_text(encoded: str | None) -> str | None:
    return None if encoded is None else unquote_to_bytes(encoded).decode()


def decode(encoded: str) -> str | bytes:
    """Decodes a key or value to a string if it is valid UTF-8, otherwise to bytes."""
    key = unquote_to_bytes(encoded)
    try:
        return key.decode()
    except UnicodeDecodeError:
        return key


def encode(raw: bytes) -> str:
    """Percent-encodes spaces, control characters and the percent sign."""
    escaped = bytearray()
    for byte in raw:
        if byte <= ord(" ") or byte in b"%\x7f":
            escaped += b"%%%02X" % byte
        else:
            escaped.append(byte)
    return escaped.decode(errors="replace")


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
                context.open(command, fairlock.Client)
            case "acquire" | "try" | "acquire_all" | "attach" | "campaign" | "enter_scope":
                lock = context.acquire(command, "__enter__")
                context.granted(op, lock)
            case "locked":
                locked = context.client.locked(command.key)
                context.report(op, f"locked {format_bool(locked)}")
            case "evict" | "evict_token":
                token = int(command.arguments[1]) if command.verb == "evict_token" else None
                evicted = context.client.evict(command.key, token)
                context.report(op, f"evicted {format_bool(evicted)}")
            case "force_release":
                released = context.client.force_release(command.key)
                context.report(op, f"released {format_bool(released)}")
            case "leader":
                leader = context.client.election(command.key).leader()
                context.report(op, format_leader(leader))
            case "observe":
                for leader in context.client.election(command.key).observe():
                    context.report(op, format_leader(leader))
            case "release":
                released = context.lock(command).release()
                context.report(op, f"released {format_bool(released)}")
            case "wait_lost":
                reason = context.lock(command).wait_lost()
                context.report(op, f"ended {reason}")
            case "renew":
                context.lock(command).renew(command.seconds("lease"))
                context.report(op, "renewed")
            case "exit_scope" if command.arguments[0] in context.scopes:
                scope = context.scopes.pop(command.arguments[0])
                scope.__exit__(None, None, None)
                context.report(op, "exited")
            case "exit_scope":
                # The lock was acquired without a scope, so it is its own context manager.
                lock = context.locks.pop(command.arguments[0])
                with lock:
                    pass
                context.report(op, "exited")
            case "fail_scope":
                lock = context.locks.pop(command.arguments[0])
                with lock:
                    raise ScopeError
            case "close":
                context.client.close()
                context.report(op, "closed")
            case verb:
                context.report(op, f"unknown verb {verb}")
    except (Exception, KeyboardInterrupt) as error:
        context.report(op, format_error(error))


def read_sync_commands(main_calls: queue.SimpleQueue[Callable[[], None] | None]) -> None:
    """Dispatches the commands. `main_calls` passes calls to the main thread, and None ends it."""
    contexts: dict[str, Context] = {}

    for line in sys.stdin:
        command = Command(line.rstrip("\n"))
        if command.run_id not in contexts:
            contexts[command.run_id] = Context(command.run_id)
        context = contexts[command.run_id]
        unknown = command.unknown_option()

        if unknown:
            context.report(command.op, f"unknown option {unknown}")
        elif command.verb == "end":
            del contexts[command.run_id]
            context.detach_locks()
            if context.client is not None:
                # Close the client so that it stops reconnecting.
                threading.Thread(target=context.client.close, daemon=True).start()
        elif command.verb == "exit":
            main_calls.put(None)
            return
        elif command.verb == "cancel":
            # If the call has finished, the signal could interrupt the next one.
            if command.op not in context.completed:
                os.kill(os.getpid(), signal.SIGINT)
        elif command.verb == "open":
            # The next command needs the client.
            sync_call(context, command)
        elif "cancellable" in command.arguments:
            main_calls.put(partial(sync_call, context, command))
        elif command.verb in IMMEDIATE_VERBS:
            context.execute_immediate(command)
        else:
            threading.Thread(target=sync_call, args=(context, command), daemon=True).start()

    # The input has ended. Exit without waiting for blocked calls.
    os._exit(0)


def run_sync() -> None:
    """Runs each call on a thread. Cancellable calls use the main thread, which handles SIGINT."""
    main_calls: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
    threading.Thread(target=read_sync_commands, args=(main_calls,), daemon=True).start()

    while True:
        try:
            call = main_calls.get()
            if call is None:
                break
            call()
        except KeyboardInterrupt:
            # The call finished before the signal arrived.
            continue


async def async_call(context: Context, command: Command) -> None:
    """Executes one operation in the current task."""
    op = command.op
    try:
        match command.verb:
            case "open":
                context.open(command, fairlock.AsyncClient)
            case "acquire" | "try" | "acquire_all" | "attach" | "campaign" | "enter_scope":
                lock = await context.acquire(command, "__aenter__")
                context.granted(op, lock)
            case "locked":
                locked = await context.client.locked(command.key)
                context.report(op, f"locked {format_bool(locked)}")
            case "evict" | "evict_token":
                token = int(command.arguments[1]) if command.verb == "evict_token" else None
                evicted = await context.client.evict(command.key, token)
                context.report(op, f"evicted {format_bool(evicted)}")
            case "force_release":
                released = await context.client.force_release(command.key)
                context.report(op, f"released {format_bool(released)}")
            case "leader":
                leader = await context.client.election(command.key).leader()
                context.report(op, format_leader(leader))
            case "observe":
                async for leader in context.client.election(command.key).observe():
                    context.report(op, format_leader(leader))
            case "release":
                released = await context.lock(command).release()
                context.report(op, f"released {format_bool(released)}")
            case "wait_lost":
                reason = await context.lock(command).wait_lost()
                context.report(op, f"ended {reason}")
            case "renew":
                await context.lock(command).renew(command.seconds("lease"))
                context.report(op, "renewed")
            case "exit_scope" if command.arguments[0] in context.scopes:
                scope = context.scopes.pop(command.arguments[0])
                await scope.__aexit__(None, None, None)
                context.report(op, "exited")
            case "exit_scope":
                # The lock was acquired without a scope, so it is its own context manager.
                lock = context.locks.pop(command.arguments[0])
                async with lock:
                    pass
                context.report(op, "exited")
            case "fail_scope":
                lock = context.locks.pop(command.arguments[0])
                async with lock:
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
    # None marks the end of the input.
    commands: asyncio.Queue[Command | None] = asyncio.Queue()

    def read() -> None:
        for line in sys.stdin:
            command = Command(line.rstrip("\n"))
            loop.call_soon_threadsafe(commands.put_nowait, command)
            # A thread that is reading stdin would abort the interpreter's shutdown.
            if command.verb == "exit":
                return
        loop.call_soon_threadsafe(commands.put_nowait, None)

    threading.Thread(target=read, daemon=True).start()
    contexts: dict[str, Context] = {}

    while True:
        command = await commands.get()
        if command is None:
            return

        if command.run_id not in contexts:
            contexts[command.run_id] = Context(command.run_id)
        context = contexts[command.run_id]
        unknown = command.unknown_option()

        if unknown:
            context.report(command.op, f"unknown option {unknown}")
        elif command.verb == "end":
            # The run is over: discard further results and cancel the remaining tasks.
            finished = contexts.pop(command.run_id)
            finished.muted = True
            for task in finished.tasks.values():
                task.cancel()
            finished.detach_locks()
            if finished.client is not None:
                # Close the client so that it stops reconnecting.
                finished.tasks["end"] = loop.create_task(finished.client.close())
        elif command.verb == "exit":
            # asyncio.run() cancels the remaining tasks, which is not a result.
            context.muted = True
            return
        elif command.verb == "cancel":
            context.tasks[command.op].cancel()
        elif command.verb in IMMEDIATE_VERBS:
            context.execute_immediate(command)
        else:
            context.tasks[command.op] = loop.create_task(async_call(context, command))


print_line("ready")
if sys.argv[1:] == ["sync"]:
    run_sync()
elif sys.argv[1:] == ["asyncio"]:
    asyncio.run(run_asyncio())
else:
    sys.exit("driver.py sync | asyncio")
