"""ObjectStores across the network: S3 and what speaks like it, Azure Blob, Google Cloud Storage, through obstore.

Theory. A put is one conditional request, "only if the name is free", of all the bytes. When its reply is lost, or says
that the name is taken, what is stored under the name is read and compared: our bytes mean that an earlier attempt of
ours was the one. So puts are repeated freely. A reply of "conflict" with nothing stored comes of two puts at once: try
again. A large one that was cut is sent again in parts, where the store can do that safely (see `parts`).

A read takes the bytes as they come and keeps them: a request that is cut, or brings nothing for too long, is followed
by one for the rest, and as long as bytes come the call goes on.

Time. That of a read begins anew with every piece that comes, so that a slow link is told from a dead one. Of a put only
the end tells how it went: it has the time that its bytes take at the slowest pace, which is learnt (`_Pace`).

Every reply is judged in `_judge`: missing, taken, refused for good, or trouble worth a retry.

Requests in flight are bounded by `REQUESTS_MAX`; more wait for a turn.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from datetime import timedelta
from typing import Any, Final, TypeVar

import msgspec

from elanus.base.errors import StorageError
from elanus.base.limits import GIB, KIB, MIB
from elanus.base.runtime.backoff import Backoff
from elanus.base.runtime.interfaces import Runtime
from elanus.objects import paths
from elanus.objects.multipart import PART_BYTES, PART_RETRIES_MAX, PARTS_AT_ONCE, CopiesUnsafeError, PartsSender
from elanus.objects.store import (
    Content,
    ObjectExistsError,
    ObjectInfo,
    ObjectNotFoundError,
    buffers,
    check_key,
    size_of,
)

T = TypeVar("T")

REQUESTS_MAX: Final = 128
PUT_BYTES_MAX: Final = 5 * GIB
"""What S3 takes in one request."""
PARTS_FROM_BYTES: Final = 64 * MIB
"""Smaller objects are sent whole, whatever the link does."""
READ_PIECE_BYTES: Final = 32 * KIB
"""So much of an object has to come within the time of one request."""
PACE_SPREAD: Final = 16
"""Between the time that a put gets on the fastest link and on the slowest."""
PUTS_SHARING: Final = 8
"""So many large puts may come to share a link: the log's."""
REQUEST_S_MAX: Final = 7 * 24 * 3600.0
"""For the library's own limit, which must not be the one that ends a request."""
_COMPARE_BYTES: Final = 4 * MIB
_LIST_ENTRIES: Final = 1000
"""What one request lists."""
_BACKOFF_S: Final = 0.05
_BACKOFF_MAX_S: Final = 2.0
_SCHEMES: Final = ("s3", "az", "gs")

_Keys = list[str]
"""Inside the class `list` is a verb."""


class StoreRefusesError(StorageError):
    """The store, or the way to it, is not as it was described: bucket, credentials or options are wrong. Trying again
    does not help until somebody changes one of them."""


class MissingLibraryError(StoreRefusesError):
    """The optional library behind a remote object store is not installed."""


class StoreTimeouts(msgspec.Struct, frozen=True, kw_only=True):
    """How long to wait for a store."""

    attempt_s: float = 5.0
    """Without a byte."""
    bytes_per_s_min: float = 0.5 * MIB
    """A put of n bytes has n / this more seconds on a fast link, and up to `PACE_SPREAD` times as long on others."""
    calls_s: float = 30.0
    """All attempts of one call without progress; the last one begun is waited for."""


class Location(msgspec.Struct, frozen=True, kw_only=True):
    """Where a store is. `options`, by obstore's names, add to what the usual environment variables say."""

    scheme: str
    bucket: str
    prefix: str = ""
    options: Mapping[str, Any] = {}


class _Pace:
    """The slowest at which a put may go. Those under way share the link, and nobody knows how wide it is. To give a put
    up too early is the worse mistake: its bytes go on their way and hold up the next. So the pace begins slow, rises
    with puts that arrive, and is halved when some ran out of time, once for all that were under way together."""

    def __init__(self, bytes_per_s_max: float) -> None:
        self._most = bytes_per_s_max
        self.bytes_per_s = bytes_per_s_max / 4
        self._halved_s = 0.0

    def missed(self, began_s: float, now_s: float) -> None:
        """A put ran out of time."""
        if began_s >= self._halved_s:
            self.bytes_per_s = max(self.bytes_per_s / 2, self._most / PACE_SPREAD)
            self._halved_s = now_s

    def arrived(self, size: int, took_s: float) -> None:
        """A put took so long; soon it may have to share the link."""
        if took_s > 0:
            self.bytes_per_s = min(self._most, max(self.bytes_per_s, size / took_s / PUTS_SHARING))


