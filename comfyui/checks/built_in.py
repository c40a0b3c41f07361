# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Records the outcomes of the built-in check, and finds the images that a faulty GPU may have spoiled.

A child or a guest makes that check in workers/child/kernel_check.py.
"""

from __future__ import annotations

import logging
import posixpath
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from ..comfy_internals.host import running_prompt
from ..scheduler.gpus import GPU
from ..workers.protocol.messages import KernelFault
from . import status
from .store import Outcome, open_store

log = logging.getLogger("distorch")

MAX_NAMED_IMAGES = 20


class BuiltInChecks:
    """Any thread may use it. The store has one outcome for each GPU, whose revision is the child's code."""

    def __init__(self) -> None:
        self._pass_times: dict[str, float] = {}  # By GPU, in seconds since 1970.

    def find_checked_code(self, gpu: GPU) -> str:
        stored = _find_outcome(gpu)
        return stored.revision if stored is not None and stored.has_passed else ""

    def conclude(self, gpu: GPU, code: str, fault: KernelFault | None) -> None:
        """Keeps a GPU's first fault, so that "Use it anyway" lasts."""
        stored = _find_outcome(gpu)
        if stored is not None and not stored.has_passed:
            return
        if fault is None:
            self._pass_times[gpu.name] = time.time()
            if stored is None or stored.revision != code:
                open_store().record(Outcome(gpu.identity, "", code, "built-in", True, 0.0, time.time()))
            return
        outcome = Outcome(gpu.identity, fault["layer"], code, "built-in", False, fault["error"], time.time())
        open_store().record(outcome)
        log.warning("distorch: %s is excluded (see the distorch tab): %s", gpu.name, status.describe_outcome(outcome))
        self.log_images(gpu)

    def log_images(self, gpu: GPU) -> None:
        for line in self.describe_images(gpu):  # A report keeps the warnings, and a file's name may quote a prompt.
            log.info("distorch: %s: %s", gpu.name, line)

    def describe_images(self, gpu: GPU) -> list[str]:
        """Returns a sentence that names the images of a GPU with a failure, if there are any.

        A pass of this check does not cover the fault that another check has found.
        """
        sources = {outcome.source for outcome in open_store().list_for_gpu(gpu) if outcome.blames_gpu}
        if not sources:
            return []
        since = self._pass_times.get(gpu.name, 0.0) if sources == {"built-in"} else 0.0
        names = list_images(_read_history(), gpu.name, since)
        return [f"Look at its results since its last pass: {join_images(names)}."] if names else []


def join_images(names: Sequence[str]) -> str:
    rest = f" and {len(names) - MAX_NAMED_IMAGES} more" if len(names) > MAX_NAMED_IMAGES else ""
    return ", ".join(names[:MAX_NAMED_IMAGES]) + rest


def _find_outcome(gpu: GPU) -> Outcome | None:
    return next((each for each in open_store().list_outcomes(gpu.identity) if each.source == "built-in"), None)


def _read_history() -> list[Mapping[str, Any]]:
    queue = getattr(running_prompt.find_server(), "prompt_queue", None)
    if queue is None:
        return []
    with queue.mutex:
        return list(queue.history.values())


def list_images(history: Iterable[Mapping[str, Any]], gpu: str, since: float) -> list[str]:
    """Returns the output files of the prompts that a GPU has sampled, and that have ended after a time."""

    def is_suspect(entry: Mapping[str, Any]) -> bool:
        samplers = entry.get("distorch", {}).get("samplers", {})
        return any(gpu in sampler["gpus"] for sampler in samplers.values()) and _find_end(entry) >= since

    return list_files(filter(is_suspect, history))


def list_files(history: Iterable[Mapping[str, Any]]) -> list[str]:
    """Returns the output files of some entries of ComfyUI's history."""
    lists = (listed for entry in history for output in entry["outputs"].values() for listed in output.values())
    items = (item for listed in lists if isinstance(listed, (list, tuple)) for item in listed)
    files = (item for item in items if isinstance(item, dict) and "filename" in item)
    names = (posixpath.join(str(file.get("subfolder") or ""), str(file["filename"])) for file in files)
    return list(dict.fromkeys(names))


def _find_end(entry: Mapping[str, Any]) -> float:
    """Returns the time of a prompt's last message, in seconds since 1970."""
    return float(max((details.get("timestamp", 0) for _, details in entry["status"]["messages"]), default=0) / 1000)
