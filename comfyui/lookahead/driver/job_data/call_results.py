# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The whole calls or the node outputs of one job. They are stored in parts, beside the answers to its forwards."""

from __future__ import annotations

import collections
import time
from typing import Any, NamedTuple

import comfy.model_management

from ....host import values
from ...protocol import messages
from .answers import Answers


class JobCall(NamedTuple):
    key: str  # Empty if it has no result.
    data_key: str
    begin: float  # By time.perf_counter.
    end: float | None


class CallResults:
    """The child's thread adds to it, and ComfyUI's execution thread reads it."""

    def __init__(self, answers: Answers) -> None:
        self._answers = answers
        self._calls: dict[tuple[str, int], JobCall] = {}  # By node and number.
        self._passed: set[str] = set()
        self._progress: dict[str, tuple[int, int]] = {}  # By node.
        self._sizes: dict[str, list[int]] = {}  # Of the parts of each result, by its name.
        self._complete: set[str] = set()
        self._readers: dict[str, values.Reader] = {}  # By name. They have the large results that fit into RAM.
        # It has the latest step that ComfyUI has not shown, with the node and the number of its call.
        self._steps: collections.deque[tuple[str, int, bytes]] = collections.deque(maxlen=1)

    def note_call(self, message: messages.CallState) -> None:
        now = time.perf_counter()
        place = (message["node"], message["number"])
        begin = self._calls[place].begin if place in self._calls else now
        self._calls[place] = JobCall(message["key"], message["data_key"], begin, now if message["has_ended"] else None)

    def note_step(self, message: messages.Step, body: bytes) -> None:
        self._steps.append((message["node"], message["number"], body))

    def take_step(self, node: str, number: int) -> bytes:
        """Returns the payload of a call's latest step once, and otherwise b""."""
        if self._steps and (step := self._steps.pop())[:2] == (node, number):
            return step[2]
        return b""

    def note_progress(self, message: messages.Progress) -> None:
        self._progress[message["node"]] = (int(message["value"]), int(message["total"]))

    def read_progress(self, node: str) -> tuple[int, int]:
        """Returns the finished steps of a node, and all its steps."""
        return self._progress.get(node, (0, 0))

    def is_left_out(self, node: str) -> bool:
        """Returns whether a job with node outputs has passed a node without sending them."""
        return node in self._passed and ((call := self.find_call(node, 0)) is None or call.end is None)

    def note_passed(self, nodes: list[str]) -> None:
        self._passed.update(nodes)

    def add_part(self, message: messages.ResultPart, body: bytes) -> None:
        """Raises OSError if there is no space, or values.Malformed. Of two results with one name, the first one counts."""
        name = message["name"]
        if name in self._complete:
            return
        is_large = not message["is_reusable"] and not message["is_last"] and message["size"] > len(body)
        if name not in self._sizes and is_large and self._answers.reserve_ram(message["size"]):
            self._readers[name] = values.Reader(message["size"])
        if reader := self._readers.get(name):  # A copy at the prompt's turn would keep ComfyUI's GPU waiting.
            reader.feed(body)
        else:
            is_shared = message["is_reusable"] and message["is_last"] and not message["number"]
            self._answers.add(_name_part(name, message["number"]), body, None, 0.0, 0.0, is_shared)
        self._sizes.setdefault(name, []).append(len(body))
        if message["is_last"]:
            self._complete.add(name)

    def find_call(self, node: str, number: int) -> JobCall | None:
        return self._calls.get((node, number))

    def count_seconds(self, node: str) -> float:
        """Returns the duration of a node's finished calls."""
        calls = (call for (owner, _), call in list(self._calls.items()) if owner == node)
        return sum(call.end - call.begin for call in calls if call.end is not None)

    def has_reached(self, node: str, number: int) -> bool:
        """Returns whether the job has begun a call of a node, or will never make it."""
        return (node, number) in self._calls or node in self._passed

    def read(self, name: str) -> Any:
        """Returns a result of this job or a reusable one of an earlier job, or None.

        A result in several parts may be readable only once, because its tensors then belong to the caller.
        """
        device = comfy.model_management.get_torch_device()
        if len(self._sizes.get(name, ())) < 2:
            found = self._answers.find(_name_part(name, 0), lambda fill, size: values.read(fill, size, device))
            return found and found[1]
        if name not in self._complete:
            return None
        try:
            if reader := self._readers.pop(name, None):
                return reader.decode(device)
            return values.read(_PartReader(self._answers, name).fill, sum(self._sizes[name]), device)
        except OSError:
            return None


class _PartReader:
    def __init__(self, answers: Answers, name: str) -> None:
        self._answers = answers
        self._name = name
        self._number = 0
        self._rest = memoryview(b"")  # Of the latest part.

    def fill(self, view: memoryview) -> None:
        """Raises OSError if a part is missing or has changed on the disk."""
        while view:
            if not self._rest:
                part = self._answers.read_body(_name_part(self._name, self._number))
                if part is None:
                    raise OSError("a part of a result is missing")
                self._number += 1
                self._rest = memoryview(part)
            count = min(len(view), len(self._rest))
            view[:count] = self._rest[:count]
            view = view[count:]
            self._rest = self._rest[count:]


def _name_part(name: str, number: int) -> str:
    return f"{name} {number}"
