"""Records in the object store which mount, or which cluster, may write to it.

Invariants:
- One small object, `OWNER_KEY`, names the owner. Listings hide it.
- Only the owner changes objects. It reads the record every `RENEW_S` and stops writing when the record names another.
  A job can lose the store at any time, to its next start. So it changes nothing `FENCE_S` after its last read.
- A new mount may take the store if its owner has unmounted or ended. Otherwise it must watch the record stay the same
  for a whole term, or stay missing if the store shows that a cluster has used it. A job's launcher does that watching.
- Silence does not prove that a job has ended. If it returns and finds another owner, it never writes again, and stops
  (mount.node.others.pauses).
- The record is replaced only if it is still the one that was read, so one of two simultaneous claims fails.
- A cluster that heals itself has generations. Only the elected node of the record's generation changes objects, and
  it renews the claim when it is elected. Only its agents write a missing record again.
- A new claim fails if a prefix above or below has a live owner. If the store is too large to search, each directory is
  checked before the first change in it.
"""

import contextlib
import logging
import time
from collections.abc import Callable, Sequence
from typing import Any

import msgspec
import trio

from fs.errors import STORE_CHANGED, STORE_OWNED
from fs.safety_times import (
    EXPIRED_S,
    FENCE_S,
    JOB_RENEW_S,
    LOOK_S,
    RENEW_S,
    VALID_S,
    WATCH_S,
)
from fs.storage.base import (
    HIDDEN,
    OWNER_KEY,
    ObjectStore,
    StoreError,
    StoreRefused,
    lacks_space,
)
from fs.storage.liveness import LifeEvidence, Silence, SilenceLimit, judge_life
from fs.storage.nested_stores import find_nested, prefixes_above
from fs.storage.owner import (
    HOW_TO_READ,
    Generation,
    Owned,
    Owner,
    OwnerUnknown,
    decode_owner,
    read_record,
    waiting_for,
)
from fs.storage.use_mark import note_release, shows_cluster
from fs.threads import run_in_thread

log = logging.getLogger("ckptfs.tier")

RETRY_S, REFUSED_RETRY_S = 1.0, 5.0  # after a failed renewal
RELEASE_TIMEOUT_S = 2.0
MAX_CHECKED_PREFIXES = 1 << 16
_KEY_AT = {
    "put": 0,
    "complete": 0,
    "copy": 1,
    "delete": 0,
    "append": 0,
    "add_lines": 0,
    "keep_beside": 0,
    "set_writable": 0,
    "set_times": 0,
    "rename": 0,
    "complete_as": 0,
    "remove_staged": 0,
    "abort_others": 0,
    "abort_unstarted": 0,
}  # position of the key that a call changes


