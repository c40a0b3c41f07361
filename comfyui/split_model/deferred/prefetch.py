# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Sends the calls of a VAE or an upscale model ahead of the loop that makes them.

A probe is a piece of that loop, such as the work on one tile. Rehearsing it either lists smaller probes, or reaches a
model call, which is recorded and sent. The real loop gets the answer only if it makes an identical call.
"""

from __future__ import annotations

import collections
import concurrent.futures
import contextlib
import dataclasses
import functools
import logging
import threading
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

import comfy.model_management
import torch

from .. import recording
from ..recording import calls, deferral
from ..recording.deployment import Deployment, NoRoom, Session
from . import arguments, pacing

log = logging.getLogger("distorch")

Arguments = tuple[tuple[Any, ...], dict[str, Any]]
OnCall = Callable[[Callable, Arguments], None]


class Probe(NamedTuple):
    run: Callable[[], Any]
    size: int = 0  # elements of a tile; 0 for any other probe


class EndOfProbe(BaseException):
    """Leaves ComfyUI's code during a rehearsal. That code catches Exception."""


@dataclasses.dataclass
class _Call:
    """A model call that was recorded ahead, with its effects on the arguments and on the random generator."""

    function: Callable
    given: Arguments
    changed: Arguments | None  # the arguments afterwards, if the function has written into them
    random_before: torch.Tensor
    random_after: torch.Tensor
    deferred: deferral.RecordedCall

    @property
    def bytes(self) -> int:
        copies = sum(calls.layout_of(t).bytes for t in arguments.list_tensors(self.given))
        return copies + self.deferred.bytes

    @property
    def draws_noise(self) -> bool:
        return not torch.equal(self.random_before, self.random_after)

    def matches(self, function: Callable, given: Arguments) -> bool:
        if function != self.function or not arguments.are_identical(self.given, given):
            return False
        return not self.draws_noise or torch.equal(self.random_before, torch.get_rng_state())

    def apply_effects(self, given: Arguments) -> None:
        if self.draws_noise:
            torch.set_rng_state(self.random_after)
        with torch.inference_mode():
            for target, source in zip(arguments.list_tensors(given), arguments.list_tensors(self.changed)):
                if not arguments.are_identical(target, source):
                    target.copy_(source)


