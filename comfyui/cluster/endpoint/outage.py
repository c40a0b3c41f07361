# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Makes ComfyUI's running prompt wait while the cluster is unreachable or paused, or lacks a PC that the prompt needs.

Every request may be repeated, so waiting is a retry loop around it. ComfyUI runs one prompt at a time, so the others
stay queued. Scripts have no running prompt, and get their errors at once.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import re
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

from ...comfy_internals.host import running_prompt, user_settings
from ...errors import ClusterError, Unreachable
from .. import late
from ..client import PATIENCE_SECONDS, Call, Client
from . import faults
from . import state as endpoint_state
from .meter import run_interruptibly

log = logging.getLogger("distorch")

SETTING, VARIABLE = "distorch.waitMinutes", "DISTORCH_WAIT_MINUTES"
DEFAULT_MINUTES = 30.0
RETRY_SECONDS = 1.0
PROBE_SECONDS = 5.0
SETTLE_SECONDS = 30.0  # after an outage, in which the agents may still be registering themselves and their files
SLEEP_SECONDS = 30.0  # a polling loop that stops for longer than this was suspended with the PC
MAX_ATTEMPT_SECONDS = 120.0  # that one attempt adds to a wait, because the PC may have slept meanwhile
PAUSED = "paused"  # the error code
OTHER_PROTOCOL = "other_protocol"  # a node's condition
UNREACHABLE = "unreachable"  # another one
# Every release of the farm submits prompts under such a client id.
FARM_CLIENT = re.compile(r"distorch-[a-z2-7]{26,}")
HAS_WAITED = "has_waited"  # an error's detail, so that an enclosing loop does not wait again
NEEDED_PCS = "needed_pcs"  # an error's detail: the only PCs that have a missing file

T = TypeVar("T")


def may_lack_pc(error: ClusterError) -> bool:
    """Returns whether an absent PC could be the cause of an error."""
    if faults.is_final(error):
        return False
    return (
        error.code in ("unavailable", "deadline", "not_found")
        or error.details.get("feasible") is False
        or "missing_node" in error.details
    )


def name_awaited_pcs(listed: dict[str, Any], max_absent_seconds: float) -> list[str]:
    """Returns the absent PCs of GET /v1/nodes that may return soon. If no PC is present, that is all of them."""
    absent = listed.get("absent") or []
    return [
        pc["name"] for pc in absent if not listed.get("nodes") or pc["measuring"] or pc["seconds"] < max_absent_seconds
    ]


def read_limit_seconds() -> float:
    """Returns how long a prompt waits. The user may change that during a wait."""
    given = os.environ.get(VARIABLE) or (user_settings.read() or {}).get(SETTING, DEFAULT_MINUTES)
    with contextlib.suppress(TypeError, ValueError):
        if float(given) >= 0:
            return 60 * float(given)
    log.warning(
        "distorch: %s or the setting %s is %r, which is no number of minutes; %g is used",
        VARIABLE,
        SETTING,
        given,
        DEFAULT_MINUTES,
    )
    return 60 * DEFAULT_MINUTES


def _list_loader_inputs(prompt: dict[str, Any]) -> list[dict[str, Any]]:
    return [
        node.get("inputs", {}) for node in prompt.values() if str(node.get("class_type")).startswith("DistorchLoad")
    ]


def _has_local_files(prompt: dict[str, Any]) -> bool:
    """Returns whether the farm has put each distorch loader in place of a file that this worker has."""
    loaders = _list_loader_inputs(prompt)
    return bool(loaders) and all(inputs.get("instead_of") for inputs in loaders)


def _may_farm_retry(prompt: dict[str, Any]) -> bool:
    """Returns whether the farm may run a failed prompt again, with automatic placement or with this worker's files."""
    loaders = _list_loader_inputs(prompt)
    has_placement = any(
        inputs.get(name) for inputs in loaders for name in ("allocation", "clip_allocation", "virtual_vram_gb")
    )
    return has_placement or (
        bool(loaders) and all(inputs.get("instead_of") or inputs.get("compare_files") for inputs in loaders)
    )