class Ownership:
    """Claims an object store for one owner and renews the claim.

    - *knows*: the arena was the last owner, and has recorded the contents of the store.
    - *takes_over*: replace any other owner.
    - *is_job*: the claim can end before it expires.
    - *earlier_ids*: of the arena (fs.metadata.store_identity). A record with one of them is its own.
    """

    def __init__(
        self,
        store: ObjectStore,
        me: Owner,
        *,
        knows: bool = False,
        takes_over: bool = False,
        is_job: bool = False,
        earlier_ids: Sequence[str] = (),
    ) -> None:
        self._earlier_ids = earlier_ids
        self._store = store
        self._me = msgspec.structs.replace(me, term_s=WATCH_S) if is_job else me
        self._silence = Silence()
        self._was_last_owner = knows
        self._takes_over = takes_over
        self._is_job = is_job
        self._read_s = float("-inf")
        self._is_owner = False
        self._valid_until_s = float("-inf")
        self._refusal = self._replaced = ""
        self.successor = ""  # the name of the owner that has taken the store
        self._failure: StoreError | None = None
        self._has_searched_all = False
        self._generation: Generation | None = None  # in which this node was last elected
        self._is_due = trio.Event()
        self.created_s = time.monotonic()
        self.missed_ns = 0  # when this owner has last found its record missing
        self.inherited: list[str] = []  # warnings about files that the last owner has left
        # a release waits for a renewal, and a second release for the first: the process exits after it
        self._writing = trio.Lock()
        self._free_prefixes: set[str] = set()  # directories without a live owner of their own

    @property
    def owner_id(self) -> str:
        return self._me.id

    def claim(self) -> None:
        """Becomes the owner, or renews the claim. Blocks.

        Raises StoreError if the store does not answer, Owned if another mount has it, and OwnerUnknown until further
        calls tell. An owner that was replaced never claims the store again.
        """
        if self._replaced:
            raise Owned(self._replaced)
        found, etag = self._read()
        if found is None:
            self._require_unused()
        self._require_claimable(found)
        is_new = (
            found is None
            or judge_life(LifeEvidence(found.age_s(), has_left=found.released)).is_over
            or (found.id, found.process) != (self._me.id, self._me.process)
        )
        if is_new:
            self.require_no_nesting()
        try:
            self._renew(found, etag)
        except StoreError:
            # Ceph answers the loser of a race with 500 or 412. The winner may be a node of this cluster.
            winner, new_etag = self._read()
            self._require_claimable(winner)
            if new_etag == etag:
                raise
            self._renew(winner, new_etag)
        if is_new:
            try:
                self.require_no_nesting(has_claim=True)  # another may have started at the same time
            except Owned:
                self._release()
                raise
        self._is_owner, self._refusal = True, ""

    def begin_term(self, generation: Generation) -> None:
        """Notes that this node was elected. While it had no quorum, another generation may have taken the store."""
        self._generation, self._valid_until_s = generation, float("-inf")
        self._is_due.set()

    async def claim_in_turn(self) -> None:
        """Like `claim`, but never beside another renewal or a release."""
        async with self._writing:
            await run_in_thread(self.claim, abandon_on_cancel=True)

    def _renew(self, found: Owner | None, etag: str) -> None:
        began_s, record = time.monotonic(), self._next_record(found)
        self._store.put(OWNER_KEY, msgspec.json.encode(record), {}, etag)
        self._valid_until_s = began_s + VALID_S

    def _next_record(self, found: Owner | None) -> Owner:
        """Returns the record that follows a claimable one."""
        me = msgspec.structs.replace(self._me, renewed_ns=time.time_ns())
        if found is not None and found.id == me.id and (address := found.cluster) is not None:
            if self._generation is not None:
                address = msgspec.structs.replace(address, led_ns=me.renewed_ns)
            return msgspec.structs.replace(me, cluster=address)
        return me

    def _require_claimable(self, found: Owner | None) -> None:
        store = self._store.describe()
        if found is not None and self._is_superseded(found, self._generation):
            raise Owned(
                f"{store}: other nodes have restarted the cluster's etcd; this node follows them by itself"
            )
        if found is not None and found.id != self._me.id:
            if self._is_owner:
                advice = "unmount one of the two, then remount the other with --take-over"
                if self._generation is not None:
                    advice = "this node joins the next cluster by itself"
                self.successor = found.name
                self._replaced = f"{store} was taken over by {found.name}: {advice}"
                raise Owned(self._replaced)
            if not self._takes_over:
                self._require_expired(found)
            is_twin = found.id.startswith(tuple(self._earlier_ids[:1]))  # from the same copy
            if not self._takes_over and (self._was_last_owner or is_twin):
                # Installed copies of examples/deploy/slurm/prolog.sh match "since this arena was last mounted".
                raise Owned(
                    f"{store} was changed by {found.name} since this arena was last mounted: mount with --set-aside to "
                    "start with an empty arena, or with --take-over to overwrite the changes",
                    STORE_CHANGED,
                )

    def _require_expired(self, owner: Owner) -> None:
        evidence = owner.evidence_for(self._me)._replace(watched_s=self._silence.watched_s)
        term_s = owner.expiry.total_s
        limit = owner.expiry if self._is_job else SilenceLimit(term_s, term_s)
        if judge_life(evidence, limit).is_over:
            return
        if evidence.exists or self._silence.was_broken:
            raise Owned(owner.refusal(self._store), STORE_OWNED)
        raise OwnerUnknown(waiting_for(self._store, owner, term_s), STORE_OWNED)

    def _require_unused(self) -> None:
        """Raises OwnerUnknown or StoreError unless this mount may write a record that is missing."""
        if self._generation is not None and self._generation.number:  # an agent writes it
            raise StoreError(f"{self._store.url(OWNER_KEY)} is missing")
        if self._is_owner or self._takes_over or self._is_job:
            return
        if self._silence.watched_s < self._me.term_s and shows_cluster(self._store):
            raise OwnerUnknown(waiting_for(self._store, None, self._me.term_s), STORE_OWNED)

    def _is_superseded(self, found: Owner, generation: Generation | None) -> bool:
        """Returns whether this node's cluster has given up the etcd of a generation."""
        if found.id != self._me.id or found.cluster is None or generation is None:
            return False
        recorded = found.cluster.generation
        return recorded != generation and not generation.outdates(recorded)

    def belongs_to(self, generation: Generation) -> bool:
        """Returns whether the record names this cluster, and no later generation. Blocks. Raises StoreError, Owned."""
        found = self._read()[0]
        if found is None:
            return not generation.number  # such a cluster has no agent that writes it again
        return found.id == self._me.id and not self._is_superseded(found, generation)

    def require_no_nesting(self, *, has_claim: bool = False) -> None:
        """Raises Owned if a prefix above or below the store has a live owner.

        *has_claim*: this owner's record is new. Its time then gives the age of others by the store's own clock.
        """
        for url, (data, modified_ns) in self._store.owners_above().items():
            self._require_gone(url, decode_owner(data), modified_ns, has_claim=has_claim)
        nested = find_nested(self._store)
        for prefix in sorted(nested.prefixes):
            self._require_free(prefix, has_claim=has_claim)
        self._has_searched_all = nested.is_complete
        self._free_prefixes.clear()

    def _require_free(self, prefix: str, *, has_claim: bool = True) -> None:
        with contextlib.suppress(StoreRefused):  # for example, the key is too long
            if (owner := self._read(prefix)[0]) is not None and not owner.released:
                url = self._store.url(prefix).rstrip("/")
                modified_ns = self._store.head(prefix + OWNER_KEY).modified_ns
                self._require_gone(url, owner, modified_ns, has_claim=has_claim)

    def _require_gone(
        self, url: str, owner: Owner | None, modified_ns: int, *, has_claim: bool
    ) -> None:
        if owner is None or owner.released or owner.id == self._me.id:
            return
        evidence = owner.evidence_for(self._me)
        if has_claim:
            now_ns = self._store.head(OWNER_KEY).modified_ns
            evidence = evidence._replace(age_s=min(evidence.age_s, (now_ns - modified_ns) / 1e9))
        if not judge_life(evidence).is_over:
            raise Owned(
                f"{self._store.describe()} overlaps {url}, which belongs to {owner.name}: choose another prefix, or "
                f"unmount that one; if it is dead, wait {EXPIRED_S:.0f} s; {HOW_TO_READ}"
            )

    def _read(self, prefix: str = "") -> tuple[Owner | None, str]:
        owner, etag = read_record(self._store, prefix)
        if not prefix:
            self._silence.look(etag, time.monotonic())
            if owner is None and self._is_owner:
                self.missed_ns = time.time_ns()
            if owner is not None and owner.id in self._earlier_ids:
                owner = msgspec.structs.replace(owner, id=self._me.id)
        return owner, etag

    def _release(self) -> None:
        self._valid_until_s = float("-inf")
        found, etag = self._read()
        if found and found.id == self._me.id and not self._is_superseded(found, self._generation):
            record = msgspec.structs.replace(self._next_record(found), released=True)
            self._store.put(OWNER_KEY, msgspec.json.encode(record), {}, etag)
            note_release(self._store)

    async def run(self, is_active: Callable[[], bool] = lambda: True) -> None:
        """Renews the claim until cancelled. *is_active*: whether this node renews the claim of its cluster."""
        while True:
            if not (is_active() or self._is_due.is_set()):
                with trio.move_on_after(RETRY_S):
                    await self._is_due.wait()
                continue
            wait_s, self._is_due = JOB_RENEW_S if self._is_job else RENEW_S, trio.Event()
            try:
                await self.claim_in_turn()
                self._failure = None
            except OwnerUnknown as error:
                self._failure, wait_s = StoreError(str(error)), LOOK_S
            except Owned as error:
                self._valid_until_s = float("-inf")
                if str(error) != self._refusal:
                    log.error("uploads stopped: %s", error)
                self._refusal = str(error)
                if not self._is_owner and getattr(error, "code", "") == STORE_OWNED:
                    wait_s = 2 * LOOK_S  # it keeps watching
            except StoreError as error:
                self._failure = error
                wait_s = REFUSED_RETRY_S if isinstance(error, StoreRefused) else RETRY_S
            with trio.move_on_after(wait_s):
                await self._is_due.wait()

    async def release(self) -> None:
        """Releases the claim, so that another mount can take the store at once."""
        try:
            with trio.move_on_after(RELEASE_TIMEOUT_S):
                async with self._writing:
                    if time.monotonic() < self._valid_until_s:
                        await run_in_thread(self._release, abandon_on_cancel=True)
        except (StoreError, Owned) as error:
            log.warning(
                "cannot release the ownership lease on %s: %s; other mounts must wait until it expires",
                self._store.describe(),
                error,
            )

    def require(self) -> None:
        """Raises StoreError unless this mount is the owner."""
        if self._refusal:
            raise StoreRefused(self._refusal)
        if time.monotonic() >= self._valid_until_s:
            if self._failure is not None:
                raise type(self._failure)(str(self._failure))
            raise StoreError(
                f"{self._store.describe()}: this mount has no ownership lease yet, and another mount may own the store"
            )

    def is_only_short_of_space(self) -> bool:
        """Returns whether the store is free for this mount, but too full for its claim. Blocks."""
        if self._refusal or not lacks_space(self._failure):
            return False
        with contextlib.suppress(Owned):
            self._require_claimable(self._read()[0])
            return True
        return False

    def require_not_replaced(self) -> None:
        """Raises StoreError if the next start of a job has taken the store. Blocks."""
        if self._is_job and (now_s := time.monotonic()) - self._read_s > FENCE_S:
            try:
                self._require_claimable(self._read()[0])
            except Owned as error:
                raise StoreRefused(str(error)) from None
            self._read_s = now_s

    def look(self) -> None:
        """Brings `successor` up to date. Blocks. Raises StoreError."""
        with contextlib.suppress(Owned):
            self._require_claimable(self._read()[0])

    def require_not_nested(self, key: str) -> None:
        """Raises StoreRefused if a key is in the store of another live mount. Blocks."""
        if self._has_searched_all or key.startswith(HIDDEN + "/"):
            return
        if len(self._free_prefixes) > MAX_CHECKED_PREFIXES:
            self._free_prefixes.clear()
        for prefix in prefixes_above(key):
            if prefix not in self._free_prefixes:
                try:
                    self._require_free(prefix)
                except Owned as error:
                    raise StoreRefused(str(error)) from None
                self._free_prefixes.add(prefix)

    def warnings(self) -> list[str]:
        """Returns the warnings for `ckptfs status`."""
        return [f"uploads stopped: {self._refusal}"] if self._refusal else []


class OwnedStore:
    """Wraps *store* so that calls that change objects fail unless this mount owns the store."""

    def __init__(self, store: ObjectStore, ownership: Ownership) -> None:
        self._store = store
        self.ownership = ownership

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._store, name)
        if name not in _KEY_AT:
            return found

        def guarded(*args: Any, **kwargs: Any) -> Any:
            if name != "delete" or not self.ownership.is_only_short_of_space():
                self.ownership.require()
            self.ownership.require_not_replaced()
            changed = args[_KEY_AT[name]]
            for key in [move.key for move in changed] if name == "rename" else [changed]:
                self.ownership.require_not_nested(key)
            return found(*args, **kwargs)

        return guarded
