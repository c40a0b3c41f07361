# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The facts that only the choice of routes needs. They last until ComfyUI restarts."""

from __future__ import annotations

import math
from collections.abc import Hashable
from typing import NamedTuple

from ...lru import LRU
from ..timing.estimates import Estimates, Subject
from ..timing.pace import Loaded

MAX_SUBJECTS = 64
ANNOUNCEMENT_SECONDS = 10.0  # An announced queue is forgotten if none of its prompts has begun by then.


class Reading(NamedTuple):
    estimates: Estimates
    time: float  # Of the request.
    gpus: tuple[str, ...]  # Those that were usable then.
    answer_seconds: float = 0.0


class Routing:
    def __init__(self) -> None:
        self.start = 0.0  # The time of ComfyUI's start.
        self.listing_end = math.inf  # After this time, no prompt waits for the first list of the cluster's GPUs.
        self.is_before_first_prompt = True
        self.readings: LRU[Subject, Reading] = LRU(MAX_SUBJECTS)
        self.requests: dict[Subject, Reading] = {}  # Those without an answer yet.
        self.loaded: dict[str, Loaded] = {}  # By place: the models that ComfyUI's replaced loaders have there.
        # By route_times.identify_group: the places that have computed the latest prompt of all GPUs together.
        self.members: LRU[Hashable, tuple[str, ...]] = LRU(MAX_SUBJECTS)
        self.homes: dict[str, str] = {}  # By Plan.shape: the GPU that computes in place of ComfyUI, which cannot.
        self.unequal_partners: set[str] = set()  # A GPU of ComfyUI's model is among them if its runtime differs.
        # See workers/patch_trials.py for these keys.
        self.patches: LRU[Hashable, str] = LRU(MAX_SUBJECTS)  # The description of the node that patches a model.
        self.tried_samplings: LRU[Hashable, bool] = LRU(MAX_SUBJECTS)  # They need no further trial.
        self._announced_count = 0
        self._announcement_end = 0.0

    def answer(self, now: float, subject: Subject, estimates: Estimates) -> None:
        if (request := self.requests.pop(subject, None)) is not None:
            self.readings[subject] = request._replace(estimates=estimates, answer_seconds=now - request.time)

    def announce_queue(self, now: float, count: int) -> None:
        self._announced_count = count
        self._announcement_end = now + ANNOUNCEMENT_SECONDS

    def count_waiting(self, now: float, queue_length: int) -> int:
        """Returns the number of prompts behind the next one, including those that a client has not posted yet."""
        return max(queue_length, self._announced_count - 1 if now < self._announcement_end else 0)

    def note_prompt(self) -> None:
        self._announced_count = 0
        self.is_before_first_prompt = False