class _Received:
    """What has come of the bytes [place, stop) of an object; `place` moves on with them. `stop` None: to its end."""

    def __init__(self, place: int, stop: int | None) -> None:
        self.place = place
        self.stop = stop
        self.pieces: list[bytes] = []
        self.tag: str | None = None
        """Of the content that the pieces are from."""

    def options(self) -> dict[str, Any]:
        """What to ask for next, in obstore's words."""
        options: dict[str, Any] = {}
        if self.stop is not None:
            options["range"] = (self.place, self.stop)
        elif self.place:
            options["range"] = {"offset": self.place}
        if self.pieces and self.tag and not self.tag.startswith("W/"):  # a weak tag matches nothing
            options["if_match"] = self.tag
        return options


class RemoteObjectStore:
    """See the module's head. Made by `open_remote`."""

    def __init__(self, runtime: Runtime, location: Location, patience: StoreTimeouts) -> None:
        self._runtime = runtime
        self._patience = patience
        self._name = f"{location.scheme}://{location.bucket}"
        self._library, self._store = connect_library(location)
        self._location = location
        self._sender: PartsSender | None = None
        self._turns = asyncio.Semaphore(REQUESTS_MAX)
        self._pace = _Pace(patience.bytes_per_s_min)

    # --- verbs ------------------------------------------------------------------------------------------------------
    async def put(self, key: str, data: Content) -> None:
        """See ObjectStore."""
        check_key(key)
        size = size_of(data)
        if size > PUT_BYTES_MAX:
            raise StorageError(f"object {key} of {size} bytes; a remote store takes {PUT_BYTES_MAX}")
        parts = list(buffers(data))
        content = parts[0] if len(parts) == 1 else parts

        async def whole() -> None:
            put = self._library.put_async(self._store, key, content, mode="create", use_multipart=False)
            began_s = self._runtime.clock.monotonic_s()
            try:
                await self._in_time(key, put, size)
            except _TimeOut:
                self._pace.missed(began_s, self._runtime.clock.monotonic_s())
                raise
            self._pace.arrived(size, self._runtime.clock.monotonic_s() - began_s)

        attempt: Callable[[], Awaitable[None]]
        attempt, in_parts = whole, self._in_parts(key, parts, size)
        patience_s = self._patience.calls_s + size / self._pace.bytes_per_s
        pauses = Backoff(self._runtime.random, _BACKOFF_S, _BACKOFF_MAX_S)
        deadline_s = self._runtime.clock.monotonic_s() + patience_s
        while True:
            try:
                await self._call(key, attempt)
                return
            except CopiesUnsafeError as unsafe:
                attempt, in_parts, trouble = whole, None, unsafe.message
            except ObjectExistsError as taken:
                held = await self._holds(key, parts, size)
                if held:
                    return
                if held is not None:
                    raise
                trouble = taken.message
            except ObjectNotFoundError:
                raise StoreRefusesError(f"{self._name}: there is no such bucket") from None
            except _Trouble as unknown:
                attempt, trouble = in_parts or whole, unknown.message
            if self._runtime.clock.monotonic_s() >= deadline_s:
                raise StorageError(f"{self._name}: object {key} may or may not be stored: {trouble}")
            await self._runtime.clock.sleep(pauses.next_s())

    def _in_parts(self, key: str, parts: Sequence[memoryview], size: int) -> Callable[[], Awaitable[None]] | None:
        """How to put the object in parts; None where it is sent whole. The names of the log are contested, so they rest
        on nothing but what was probed."""
        if self._location.scheme != "s3" or size < PARTS_FROM_BYTES or key.startswith(paths.LOG_PREFIX):
            return None
        passing = ""

        async def attempt() -> None:
            nonlocal passing
            if self._sender is None:
                # They share the link.
                part_s = self._patience.attempt_s + PARTS_AT_ONCE * PART_BYTES / self._patience.bytes_per_s_min
                self._sender = PartsSender(self._runtime, *connect_library(self._location, repeats_after_s=part_s))
            passing = passing or await self._sender.send(parts)
            try:
                await self._in_time(key, self._library.copy_async(self._store, passing, key, overwrite=False), size)
            except self._library.exceptions.AlreadyExistsError:
                await self._sender.forget(passing)
                raise
            await self._sender.forget(passing)

        return attempt

    async def get(self, key: str) -> bytes:
        """See ObjectStore."""
        check_key(key)
        return await self._read(key, _Received(0, None))

    async def get_range(self, key: str, offset: int, length: int) -> bytes:
        """See ObjectStore."""
        check_key(key)
        if length > 0:
            try:
                return await self._read(key, _Received(offset, offset + length))
            except _RangeError:
                pass  # nothing there, or not even the object
        if await self.stat(key) is None:
            raise ObjectNotFoundError(f"object {key} not found")
        return b""

    async def list(self, prefix: str) -> _Keys:
        """See ObjectStore. Costs a request per thousand keys in the prefix's folder."""
        folder, what = prefix.rpartition("/")[0], f"the list of {prefix}"

        async def attempt() -> _Keys:
            listing = self._library.list(self._store, folder or None, chunk_size=_LIST_ENTRIES)
            found: _Keys = []
            while (entries := await self._in_time(what, _next(listing))) is not None:
                found += (entry["path"] for entry in entries if entry["path"].startswith(prefix))
            return sorted(found)

        return await self._repeat(what, attempt)

    async def delete(self, key: str) -> None:
        """See ObjectStore."""

        check_key(key)

        async def attempt() -> None:
            await self._in_time(key, self._library.delete_async(self._store, key))

        try:
            await self._repeat(key, attempt)
        except ObjectNotFoundError:
            return

    async def stat(self, key: str) -> ObjectInfo | None:
        """See ObjectStore."""

        check_key(key)

        async def attempt() -> ObjectInfo:
            found = await self._in_time(key, self._library.head_async(self._store, key))
            return ObjectInfo(key, found["size"])

        try:
            return await self._repeat(key, attempt)
        except ObjectNotFoundError:
            return None

    async def map(self, key: str) -> memoryview:
        """See ObjectStore. In memory: see `objects.cache` for files."""
        return memoryview(await self.get(key))

    def local_path(self, key: str) -> str | None:
        """See ObjectStore."""
        check_key(key)
        return None

    # --- calls ------------------------------------------------------------------------------------------------------
    async def _read(self, key: str, received: _Received) -> bytes:
        """The bytes asked for, in as many requests as it takes."""

        async def attempt() -> None:
            options = received.options()
            found = await self._in_time(key, self._library.get_async(self._store, key, options=options))
            received.tag = found.meta["e_tag"]
            pieces = found.stream(min_chunk_size=READ_PIECE_BYTES)
            while received.place < found.range[1]:
                piece = await self._in_time(key, _next(pieces))
                if not piece:
                    raise _Trouble(f"{self._name}: {key} was cut at byte {received.place}")
                received.pieces.append(piece)
                received.place += len(piece)

        await self._repeat(key, attempt, lambda: received.place)
        return b"".join(received.pieces)

    async def _repeat(self, key: str, attempt: Callable[[], Awaitable[T]], place: Callable[[], int] = lambda: 0) -> T:
        """A call that changes nothing when done twice. StorageError when the store does not answer in time.

        An attempt that moved `place` on has earned the next one all patience anew."""
        clock, calls_s = self._runtime.clock, self._patience.calls_s
        pauses = Backoff(self._runtime.random, _BACKOFF_S, _BACKOFF_MAX_S)
        deadline_s, reached = clock.monotonic_s() + calls_s, place()
        while True:
            try:
                return await self._call(key, attempt)
            except ObjectExistsError:
                raise StorageError(f"{self._name}: {key} was replaced while it was read") from None
            except _Trouble as trouble:
                if place() > reached:
                    pauses.reset()
                    deadline_s, reached = clock.monotonic_s() + calls_s, place()
                elif clock.monotonic_s() >= deadline_s:
                    raise StorageError(trouble.message) from None
            await self._runtime.clock.sleep(pauses.next_s())

    async def _call(self, key: str, attempt: Callable[[], Awaitable[T]]) -> T:
        """One attempt. ObjectNotFoundError, ObjectExistsError, StorageError; `_Trouble`: worth another."""
        async with self._turns:
            try:
                return await attempt()
            except FileNotFoundError:
                raise ObjectNotFoundError(f"object {key} not found") from None
            except self._library.exceptions.BaseError as error:
                raise self._judge(key, error) from None

    async def _in_time(self, key: str, answer: Awaitable[T], size: int = 0) -> T:
        """What the store answers, or the next piece of it, to a request that sends so many bytes. `_TimeOut`."""
        limit_s = self._patience.attempt_s + size / self._pace.bytes_per_s

        async def wait() -> T:
            return await answer

        try:
            return await self._runtime.tasks.timeout(limit_s, wait())
        except TimeoutError:
            raise _TimeOut(f"{self._name}: no answer for {key} within {limit_s:.0f} s") from None

    def _judge(self, key: str, error: Exception) -> StorageError | ObjectExistsError:
        kinds = self._library.exceptions
        words = str(error).partition("\n")[0][:300]
        if isinstance(error, kinds.AlreadyExistsError | kinds.PreconditionError):
            return ObjectExistsError(f"object {key} exists")
        if isinstance(error, kinds.PermissionDeniedError | kinds.UnauthenticatedError) or "NoSuchBucket" in str(error):
            return StoreRefusesError(f"{self._name} refuses: {words}")
        if isinstance(error, kinds.InvalidPathError | kinds.NotSupportedError):
            return StorageError(f"{self._name}: {words}")
        if " 416 " in words or "StartTooLarge" in str(error):
            return _RangeError(f"object {key} has no such range")
        return _Trouble(f"{self._name}: {words}")

    async def _holds(self, key: str, parts: Sequence[memoryview], size: int) -> bool | None:
        """Whether the object holds these bytes; None when there is no such object (any more, or yet)."""
        found = await self.stat(key)
        if found is None or found.size_bytes != size:
            return None if found is None else False
        offset = 0
        try:
            for view in parts:
                for start in range(0, view.nbytes, _COMPARE_BYTES):
                    piece = view[start : start + _COMPARE_BYTES]
                    if await self.get_range(key, offset, piece.nbytes) != piece:
                        return False
                    offset += piece.nbytes
        except ObjectNotFoundError:
            return None
        return True