class Prefetcher:
    """The calls of one deployment in one thread, from the start of the outermost loop to its end."""

    def __init__(self, deployment: Deployment, session: Session):
        self.deployment, self._session = deployment, session
        self._probes: collections.deque[Probe] = collections.deque()
        self._calls: collections.deque[_Call] = collections.deque()
        self._listed: list[Probe] = []  # by the probe that is being rehearsed
        self._on_call: OnCall | None = None  # set during a rehearsal
        self._announced_size = 0  # of the largest tile that the plan was asked to hold
        self._is_serial = False  # the calls depend on each other, or a prediction was wrong

    @property
    def is_rehearsing(self) -> bool:
        return self._on_call is not None

    def add(self, probes: Iterable[Probe]) -> None:
        """Adds the probes of a loop that begins. In the real run, an outer loop may have added them already."""
        if self.is_rehearsing:
            self._listed += probes
        elif not (self._probes or self._calls or self._is_serial):
            self._probes += probes

    def call(self, function: Callable, given: Arguments) -> Any:
        """Does the same as recording.call. During a rehearsal it raises EndOfProbe instead of returning."""
        if self._on_call is not None:
            if not self._listed and arguments.can_copy(given):
                self._handle_rehearsed_call(self._on_call, function, given)
            raise EndOfProbe
        self._send_ahead(functools.partial(self._record, (function, given)))
        if self._calls and self._calls[0].matches(function, given):
            return self._collect(given)
        if self._calls:
            log.debug("distorch: a call of %s differs from its rehearsal", self.deployment.target.part)
            self._is_serial = True
            self.cancel()
        return recording.call(self._session, function, *given[0], **given[1])

    def cancel(self) -> list[concurrent.futures.Future]:
        """Discards all work that was done ahead. Returns the futures of the cancelled forwards."""
        cancelled = [call.deferred for call in self._calls]
        for call in cancelled:
            call.cancel()
        self._calls.clear()
        self._probes.clear()
        return [call.forward.future for call in cancelled if call.forward is not None]

    def _collect(self, given: Arguments) -> Any:
        call = self._calls.popleft()
        call.apply_effects(given)
        try:
            return call.deferred.wait(None)
        except NoRoom:
            # A later and larger graph may be at fault. ComfyUI must not switch to smaller tiles because of that one.
            concurrent.futures.wait(self.cancel())
            recorded = call.deferred.recorded
            assert recorded.graph is not None, "only a call with a graph has a forward"
            return recorded.result(self._session.compute_without_others(recorded.graph))

    def _send_ahead(self, record: OnCall) -> None:
        while self._probes and self._has_capacity():
            comfy.model_management.throw_exception_if_processing_interrupted()
            probe, count = self._probes.popleft(), len(self._calls)
            self._probes.extendleft(reversed(listed := self._rehearse(probe, record)))
            if len(self._calls) > count:
                self._send(self._calls[-1], probe.size)
            elif not listed:  # the calls after it cannot be predicted. The real loop reports its error, if any.
                self._probes.clear()

    def _has_capacity(self) -> bool:
        return pacing.has_capacity(self.deployment.target, len(self._calls), sum(call.bytes for call in self._calls))

    def _rehearse(self, probe: Probe, on_call: OnCall) -> list[Probe]:
        """Runs a probe up to its first model call, and returns the probes that it has listed."""
        self._on_call, self._listed = on_call, []
        try:
            with _until_failure():
                probe.run()
        finally:
            self._on_call = None
        return self._listed

    def _handle_rehearsed_call(self, on_call: OnCall, function: Callable, given: Arguments) -> None:
        """Runs on_call with the random state that the calls before it will leave, and restores the present one."""
        present = torch.get_rng_state()
        try:
            if self._calls:
                torch.set_rng_state(self._calls[-1].random_after)
            with _until_failure():  # ComfyUI's fallback to tiles must not see an error of the rehearsal
                on_call(function, given)
        finally:
            torch.set_rng_state(present)

    def _record(self, real: tuple[Callable, Arguments], function: Callable, given: Arguments) -> None:
        """Records a call on copies of its arguments.

        If no call precedes it, it must be the real one, and gets the real arguments. That shows whether the model has
        side effects before any call is recorded that may be discarded.
        """
        is_real = not self._calls
        if is_real and not (function == real[0] and arguments.are_identical(given, real[1])):
            return
        before, random = arguments.copy(given), torch.get_rng_state()
        used = real[1] if is_real else arguments.copy(given)
        deferred = self._session.defer(function, *used)
        deferred.prepare()
        changed = None if arguments.are_identical(before, used) else used
        expected = used if is_real else before
        self._calls.append(_Call(function, expected, changed, random, torch.get_rng_state(), deferred))

    def _send(self, call: _Call, size: int) -> None:
        if call.deferred.recorded.graph is None or call.changed is not None:
            self._is_serial = True
            self._probes.clear()
        if call.deferred.recorded.graph is not None:
            self._announce_largest_tile(size)
            left = len(self._calls) + len(self._probes)
            self._session.run.expect(left, left, any_class=False)
            call.deferred.send()

    def _announce_largest_tile(self, size: int) -> None:
        """Lets the plan for a tile of this size hold the larger tiles that follow. Smaller ones fit anyway."""
        self._announced_size = max(self._announced_size, size)
        largest = max(self._probes, key=lambda probe: probe.size, default=None)
        if largest is not None and largest.size > self._announced_size:
            self._announced_size = largest.size
            self._rehearse(largest, self._announce)

    def _announce(self, function: Callable, given: Arguments) -> None:
        args, kwargs = arguments.copy(given)
        self._session.expect(recording.trace(function, *args, **kwargs))


@contextlib.contextmanager
def _until_failure() -> Iterator[None]:
    """Ends a rehearsal at EndOfProbe or at any error, but passes an interrupt on."""
    try:
        yield
    except comfy.model_management.InterruptProcessingException:
        raise
    except EndOfProbe:
        pass
    except Exception:
        log.debug("distorch: a rehearsal ended early", exc_info=True)


class _Thread(threading.local):
    prefetcher: Prefetcher | None = None


_thread = _Thread()


def is_rehearsing() -> bool:
    """Returns whether this thread runs a probe, outside of its model call."""
    return _thread.prefetcher is not None and _thread.prefetcher.is_rehearsing and not recording.is_recording()


def add_rehearsed(probes: Iterable[Probe]) -> None:
    """Replaces the probe that is being rehearsed by smaller ones."""
    assert _thread.prefetcher is not None
    _thread.prefetcher.add(probes)


@contextlib.contextmanager
def expecting(deployment: Deployment, probes: Iterable[Probe]) -> Iterator[None]:
    """Surrounds the real run of a loop. The outermost loop is one run of the cluster, so it has one numerics class."""
    outer = _thread.prefetcher
    if outer is not None and outer.deployment is deployment and not recording.is_recording():
        outer.add(probes)
    if outer is not None or recording.is_recording():
        yield
        return
    with deployment.session() as session:
        prefetcher = _thread.prefetcher = Prefetcher(deployment, session)
        try:
            prefetcher.add(probes)
            yield
        finally:
            _thread.prefetcher = None
            prefetcher.cancel()


def call(deployment: Deployment, function: Callable, /, *args: Any, **kwargs: Any) -> Any:
    """Does the same as recording.call. Inside expecting, the answer may have been requested earlier."""
    prefetcher = _thread.prefetcher
    if prefetcher is None or prefetcher.deployment is not deployment or recording.is_recording():
        return recording.call(deployment, function, *args, **kwargs)
    return prefetcher.call(function, (args, kwargs))