def _run_cancellably(work: Callable[[Call], T], call: Call | None) -> T:
    return run_interruptibly(work) if call is None else work(call)


def _pause(call: Call) -> None:
    call.cancelled.wait(RETRY_SECONDS)
    call.check()


class _Stopwatch:
    """Measures one wait. It leaves out the PC's sleep, during which the clock advances on Windows."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock, self._read_at, self._seconds = clock, clock(), 0.0

    def read(self) -> float:
        before, self._read_at = self._read_at, self._clock()
        self._seconds += min(self._read_at - before, MAX_ATTEMPT_SECONDS)
        return self._seconds


class Waiter:
    """The waits of the running prompt. Its forwards wait in their own threads, so any thread may use it."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._waits: dict[int, tuple[str, str]] = {}  # the subject and the text, by waiting thread
        self._node: str | None = None  # The node that shows the text. A cancelled node ends before its wait does.
        self._settled_at = -math.inf
        self._is_disabled = False
        self._explain_loss: Callable[[], str] | None = None

    def describe(self) -> str:
        """Returns what the prompt waits for, or ""."""
        return next((text for _, text in list(self._waits.values())), "")

    def record_outage(self) -> None:
        self._settled_at = self._clock() + SETTLE_SECONDS

    @contextlib.contextmanager
    def disabled(self) -> Iterator[None]:
        """Surrounds a node that can continue on ComfyUI's own model."""
        before, self._is_disabled = self._is_disabled, True
        try:
            yield
        finally:
            self._is_disabled = before

    @contextlib.contextmanager
    def watching(self, explain_loss: Callable[[], str]) -> Iterator[None]:
        """Surrounds a node whose model only one GPU may compute. explain_loss returns a clause once it is lost."""
        before = self._explain_loss
        self._explain_loss = explain_loss
        try:
            yield
        finally:
            self._explain_loss = before

    def check_gpu(self) -> None:
        """Raises ClusterError if the watched GPU is lost, because the coordinator would wait for its return."""
        if (explain := self._explain_loss) is not None and (cause := explain()):
            raise ClusterError(cause, "unavailable")

    def retry(
        self,
        attempt: Callable[[], T],
        find_client: Callable[[], Client],
        call: Call | None = None,
        needs_pc: Callable[[ClusterError], bool] = may_lack_pc,
    ) -> T:
        """Returns the result of attempt, which is repeated during an outage.

        call cancels the wait. Without it, ComfyUI's interrupt does, and is raised. needs_pc decides whether an error
        justifies waiting for a PC that has left while others are present.
        """
        waited: _Stopwatch | None = None
        try:
            while True:
                try:
                    return attempt()
                except ClusterError as e:
                    is_first = waited is None
                    waited = waited or _Stopwatch(self._clock)
                    if not self._wait(e, waited, find_client, call, needs_pc(e), is_first):
                        raise
        finally:
            self._clear()

    def _wait(
        self,
        error: ClusterError,
        waited: _Stopwatch,
        find_client: Callable[[], Client],
        call: Call | None,
        needs_pc: bool,
        is_first: bool,
    ) -> bool:
        """Waits until the next attempt is due, or returns False if none is. It raises an error at the limit."""
        if self._is_disabled or error.details.get(HAS_WAITED) or not (error.code == PAUSED or may_lack_pc(error)):
            return False
        if (running := running_prompt.find()) is None or running.extra_data is None:
            return False
        prompt, client_id = running.nodes, str(running.extra_data.get("client_id") or "")
        is_farm = bool(FARM_CLIENT.fullmatch(client_id))
        gives_back = is_farm and isinstance(error, Unreachable)
        if is_farm and not gives_back:
            error.needs_local_model = error.needs_local_model or error.code == PAUSED
            has_fallback = _has_local_files(prompt) if error.code == PAUSED else _may_farm_retry(prompt)
            if has_fallback:  # otherwise it waits here, because any other worker would need the same PC
                return False
        if not (limit := PATIENCE_SECONDS if gives_back else read_limit_seconds()):
            return False
        if error.code == "deadline":  # after the PC has slept, another thread is about to record that
            _run_cancellably(_pause, call)
        subject = _run_cancellably(
            lambda own: self._find_subject(error, find_client, own, limit if needs_pc else 0, is_first), call
        )
        if not subject:
            return False
        while (left := limit - waited.read()) > 0:
            self._show(subject, error, left)
            _run_cancellably(_pause, call)
            if _run_cancellably(lambda own: self._list_nodes(find_client, own), call) is not None:
                if isinstance(error, Unreachable):  # the next attempt may load a model, which has its own text
                    self._clear()
                return True
            if error.code == PAUSED or is_farm and not gives_back:  # the next attempt finds the cluster unreachable
                return True
            limit = limit if gives_back else read_limit_seconds()
        raise _give_up(error, subject, limit, gives_back) from None

    def _find_subject(
        self,
        error: ClusterError,
        find_client: Callable[[], Client],
        call: Call,
        max_absent_seconds: float,
        is_first: bool,
    ) -> str:
        """Returns what to wait for, or "" if the error is not due to an outage. is_first marks a wait's first error."""
        if error.code == PAUSED:
            pcs = (self._list_nodes(find_client, call) or {}).get("nodes") or []
            paused = " or ".join(pc["name"] for pc in pcs if pc.get("condition") == PAUSED)
            outdated = " or ".join(pc["name"] for pc in pcs if pc.get("condition") == OTHER_PROTOCOL)
            if outdated and not paused:
                return f"the same version of distorch on {outdated}"
            return f"{paused} to resume" if paused else "a paused PC"
        listed = None if isinstance(error, Unreachable) else self._list_nodes(find_client, call)
        if listed is None:
            self.record_outage()
            return "the cluster"
        needed = [error.details["missing_node"]] if "missing_node" in error.details else error.details.get(NEEDED_PCS)
        names = name_awaited_pcs(listed, math.inf if needed else max_absent_seconds)
        if names := [name for name in names if not needed or name in needed]:
            self.record_outage()
            return ", ".join(names)
        # A lost PC is unreachable until its lease expires, and only then absent. A firewall keeps it unreachable,
        # so that wait is not extended.
        unreachable = [pc["name"] for pc in listed.get("nodes") or [] if pc.get("condition") == UNREACHABLE]
        names = [name for name in unreachable if (name in needed if needed else max_absent_seconds)]
        if names and is_first:
            self.record_outage()
        return (", ".join(names) or "the cluster's PCs to return") if self._clock() < self._settled_at else ""

    def _list_nodes(self, find_client: Callable[[], Client], call: Call) -> dict[str, Any] | None:
        """Returns the answer of GET /v1/nodes, or None if the coordinator cannot answer."""
        try:
            return dict(find_client().get("/v1/nodes", PROBE_SECONDS, call=call))
        except ClusterError as e:
            call.check()
            if e.code not in ("unavailable", "deadline"):
                return {}
        self.record_outage()
        return None

    def _show(self, subject: str, error: ClusterError, seconds_left: float) -> None:
        left = f", for up to {math.ceil(seconds_left / 60)} min" if math.isfinite(seconds_left) else ""
        text = f"Waiting for {subject}{left}: {error}"
        if subject not in dict(list(self._waits.values())):
            log.warning("distorch: %s", text)
        self._waits[threading.get_ident()] = subject, text
        self._node = late.show(self.describe())  # each time, because a page may have been reloaded

    def _clear(self) -> None:
        if self._waits.pop(threading.get_ident(), None) is not None:
            late.show(self.describe(), self._node)


def _give_up(error: ClusterError, subject: str, limit_seconds: float, gives_back: bool) -> ClusterError:
    text = (
        f"gave up waiting for {subject} after {limit_seconds / 60:g} min "
        f"(the setting distorch › Minutes to wait): {error}"
    )
    result = type(error)(str(error) if gives_back else text, error.code, {**error.details, HAS_WAITED: True})
    result.is_given_back, result.needs_local_model = gives_back, error.needs_local_model
    return result


def get(find_client: Callable[[], Client], path: str) -> Any:
    """Returns the JSON answer of a route that the running node needs."""
    return endpoint_state.waiter.retry(lambda: find_client().get(path), find_client)
