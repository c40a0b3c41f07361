# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The retry policy: one table with the scope, the cause and the expiry of each backoff. Try again clears it."""

from __future__ import annotations

import enum
import math
from collections.abc import Callable, Hashable
from typing import NamedTuple

from ...lru import LRU
from ...prompts.plan import Plan
from . import failures
from .failures import Failure

MINUTE = 60.0
HOUR = 3600.0
DAY = 24 * HOUR
MAX_SCOPES = 128  # The table keeps so many scopes for each kind of attempt.
MAX_DOUBLINGS = 20


class Attempt(enum.Enum):
    """The kinds of attempt that a backoff can suspend."""

    RESTART = enum.auto()  # The pool starts a child after it has lost one.
    LOW_INTEGRITY = enum.auto()  # A child starts at Windows' low integrity level. Those of guests have no GPU here.
    PACK = enum.auto()  # A child imports a node pack. The cause is the rest of a sentence about that pack.
    ANY_JOB = enum.auto()  # A GPU takes any queued prompt.
    WORK = enum.auto()  # A GPU takes one workflow, or a child starts. The tab lists these failures.
    DIRECT = enum.auto()  # A GPU has a worker, for one workflow or for all.
    READINESS = enum.auto()  # A GPU runs its readiness job.
    ROUTE = enum.auto()  # A single prompt moves to another place.
    TRIAL = enum.auto()  # A GPU that seems slower than its estimate is measured again.
    PREDICTION = enum.auto()  # A workflow gets jobs although earlier ones have differed from their prompts.
    EQUAL_INPUTS = enum.auto()  # ComfyUI expects a node to have the input tensors that it had in its job.
    SPEEDUP = enum.auto()  # A workflow leaves ComfyUI although that has made it slower.
    DATA_NODE = enum.auto()  # A child runs a data node or a pack's node. The cause is the name of its class.
    GUEST_NODE = enum.auto()  # A guest with packs runs a pack's node. The work is from gaps.name_need.
    WITH_PACKS = enum.auto()  # A guest gets more nodes of a workflow than a consenting one does.


class Policy(NamedTuple):
    """A backoff begins when either number of consecutive failures is reached. It doubles with each further failure."""

    identical_failures: int
    any_failures: int  # An error may have a random part, so that it is never identical.
    first_seconds: float = math.inf
    max_seconds: float = math.inf

    def find_seconds(self, identical: int, total: int) -> float:
        excess = max(identical - self.identical_failures, total - self.any_failures)
        return 0.0 if excess < 0 else min(self.max_seconds, self.first_seconds * 2.0 ** min(excess, MAX_DOUBLINGS))


QUICK_RETRY = Policy(2, 2, 2.0, 5 * MINUTE)
POLICIES = {
    Attempt.RESTART: QUICK_RETRY,
    Attempt.LOW_INTEGRITY: Policy(1, 1),
    Attempt.PACK: Policy(1, 1),
    Attempt.ANY_JOB: QUICK_RETRY,
    Attempt.WORK: Policy(3, 6, HOUR, DAY),
    Attempt.DIRECT: Policy(1, 1, MINUTE, DAY),
    Attempt.READINESS: Policy(1, 1, 2.0, 5 * MINUTE),
    Attempt.ROUTE: Policy(1, 1, MINUTE, HOUR),
    Attempt.TRIAL: Policy(1, 1, 30 * MINUTE, 30 * MINUTE),
    Attempt.PREDICTION: Policy(2, 2, MINUTE, HOUR),  # One miss may come from a replaced file.
    Attempt.EQUAL_INPUTS: Policy(2, 2),
    Attempt.SPEEDUP: Policy(3, 3),
    Attempt.DATA_NODE: Policy(1, 1),
    Attempt.GUEST_NODE: Policy(1, 1),
    Attempt.WITH_PACKS: Policy(1, 1, HOUR, DAY),
}
# These causes may pass by themselves, so their stages override POLICIES.
TRANSIENT_POLICIES = {
    (Attempt.DIRECT, failures.PROCESS): Policy(3, 6, MINUTE, DAY),
    (Attempt.DIRECT, failures.START): Policy(2, 2, MINUTE, DAY),
    (Attempt.DIRECT, failures.GPU): Policy(2, 2, MINUTE, DAY),  # Windows' second child has normal integrity.
    (Attempt.DIRECT, failures.RAM): Policy(1, 1, 10 * MINUTE, HOUR),  # A retry may slow down that PC's owner.
    (Attempt.ROUTE, failures.UNSHARED): Policy(1, 1, HOUR, DAY),  # It passes only if a game has ended.
}
# These backoffs describe a workflow or its nodes instead of a GPU or a child, so a change of the settings keeps them.
ABOUT_WORKFLOWS = frozenset(
    {Attempt.PACK, Attempt.PREDICTION, Attempt.EQUAL_INPUTS, Attempt.SPEEDUP, Attempt.DATA_NODE}
)


