# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Describes the failures of children and jobs, and keeps the recent ones for the report."""

from __future__ import annotations

import collections
import dataclasses
import re
from collections.abc import Mapping
from typing import Any, NamedTuple

from ...prompts.graph import Prompt

MAX_KEPT = 40
MAX_FRAMES = 40
MAX_ERROR_CHARACTERS = 2000

# The stages on ComfyUI's PC. Those on the cluster are in endpoint/faults.py.
START = "start"  # ComfyUI starts in a worker.
GPU = "gpu"  # A worker opens its GPU.
PACK = "pack"  # A worker imports a node pack.
PROCESS = "process"  # A worker crashes or hangs.
STALL = "stall"  # A job is silent for much longer than forecast, and its child has not been ended.
CHILD_MEMORY = "child_memory"  # A worker allocates memory.
TEST = "test"  # The smoke test runs.
PREPARE = "prepare"  # ComfyUI prepares a job.
NODE = "node"  # A node runs in a worker.
KERNEL = "kernel"  # The GPU's driver or one of its libraries raises an error in a node.
ADOPTION = "adoption"  # ComfyUI compares a job's nodes with its own.
# These stages depend on one workflow, and their errors may quote its prompt.
WORKFLOW_STAGES = (PREPARE, NODE)
# These stages of the cluster say nothing about the work itself.
OUTAGE_STAGES = ("connection", "paused")
UNSHARED = "unshared"  # A model, its patches, its size or the GPUs' slots do not allow a division by tokens.
COPY = "copy"  # The cluster cannot supply a job's files, or its GPU.
RAM = "ram"  # A guest's PC lacks RAM. Nothing reports the end of that, so such failures expire.

_KERNEL_ERROR = re.compile(r"\b(CUDA|cuDNN|HIP) error: (?!out of memory)|\bmiopenStatus")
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


def refine_stage(stage: str, error: str) -> str:
    """Returns KERNEL for a node's error that is about the GPU instead of the workflow, and otherwise the stage."""
    return KERNEL if stage == NODE and _KERNEL_ERROR.search(error) else stage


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


class Entry(NamedTuple):
    time: float  # by the caller's clock
    gpu: str
    failure: Failure


class FailureLog:
    """No decision depends on it. backoffs.py decides about retries."""

    def __init__(self) -> None:
        self.recent: collections.deque[Entry] = collections.deque(maxlen=MAX_KEPT)

    def keep(self, now: float, gpu: str, failure: Failure) -> None:
        self.recent.append(Entry(now, gpu, failure))
