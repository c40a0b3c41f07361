# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The results of one job's nodes. They are stored in parts, or in shared memory."""

from __future__ import annotations

import collections
import time
from typing import Any, NamedTuple

import comfy.model_management

from ...comfy_internals.host import values
from ..protocol import messages
from .answers import Answers


class JobNode(NamedTuple):
    result: str  # The name of its result. It is empty until that has arrived.
    begin: float  # By time.perf_counter.
    end: float | None


class NodeResults:
    """The child's thread adds to it, and ComfyUI's execution thread reads it."""

    def __init__(self, answers: Answers) -> None:
        self._answers = answers
        self._nodes: dict[str, JobNode] = {}
        self._passed: set[str] = set()
        self._progress: dict[str, tuple[int, int]] = {}  # By node.
        self._sizes: dict[str, list[int]] = {}  # Of the parts of each result, by its name.
        self._complete: set[str] = set()
        self._readers: dict[str, values.Reader] = {}  # By name. They have a guest's large results that fit into RAM.
        # It has the latest step that ComfyUI has not shown, with its node.
        self._steps: collections.deque[tuple[str, bytes]] = collections.deque(maxlen=1)

    def note_node(self, message: messages.NodeState) -> None:
        now = time.perf_counter()
        node = message["node"]
        begin = self._nodes[node].begin if node in self._nodes else now
        self._nodes[node] = JobNode(message["result"], begin, now if message["result"] else None)
        self._answers.refresh(_name_part(message["result"], 0))

    def note_step(self, message: messages.Step, body: bytes) -> None:
        self._steps.append((message["node"], body))

    def take_step(self, node: str) -> bytes:
        """Returns the payload of a node's latest step once, and otherwise b""."""
        if self._steps and (step := self._steps.pop())[0] == node:
            return step[1]
        return b""

    def note_progress(self, message: messages.Progress) -> None:
        self._progress[message["node"]] = (int(message["value"]), int(message["total"]))

    def read_progress(self, node: str) -> tuple[int, int]:
        """Returns the finished steps of a node, and all its steps."""
        return self._progress.get(node, (0, 0))

    def is_left_out(self, node: str) -> bool:
        """Returns whether the job has passed a node without sending its result."""
        return node in self._passed and not self.has_result(node)

    def note_passed(self, nodes: list[str]) -> None:
        self._passed.update(nodes)

    def add_part(self, message: messages.ResultPart, body: bytes) -> None:
        """Raises OSError if there is no space, or values.Malformed.

        Of two results with one name, the first one counts.
        """
        name = message["name"]
        if name in self._complete:
            return
        is_large = not message["is_reusable"] and not message["is_last"] and message["size"] > len(body)
        if name not in self._sizes and is_large and self._answers.reserve_ram(message["size"]):
            self._readers[name] = values.Reader(message["size"])
        if reader := self._readers.get(name):  # A copy at the prompt's turn would keep ComfyUI's GPU waiting.
            reader.feed(body)
        elif body:  # The only part of a result in shared memory is empty.
            is_shared = message["is_reusable"] and message["is_last"] and not message["number"]
            self._answers.add(_name_part(name, message["number"]), body, is_shared)
        self._sizes.setdefault(name, []).append(len(body))
        if message["is_last"]:
            self._complete.add(name)

    def find_node(self, node: str) -> JobNode | None:
        return self._nodes.get(node)

    def count_seconds(self, node: str) -> float:
        """Returns the duration of a node that has a result, and otherwise 0."""
        found = self._nodes.get(node)
        return 0.0 if found is None or found.end is None else found.end - found.begin

    def has_reached(self, node: str) -> bool:
        """Returns whether the job has begun an adoptable node, or has passed any node."""
        return node in self._nodes or node in self._passed

    def has_result(self, node: str) -> bool:
        return node in self._nodes and self._nodes[node].end is not None

    def read_result(self, node: str) -> Any:
        """Returns the result of a node for which has_result holds, or None if it is lost."""
        return self.read(self._nodes[node].result)

    def read(self, name: str) -> Any:
        """Returns a result of this job or a reusable one of an earlier job, or None.

        A large result may be readable only once, because its tensors then belong to the caller.
        """
        device = comfy.model_management.get_torch_device()
        if name in self._complete and (memory := self._answers.take_mapping(name)) is not None:
            return values.read_mapped(memory, device)
        if len(self._sizes.get(name, ())) < 2:
            return self._answers.find(_name_part(name, 0), lambda fill, size: values.read(fill, size, device))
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
