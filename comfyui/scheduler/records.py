# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Keeps a record of where each recent prompt ran, and why. recording.py makes the records."""

from __future__ import annotations

import collections
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from ..prompts.graph import Prompt
from .placement.routes import Engine

MAX_RECORDS = 100
COMFYUI = ""
CLUSTER = "the cluster"  # It means that the coordinator has chosen the GPUs.


class Sampling(NamedTuple):
    """The result of one sampler. The line below that sampler and ComfyUI's history show it."""

    route: str  # here, elsewhere or together
    gpus: tuple[str, ...]  # that have computed its steps, named for the user
    engine: Engine
    seconds: float | None = None  # None if ComfyUI's cache had the result
    is_early: bool = False  # a job has computed it before its prompt's turn
    shares: str = ""  # see Origin.shares
    comfyui_version: str = ""  # of a guest whose version differs from this PC's
    work: str = ""  # see events.SamplerTimed
    alone_seconds: float | None = None  # the same

    @property
    def is_split(self) -> bool:
        return self.engine is not Engine.COMFYUI


class File(NamedTuple):
    """A file that a node has saved or shown. The fields are the parameters of ComfyUI's GET /view."""

    filename: str
    subfolder: str = ""
    type: str = "output"


class Record(NamedTuple):
    id: str  # ComfyUI's id of the prompt
    gpu: str  # that has sampled it: another GPU, CLUSTER or COMFYUI
    reason: str  # a clause
    has_succeeded: bool
    seconds: float  # from its turn to its end
    work_seconds: float  # the same, or the longer time of a job that began before that turn
    time: float  # of its end, by the caller's clock
    prompt: Prompt  # which the reason may quote
    gpus: tuple[str, ...]  # of all its samplers, also of one that has not finished, named for the user
    samplings: Mapping[str, Sampling]  # by the samplers that have a result
    warning: str  # a clause on why its image may differ
    files: tuple[File, ...]
    unix_time: float  # of its end

    def describe(self) -> dict[str, Any]:
        """Returns the fields that the tab and the report have in common. A file's name is private."""
        return {
            "id": self.id,
            "machine": self.gpu,
            "gpus": list(self.gpus),
            "reason": self.reason,
            "has_succeeded": self.has_succeeded,
            "seconds": round(self.seconds, 2),
            "work_seconds": round(self.work_seconds, 2),
        }


class Records:
    def __init__(self) -> None:
        self.recent: collections.deque[Record] = collections.deque(maxlen=MAX_RECORDS)
        self._reasons: dict[str, str] = {}  # by the id of a waiting prompt: why it has lost its job, or gets none
        self._waiting: Collection[str] = ()  # the ids of the prompts that waited when the last one ended

    def note_reason(self, prompt_id: str, reason: str) -> None:
        self._reasons[prompt_id] = reason

    def find_reason(self, prompt_id: str) -> str:
        return self._reasons.get(prompt_id, "")

    def find(self, prompt_id: str) -> Record | None:
        return next((record for record in reversed(self.recent) if record.id == prompt_id), None)

    def has_waited(self, prompt_id: str) -> bool:
        return prompt_id in self._waiting

    def add(self, record: Record, waiting: Collection[str]) -> None:
        """waiting has the ids of the prompts that are still queued."""
        self.recent.append(record)
        self._waiting = waiting
        self._reasons = {prompt_id: reason for prompt_id, reason in self._reasons.items() if prompt_id in waiting}