class Scope(NamedTuple):
    """Identifies the attempts that should have the same outcome."""

    attempt: Attempt
    gpu: str = ""  # It is empty if the outcome depends on no GPU.
    work: Hashable = ""  # It is empty if the outcome depends on no workflow.


RESTART = Scope(Attempt.RESTART)
CHILD = Scope(Attempt.WORK)  # The process of a guest's child starts.


def identify_work(plan: Plan, gpu: str) -> Scope:
    return Scope(Attempt.WORK, gpu, (plan.kind, plan.weights))


def identify_route(plan: Plan, place: str) -> Scope:
    return Scope(Attempt.ROUTE, place, plan.shape)


def identify_partner(plan: Plan, gpu: str) -> Scope:
    """Stands for the route on which a GPU shares ComfyUI's steps."""
    return Scope(Attempt.ROUTE, gpu, (plan.shape, "shared steps"))


def identify_tokens(plan: Plan) -> Scope:
    """Stands for the route on which any team divides the tokens of one workflow at one size."""
    return Scope(Attempt.ROUTE, work=(plan.shape, "tokens"))


def identify_prediction(plan: Plan) -> Scope:
    return Scope(Attempt.PREDICTION, work=plan.kind)


def identify_direct(plan: Plan | None, gpu: str) -> Scope:
    """None stands for all plans."""
    return Scope(Attempt.DIRECT, gpu, plan.structure if plan else "")


def identify_pack_job(plan: Plan, gpu: str) -> Scope:
    return Scope(Attempt.WITH_PACKS, gpu, plan.structure)


class Backoff(NamedTuple):
    """The failures of one scope since its last success. It outlasts its expiry, so that the next backoff is longer."""

    cause: Failure  # This is the latest failure.
    time: float
    expiry: float
    identical: int  # It counts the latest failure, and the equal ones directly before it.
    total: int


class Backoffs:
    def __init__(self, read_now: Callable[[], float]) -> None:
        """read_now returns the time by which backoffs expire."""
        self._read_now = read_now
        self._table: dict[Attempt, LRU[Scope, Backoff]] = {attempt: LRU(MAX_SCOPES) for attempt in Attempt}

    def count(self, scope: Scope, cause: Failure | str) -> bool:
        """Records a failure, or a clause about one. Returns whether the scope is suspended now."""
        now = self._read_now()
        failure = Failure("", cause, "") if isinstance(cause, str) else cause
        rows = self._table[scope.attempt]
        earlier = rows.get(scope, Backoff(failure, now, now, 0, 0))
        repeats = earlier.identical if earlier.cause.is_identical(failure) else 0
        policy = TRANSIENT_POLICIES.get((scope.attempt, failure.stage), POLICIES[scope.attempt])
        doubled = min(policy.max_seconds, 2 * (earlier.expiry - earlier.time))  # Another error is no recovery.
        expiry = now + max(doubled, policy.find_seconds(repeats + 1, earlier.total + 1))
        rows[scope] = Backoff(failure, now, expiry, repeats + 1, earlier.total + 1)
        return self.is_suspended(scope)

    def find_cause(self, scope: Scope) -> Failure | None:
        """Returns the latest failure since a scope's last success, even if its backoff has expired."""
        backoff = self._table[scope.attempt].get(scope)
        return backoff.cause if backoff else None

    def list_causes(self, attempt: Attempt) -> dict[Scope, Failure]:
        return {scope: backoff.cause for scope, backoff in self._table[attempt].items()}

    def wait_seconds(self, scope: Scope) -> float:
        rows = self._table[scope.attempt]
        return max(0.0, rows[scope].expiry - self._read_now()) if rows and scope in rows else 0.0

    def is_suspended(self, scope: Scope) -> bool:
        return bool(self._table[scope.attempt]) and self.wait_seconds(scope) > 0

    def explain(self, scope: Scope) -> str:
        """Returns a clause on why a scope is suspended, or "" if it may be tried."""
        return self._table[scope.attempt][scope].cause.text if self.is_suspended(scope) else ""

    def forget(self, scope: Scope) -> None:
        self._table[scope.attempt].pop(scope, None)

    def clear(self, *attempts: Attempt, gpu: str | None = None) -> None:
        """Forgets the failures of some kinds of attempt, on one GPU or on all."""
        for attempt in attempts:
            self._table[attempt].remove_if(lambda scope, _: gpu in (None, scope.gpu))
