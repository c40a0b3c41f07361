# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Records the divisions by tokens that a spot check has found wrong, and names their images.

A pass holds for one team and class of size. A failure holds for a workflow with its patches at any size and in any
team, because each further attempt could spoil an image. The names of the results are stored, because ComfyUI may end
before the check, and its history is then lost.
"""

from __future__ import annotations

import functools
import logging
import threading
import time
from collections.abc import Iterable, Mapping
from typing import Any

from ..comfy_internals.host.json_file import JsonFile
from ..lru import LRU
from ..scheduler.gpus import GPU
from . import built_in, status
from .store import Outcome, open_store

log = logging.getLogger("distorch")

FILE = JsonFile("distorch-divided.json", "the names of divided results")
MAX_RESULTS = 2000
MAX_SAMPLINGS = 256  # Whose latents ComfyUI or distorch may still have cached.
MAX_RUNNING_PROMPTS = 16
SENTENCE = "These divided results may be wrong: {names}."
CLAUSE = "a divided step has differed from the whole one (see the automatic check in the GPUs' details)"


def has_failed(gpus: Iterable[GPU], division: str) -> bool:
    """division is a Workflow.division. A new driver or release changes the identities, and allows a new attempt."""
    return any(each.revision == division for gpu in gpus for each in _list_failures(gpu))


def _list_failures(gpu: GPU) -> list[Outcome]:
    return [each for each in open_store().list_outcomes(gpu.identity) if each.source == "division"]


class Divisions:
    """Any thread may use it."""

    def __init__(self) -> None:
        self._by_sampling: LRU[str, str] = LRU(MAX_SAMPLINGS)  # The Workflow.division of each Queued.name_sampling.
        self._running: LRU[str, set[str]] = LRU(MAX_RUNNING_PROMPTS)  # By id: the divisions behind a prompt's results.
        self._finders: set[str] = set()  # See take_finders.
        self._lock = threading.Lock()

    @functools.cached_property
    def _results(self) -> LRU[tuple[str, str], None]:
        """Each key has a division and the name of a file. Hold the lock."""
        return FILE.read(_parse) or LRU(MAX_RESULTS)

    def note_division(self, prompt_id: str, samplings: list[str], division: str) -> None:
        with self._lock:
            self._by_sampling.update(dict.fromkeys(samplings, division))
        self.note_prompt(prompt_id, samplings)

    def note_prompt(self, prompt_id: str, samplings: list[str]) -> None:
        """A prompt that continues a divided one, such as an upscale, may get that one's cached latent."""
        with self._lock:
            if found := set(filter(None, map(self._by_sampling.use, samplings))):
                self._running[prompt_id] = found | self._running.get(prompt_id, set())

    def store_results(self, prompt_id: str, outputs: Mapping[str, Any], is_restarting: bool) -> None:
        """Stores the names of a noted prompt's files. A prompt that restarts stays noted for its second run."""
        with self._lock:
            divisions = self._running.get(prompt_id) if is_restarting else self._running.pop(prompt_id, None)
            if divisions and (names := built_in.list_files([{"outputs": outputs}])):
                self._results.update({(division, name): None for division in divisions for name in names})
                FILE.write({"results": list(self._results)})

    def record_failure(self, gpu: GPU, model: str, division: str, error: float | None) -> None:
        outcome = Outcome(gpu.identity, model, division, "division", False, error, time.time())
        open_store().forget_passes(gpu.identity, model)  # The GPU may have become faulty since.
        open_store().record(outcome)
        with self._lock:
            self._finders.add(gpu.name)
            self._by_sampling.remove_if(lambda _, each: each == division)  # The next prompt evicts their latents.
        log.warning("distorch: %s See the distorch tab.", status.describe_outcome(outcome))
        if names := self._list_results(gpu):  # A report keeps the warnings, and a file's name may quote a prompt.
            log.info("distorch: %s", SENTENCE.format(names=", ".join(names)))

    def take_finders(self) -> set[str]:
        """Returns the GPUs whose checks have found a wrong division since the previous call."""
        with self._lock:
            finders, self._finders = self._finders, set()
        return finders

    def describe_images(self, gpu: GPU) -> list[str]:
        """Returns a sentence that names the images of the wrong divisions that a GPU has found, if there are any."""
        names = self._list_results(gpu)
        return [SENTENCE.format(names=built_in.join_images(names))] if names else []

    def _list_results(self, gpu: GPU) -> list[str]:
        if not (failed := {each.revision for each in _list_failures(gpu)}):
            return []
        with self._lock:
            return list(dict.fromkeys(name for division, name in self._results if division in failed))


def _parse(content: Any) -> LRU[tuple[str, str], None]:
    results: LRU[tuple[str, str], None] = LRU(MAX_RESULTS)
    results.update({(str(division), str(name)): None for division, name in content["results"]})
    return results