async def _next(stream: Any) -> Any:
    """What comes next in a stream; None at its end."""
    try:
        return await stream.__anext__()
    except StopAsyncIteration:
        return None


class _Trouble(StorageError):
    """The store or the way to it is in trouble: the call may or may not have been done; try again."""


class _TimeOut(_Trouble):
    """No answer came in time."""


class _RangeError(StorageError):
    """The range asked for begins at or beyond the object's end."""


async def open_remote(runtime: Runtime, location: Location, patience: StoreTimeouts | None = None) -> RemoteObjectStore:
    """Connect. MissingLibraryError; StoreRefusesError: scheme or options are wrong. See `objects.probe` for trust."""
    return RemoteObjectStore(runtime, location, patience or StoreTimeouts())


def connect_library(location: Location, *, repeats_after_s: float = 0.0) -> tuple[Any, Any]:
    """obstore and its store. Time limits, retries and their pauses are ours, but for uploads in parts: there a request
    is repeated that takes longer than `repeats_after_s`."""
    try:
        import obstore
        import obstore.store as stores
    except ImportError:
        raise MissingLibraryError(
            f"{location.scheme}:// needs the library obstore: pip install 'elanus[cluster]'"
        ) from None
    classes = {"s3": stores.S3Store, "az": stores.AzureStore, "gs": stores.GCSStore}
    if location.scheme not in classes:
        raise StoreRefusesError(f"no object store is known by {location.scheme}://; there are {', '.join(_SCHEMES)}")
    options = dict(location.options)
    client = {"timeout": timedelta(seconds=repeats_after_s or REQUEST_S_MAX), "connect_timeout": timedelta(seconds=3)}
    client |= options.pop("client", {})
    retries = {
        "max_retries": PART_RETRIES_MAX if repeats_after_s else 0,
        "retry_timeout": timedelta(seconds=3 * repeats_after_s + 1),
    }
    if location.scheme == "s3":
        options = {"copy_if_not_exists": "multipart", **options}

    def connect(**options: Any) -> Any:
        return classes[location.scheme](
            location.bucket,
            prefix=location.prefix or None,
            client_options=client,
            retry_config=retries,
            **options,
        )

    try:
        store = _connect_s3(connect, options) if location.scheme == "s3" else connect(**options)
    except (obstore.exceptions.BaseError, ValueError, TypeError) as error:
        words = str(error).partition("\n")[0]
        raise StoreRefusesError(f"{location.scheme}://{location.bucket}: {words}") from None
    return obstore, store


def _connect_s3(connect: Callable[..., Any], options: dict[str, Any]) -> Any:
    """With the endpoint of the options before any that the environment names: obstore has a name of its own for that
    from 0.11 on, where AWS_ENDPOINT_URL_S3 comes before `endpoint`."""
    from obstore.exceptions import UnknownConfigurationKeyError

    if "endpoint" in options:
        others = {name: value for name, value in options.items() if name != "endpoint"}
        try:
            return connect(aws_endpoint_url_s3=options["endpoint"], **others)
        except UnknownConfigurationKeyError:
            pass  # an older one
    return connect(**options)
