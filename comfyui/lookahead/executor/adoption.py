# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Answers the whole calls of the running prompt with the results of its job."""

from __future__ import annotations

import itertools
from typing import Any

from ... import late
from ...forwards.call_cache import Call, Handler
from ..calls import keys, previews, results, surroundings
from ..calls.description import NoKey
from ..core import events
from ..driver.dispatcher import Dispatcher
from ..driver.job_data.call_results import CallResults
from ..protocol import messages
from .job_reader import Difference, JobReader, Miss
from .replay import Replay


class Adoption(JobReader):
    """Answers one prompt's calls with its job's results.

    After a miss, a call runs as usual, either with ComfyUI's own model or as a replay with the cluster's.
    """

    def __init__(
        self, dispatcher: Dispatcher, call_keys: keys.Keys, replay: Replay, calls: CallResults, keeps_loaders: bool
    ) -> None:
        super().__init__(dispatcher, replay, calls, keeps_loaders)
        self._keys = call_keys

    def make_handler(self, node: str) -> Handler:
        numbers = itertools.count()
        return lambda call: self._handle(node, next(numbers), call)

    def _handle(self, node: str, number: int, call: Call) -> Any:
        with self._missing_on_error():
            if not self._replay.has_missed and (result := self._find(node, number, call)):
                value = results.unpack(call, result)
                results.apply(call, result)
                if call.method == keys.SAMPLING:
                    self._report_sampling(node, number, result["report"])
                return value
        if self.reason and call.method == keys.SAMPLING:
            late.show(f"computed with ComfyUI's own model: {self.reason}")
        return call.run()

    def _find(self, node: str, number: int, call: Call) -> results.Result | None:
        """Returns None for a call that the job has left to ComfyUI. Raises Miss if the job is of no further use."""
        gpu = self._job.gpu
        self._wait(node, lambda: self._calls.has_reached(node, number))
        of_job = self._calls.find_call(node, number)  # It is None if the child had the node's outputs already.
        if of_job is not None and not of_job.key:
            self._check_replay()
            return None
        try:
            key = self._keys.compute(call)
        except NoKey as error:
            if of_job is None:
                return None
            raise Difference(str(error)) from None
        if of_job is not None:
            if of_job.key != key.whole:
                raise Difference(f"a call that differed from its job on {gpu}", of_job.data_key != key.data)
            callback = previews.find_callback(call)
            self._wait(node, lambda: self._has_ended(node, number), (number, callback) if callback else None)
        is_reusable = node not in self._job.plan.sampled
        result: results.Result | None = self._calls.read(messages.name_result(key.whole, node, number, is_reusable))
        if result is not None:
            self._compare(call, key, result)
        elif of_job is not None:
            self._check_replay()
        if result is None and call.method == keys.SAMPLING and (of_job is None or self._has_result(node, number)):
            raise Miss(f"its job on {gpu} has no result for this sampling")
        return result

    def _compare(self, call: Call, key: keys.Key, result: results.Result) -> None:
        """Raises Difference for anything that a key does not cover."""
        if label := surroundings.find_difference(key.surroundings, result["surroundings"]):
            raise Difference(f"{label}, which differs between ComfyUI and the child process")
        if results.leaves_other_state(call, result):
            raise Difference("a model that converts its latents only after a sampling")
        if difference := results.find_other_data(call, result):
            raise Difference(f"a call that had {difference} on {self._job.gpu}", has_other_data=True)

    def _check_replay(self) -> None:
        """Raises Miss if the job has turned out to need a replay after its prompt had begun."""
        if reason := self._job.replay_reason:
            raise Miss(f"its job on {self._job.gpu} has no result for this call, because of {reason}")

    def _has_result(self, node: str, number: int) -> bool:
        of_job = self._calls.find_call(node, number)
        return of_job is not None and bool(of_job.key)


def make_probe(dispatcher: Dispatcher, call_keys: keys.Keys) -> Handler:
    """Returns a handler for a prompt that ComfyUI computes itself. It finds a missing key before that costs a job."""

    def probe(call: Call) -> Any:
        if obstacle := call_keys.find_obstacle(call):
            dispatcher.post(events.CallMissed(obstacle))
        return call.run()

    return probe
