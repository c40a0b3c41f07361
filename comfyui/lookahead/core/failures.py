# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Keeps the failures of children and jobs with their causes, and stops work that keeps failing in the same way."""

from __future__ import annotations

import collections
import dataclasses
import re
from collections.abc import Mapping
from typing import Any, NamedTuple

from ...prompts.graph import Prompt
from ...prompts.plan import Plan

MAX_IDENTICAL = 3  # failures in a row, after which the same work is not tried again
MAX_DIFFERENT = 6  # the same for failures of any kind, because an error may have a random part
MAX_KEPT = 40  # of the recent failures, and of the series
MAX_FRAMES = 40
MAX_ERROR_CHARACTERS = 2000
MAX_BACKOFF_SECONDS = 300.0

# The stages on ComfyUI's PC. Those on the cluster are in endpoint/faults.py.
START = "start"  # of ComfyUI in a child
GPU = "gpu"  # a child opens ComfyUI's GPU
PACK = "pack"  # a child imports a node pack
PROCESS = "process"  # a child crashes or hangs
CHILD_MEMORY = "child_memory"  # a job allocates memory on ComfyUI's GPU
TEST = "test"  # a node of the readiness job runs in a child
PREPARE = "prepare"  # ComfyUI prepares a job
NODE = "node"  # a node runs in a child
# These stages depend on one workflow, and their errors may quote its prompt.
WORKFLOW_STAGES = (PREPARE, NODE)
# These stages of the cluster say nothing about the work itself.
OUTAGE_STAGES = ("connection", "paused")
COPY = "copy"  # The cluster cannot supply a job's files, or its GPU.
# These may pass when a PC has more free memory.
FULL_GPU_STAGES = ("plan", "memory")
RAM = "ram"  # The GPUs of one PC lack RAM. Nothing reports the end of that, so such failures expire.
RAM_RETRY_SECONDS = 60.0
LOAD = "load"  # A node loads its part of a model.
REPEATED_LOAD_SECONDS = 30.0  # The coordinator may repeat a failed load's error this long.

_FRAME = re.compile(r'File "([^"\n]+)", line (\d+),? in (\S+)')
_BELOW_PACKAGES = re.compile(r".*/(?:site-packages|dist-packages|custom_nodes)/(.+)")
_IN_COMFYUI = re.compile(r".*/((?:comfy|comfy_api|comfy_execution|comfy_extras)/.+)")


@dataclasses.dataclass(frozen=True)
class Failure:
    stage: str
    summary: str  # a clause for the user, such as "attic could not copy the model"
    error: str  # the true error, such as "NotImplementedError: ..."
    frames: tuple[str, ...] = ()  # see list_frames
    output: tuple[str, ...] = ()  # the last lines of a child that has never had a user's prompt
    prompt: Prompt | None = None  # the prompt that the error may quote
    is_private: bool = False  # another pack has raised it, so it may also quote a text that a node generated

    @property
    def text(self) -> str:
        return f"{self.summary}: {self.error}" if self.error else self.summary

    def is_identical(self, other: Failure) -> bool:
        """Numbers are ignored, because an error may have an address, a duration or an amount of free memory."""
        return self.stage == other.stage and re.sub(r"\d+", "", self.text) == re.sub(r"\d+", "", other.text)


def backoff_seconds(failure_count: int) -> float:
    """Returns the delay after consecutive failures: none after the first, then 2 s, doubling up to 5 minutes."""
    return 0.0 if failure_count < 2 else min(MAX_BACKOFF_SECONDS, 2.0 ** min(failure_count - 1, 10))


def list_frames(traceback: str) -> tuple[str, ...]:
    """Returns the places of a printed traceback, such as "comfy/samplers.py:12 in sample", without private folders."""
    frames = []
    for path, line, function in _FRAME.findall(traceback):
        path = path.replace("\\", "/")
        match = _BELOW_PACKAGES.fullmatch(path) or _IN_COMFYUI.fullmatch(path)
        frames.append(f"{match[1] if match else path.rpartition('/')[2]}:{line} in {function}")
    return tuple(frames[-MAX_FRAMES:])


def parse_failure(fields: Mapping[str, Any]) -> Failure:
    """Returns the failure in a child's message."""
    return Failure(
        stage=fields["stage"],
        summary=fields["summary"],
        error=" ".join(fields["error"].split())[:MAX_ERROR_CHARACTERS],
        frames=list_frames(fields.get("traceback", "")),
        is_private=fields.get("is_private", False),
    )


def describe_import(pack: str, reason: str, log: str) -> Failure:
    """Returns the failure of a pack's import, from the warnings that ComfyUI has logged meanwhile."""
    lines = log.strip().splitlines()
    return Failure(PACK, f"{pack} {reason}", "".join(lines[-1:])[:MAX_ERROR_CHARACTERS], list_frames(log))


class Work(NamedTuple):
    """Identifies attempts that should have the same outcome."""

    gpu: str
    kind: str = ""  # Plan.kind
    weights: frozenset[str] = frozenset()  # Plan.weights


CHILD = Work("")  # starting a child
LOADERS = Work("", "loaders")  # running a workflow's loaders in a new child, without a job


def identify_work(plan: Plan, gpu: str) -> Work:
    return Work(gpu, plan.kind, plan.weights)


class Series(NamedTuple):
    """The failures of one work since its last success."""

    latest: Failure
    identical: int  # the latest one, and the equal ones directly before it
    total: int
    time: float = 0.0  # of the latest one

    @property
    def is_stopped(self) -> bool:
        return self.identical >= MAX_IDENTICAL or self.total >= MAX_DIFFERENT


class Entry(NamedTuple):
    time: float  # by the caller's clock
    gpu: str
    failure: Failure


class Failures:
    def __init__(self) -> None:
        self.recent: collections.deque[Entry] = collections.deque(maxlen=MAX_KEPT)  # for the report
        self._series: dict[Work, Series] = {}  # the most recent last

    def keep(self, now: float, gpu: str, failure: Failure) -> None:
        """Keeps a failure for the report without counting it."""
        self.recent.append(Entry(now, gpu, failure))

    def count(self, now: float, work: Work, failure: Failure) -> None:
        self.keep(now, work.gpu, failure)
        earlier = self._series.pop(work, Series(failure, 0, 0))
        repeats = earlier.identical if earlier.latest.is_identical(failure) else 0
        is_same_load = repeats and failure.stage == LOAD and now - earlier.time < REPEATED_LOAD_SECONDS
        self._series[work] = earlier if is_same_load else Series(failure, repeats + 1, earlier.total + 1, now)
        if len(self._series) > MAX_KEPT:
            del self._series[next(iter(self._series))]

    def find(self, work: Work) -> Series | None:
        return self._series.get(work)

    def is_stopped(self, work: Work) -> bool:
        return work in self._series and self._series[work].is_stopped

    def list_stages(self, gpu: str) -> set[str]:
        return {series.latest.stage for work, series in self._series.items() if work.gpu == gpu}

    def forget(self, work: Work) -> None:
        self._series.pop(work, None)

    def forget_gpu(self, gpu: str) -> None:
        self._series = {work: series for work, series in self._series.items() if work.gpu != gpu}

    def forget_expired(self, now: float) -> None:
        lacking_ram = {work: series for work, series in self._series.items() if series.latest.stage == RAM}
        for work, series in lacking_ram.items():
            if now - series.time > RAM_RETRY_SECONDS:
                del self._series[work]

    def forget_all(self) -> None:
        self._series = {}
