# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Records the divisions by tokens that a spot check has found wrong, and names their images.

A pass holds for one team and class of size. A failure holds for a workflow with its patches at any size and in any
team, because each further attempt could spoil an image.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Iterable

from ..lru import LRU
from ..scheduler.gpus import GPU
from . import built_in, status
from .store import Outcome, open_store

log = logging.getLogger("distorch")

MAX_PROMPTS = 10_000  # ComfyUI's history has as many.
CLAUSE = "a divided step has differed from the whole one (see the automatic check in the GPUs' details)"


def has_failed(gpus: Iterable[GPU], division: str) -> bool:
    """division is a Workflow.division. A new driver or release changes the identities, and allows a new attempt."""
    return any(each.revision == division for gpu in gpus for each in _list_failures(gpu))


def _list_failures(gpu: GPU) -> list[Outcome]:
    return [each for each in open_store().list_outcomes(gpu.identity) if each.source == "division"]


class Divisions:
    """Any thread may use it."""

    def __init__(self) -> None:
        self._by_prompt: LRU[str, str] = LRU(MAX_PROMPTS)  # The Workflow.division of each divided prompt.
        self._finders: set[str] = set()  # See take_finders.
        self._lock = threading.Lock()

    def note_prompt(self, prompt_id: str, division: str) -> None:
        with self._lock:
            self._by_prompt[prompt_id] = division

    def record_failure(self, gpu: GPU, model: str, division: str, error: float | None) -> None:
        outcome = Outcome(gpu.identity, model, division, "division", False, error, time.time())
        open_store().forget_passes(gpu.identity, model)  # The GPU may have become faulty since.
        open_store().record(outcome)
        with self._lock:
            self._finders.add(gpu.name)
        log.warning("distorch: %s See the distorch tab.", status.describe_outcome(outcome))
        for line in self.describe_images(gpu):  # A report keeps the warnings, and a file's name may quote a prompt.
            log.info("distorch: %s", line)

    def take_finders(self) -> set[str]:
        """Returns the GPUs whose checks have found a wrong division since the previous call."""
        with self._lock:
            finders, self._finders = self._finders, set()
        return finders

    def describe_images(self, gpu: GPU) -> list[str]:
        """Returns a sentence that names the images of the wrong divisions that a GPU has found, if there are any."""
        if not (failed := {each.revision for each in _list_failures(gpu)}):
            return []
        with self._lock:
            ids = {prompt_id for prompt_id, division in self._by_prompt.items() if division in failed}
        names = built_in.list_files(each for each in built_in.read_history() if each["prompt"][1] in ids)
        return [f"These divided results may be wrong: {built_in.join_images(names)}."] if names else []
