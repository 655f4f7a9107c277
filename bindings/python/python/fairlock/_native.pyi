"""Private bindings to the Rust client and server, documented in `src/`."""

from collections.abc import Callable
from types import GenericAlias, TracebackType
from typing import Any, Literal, Self, TypedDict, disjoint_base, final, type_check_only

from ._convert import Keys
from ._options import Options
from ._scope import TaskRef
from ._types import GrantState, LockEnd, LostReason, Mode

VERSION: str
DEFAULT_ROWS: int

# The records of `src/records.rs`. At run time they are plain dictionaries.

@type_check_only
class FenceSql(TypedDict):
    table: str
    claim: str
    check: str
    reset: str | None
    mark: str | None
    verify: str

@type_check_only
class HeldLock(TypedDict):
    key: bytes
    token: int
    state: GrantState
    age: float
    remaining: float
    waiters: int
    user: str | None
    name: str | None
    address: str
    mode: Mode
    limit: int | None
    weight: int
    holders: int
    held_weight: int
    value: bytes | None

@type_check_only
class Holders(TypedDict):
    count: int
    first: list[HeldLock]

@type_check_only
class KeyState(TypedDict):
    waiters: int
    holder: HeldLock | None

@type_check_only
class Leader(TypedDict):
    value: bytes
    token: int
    name: str | None

@type_check_only
class LockPage(TypedDict):
    locks: list[HeldLock]
    next: bytes | None

@type_check_only
class LogRecord(TypedDict):
    level: int
    message: str
    event: str
    key: bytes | None
    server: str | None
    token: int | None
    duration: float | None
    outcome: str | None

@type_check_only
class Status(TypedDict):
    role: Literal["starting", "standby", "active", "leaving"]
    node: str
    active: str | None
    term: int
    held: int
    waiting: int
    connections: int
    standbys: list[str]
    peers: list[str]
    voters: int | None
    preemption_suspended: bool
    problem: str | None
    cluster_id: str | None
    version: str

@type_check_only
class Waiter(TypedDict):
    position: int
    waited: float
    user: str | None
    name: str | None
    address: str
    mode: Mode
    limit: int | None
    weight: int

@type_check_only
class Waiters(TypedDict):
    count: int
    first: list[Waiter]

def cork() -> None: ...
def uncork() -> None: ...
def fork_generation() -> int: ...
def stop_clients() -> None: ...
def forget_stderr() -> None: ...
def notify_log(queue: CompletionQueue, id: int) -> None: ...
def drain_log() -> list[LogRecord]: ...
def panic_for_test(while_blocking: bool) -> None: ...

@final
class CompletionQueue:
    @staticmethod
    def open() -> tuple[CompletionQueue, int]: ...
    @property
    def inherited(self) -> bool: ...
    def drain(self) -> list[tuple[int, object]]: ...

@final
class Call[T]:
    def __class_getitem__(cls, key: Any) -> GenericAlias: ...
    def block(self, timeout: float | None) -> T: ...
    def submit(self, queue: CompletionQueue, id: int) -> None: ...
    def spawn(self) -> None: ...
    def cancel(self) -> None: ...

@final
class Lock:
    @property
    def keys(self) -> list[bytes]: ...
    @property
    def token(self) -> int: ...
    @property
    def shared(self) -> bool: ...
    @property
    def limit(self) -> int | None: ...
    @property
    def weight(self) -> int: ...
    @property
    def lease(self) -> float: ...
    @property
    def remaining(self) -> float: ...
    @property
    def held(self) -> bool: ...
    @property
    def lost_reason(self) -> LostReason | None: ...
    def token_for(self, key: bytes) -> int | None: ...
    def fence_sql(self, dialect: str) -> FenceSql: ...
    def explain_fence_error(self, dialect: str, message: str) -> str | None: ...
    def renew(self, lease: float | None) -> Call[object]: ...
    def release(self) -> Call[bool]: ...
    def check(self) -> None: ...
    def detach(self) -> int: ...
    def retain(self) -> None: ...
    def handle_collected(self) -> str | None: ...
    def discard(self) -> None: ...
    def wait_lost(self) -> Call[LockEnd]: ...

def current_task() -> TaskRef: ...

@final
class ScopeBlock:
    @staticmethod
    def new(
        lock: object,
        handle: Lock,
        *,
        raise_on_lost: bool,
        run: Callable[[Call[Any]], Any] | None,
        open: dict[ScopeBlock, TaskRef],
        task: TaskRef,
    ) -> ScopeBlock: ...
    @property
    def lock(self) -> Any: ...

@disjoint_base
class Scope:
    def __new__(cls, *_args: object) -> Self: ...
    def _enter(self, block: ScopeBlock) -> None: ...
    def _abort(self, block: ScopeBlock) -> None: ...
    def _leave(self, body_failed: bool) -> tuple[Call[object], Lock] | None: ...
    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
        /,
    ) -> None: ...

@final
class Client:
    def __new__(cls, options: dict[str, object]) -> Self: ...
    @property
    def servers(self) -> list[str]: ...
    @property
    def namespace(self) -> bytes: ...
    def connect(self) -> Call[object]: ...
    def acquire(
        self, keys: Keys, options: Options, time_left: float | None, log: bool
    ) -> Call[Lock]: ...
    def try_acquire(self, keys: Keys, options: Options, log: bool) -> Call[Lock | None]: ...
    def campaign(
        self, key: bytes, options: Options, time_left: float | None, log: bool
    ) -> Call[Lock]: ...
    def attach(self, key: bytes, token: int, options: Options, log: bool) -> Call[Lock]: ...
    def locked(self, key: bytes) -> Call[bool]: ...
    def evict(self, key: bytes, token: int | None) -> Call[bool]: ...
    def force_release(self, key: bytes) -> Call[bool]: ...
    def release(self, key: bytes, token: int) -> Call[bool]: ...
    def renew(self, key: bytes, token: int, lease: float) -> Call[bool]: ...
    def inspect(self, key: bytes) -> Call[KeyState]: ...
    def holders(self, key: bytes, limit: int) -> Call[Holders]: ...
    def leader(self, key: bytes) -> Call[Leader | None]: ...
    def leader_changed(self, key: bytes, known: int | None) -> Call[Leader | None]: ...
    def waiters(self, key: bytes, limit: int) -> Call[Waiters]: ...
    def locks(self, *, prefix: bytes, after: bytes | None, limit: int) -> Call[LockPage]: ...
    def status(self) -> Call[Status]: ...
    def close(self) -> Call[object]: ...

@final
class Server:
    def __new__(cls, data_dir: str | None, settings: list[tuple[str, str]]) -> Self: ...
    @staticmethod
    def setting_names() -> list[str]: ...
    @staticmethod
    def free_address() -> str: ...
    @property
    def address(self) -> str: ...
    def stop(self) -> None: ...
    def kill(self) -> None: ...
