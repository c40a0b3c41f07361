# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Answers the model calls of a node that ComfyUI must run itself, because its packs have replaced other functions."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from ...forwards.call_cache import Call
from ..calls import keys, results, surroundings
from ..calls.description import NoKey
from .job_reader import Difference


class CallAnswers:
    """The results of the calls that one node has made in a job, in their order."""

    def __init__(self, call_keys: keys.Keys, read: Callable[[str], Any], names: Iterable[str], gpu: str) -> None:
        """read returns the result with a name, or None if it is lost."""
        self._keys = call_keys
        self._read = read
        self._names = iter(names)
        self._gpu = gpu

    def find(self, call: Call) -> results.Result | None:
        """Returns None if the result of the node's next call is lost. Raises Difference if it is of another call."""
        if (name := next(self._names, None)) is None:
            raise Difference(f"a call that its job on {self._gpu} has not made")
        result: results.Result | None = self._read(name)
        if result is not None:
            self._compare(call, result)
        return result

    def _compare(self, call: Call, result: results.Result) -> None:
        try:
            key = self._keys.compute(call)
        except NoKey as error:
            raise Difference(str(error)) from None
        whole, data = result["key"]
        if whole != key.whole:
            raise Difference(f"a call that differed from its job on {self._gpu}", data != key.data)
        if label := surroundings.find_difference(key.surroundings, result["surroundings"]):
            raise Difference(f"{label}, which differs between ComfyUI and the child process")
        if results.leaves_other_state(call, result):
            raise Difference("a model that converts its latents only after a sampling")
        if difference := results.find_other_data(call, result):
            raise Difference(f"a call that had {difference} on {self._gpu}", has_other_data=True)
