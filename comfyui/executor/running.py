# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The running prompt, as ComfyUI's execution thread knows it."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection

from ..gain.timing import PromptTime
from ..prompts.reruns import Reruns
from ..scheduler.events import PromptEnded
from ..scheduler.placement.routes import Route
from ..scheduler.queued import Queued
from .job_reader import JobReader
from .loaded_files import LoadedFiles
from .restart import FirstRun, Restart


@dataclasses.dataclass(eq=False)
class RunningPrompt:
    item: Queued
    times: PromptTime
    reruns: Reruns | None = None  # None means that no worker has tried any of its nodes.
    gpu: str = ""  # It is set if one other GPU computes in ComfyUI's place, with a job or a split model.
    reader: JobReader | None = None  # It is set if that GPU has a job.
    fallback_reason: str = ""  # Why it has left the cluster.
    partners: set[str] = dataclasses.field(default_factory=set)  # The GPUs that may have shared its steps.
    route: Route = dataclasses.field(default_factory=Route)
    restart: Restart | None = None  # It is set by the failure that ends the first run.
    loaded_files: LoadedFiles = dataclasses.field(default_factory=LoadedFiles)  # Those of ComfyUI's cache.
    first_run: FirstRun = dataclasses.field(init=False)

    def __post_init__(self) -> None:
        self.first_run = FirstRun(self.item, self.reruns or Reruns(self.item.plan))

    @property
    def has_returned(self) -> bool:
        """Whether it restarts with ComfyUI's own models, because its split model has failed."""
        return self.restart is not None and self.restart.route is None

    def describe_end(self, is_success: bool, waiting_ids: Collection[str]) -> PromptEnded:
        reader = self.reader
        return PromptEnded(
            is_success=is_success,
            waiting_ids=waiting_ids,
            has_run_sampler=not self.item.plan.loaders.keys().isdisjoint(self.times.nodes),
            is_substituted=self.times.is_substituted,
            is_cold=self.times.is_cold,
            has_hits=reader is not None and reader.has_hits,
            has_wrong_job=reader is not None and reader.has_wrong_job,
            waited_seconds=reader.waited_seconds if reader else 0.0,
            fallback_reason=self.fallback_reason,
            delegated_times=self.times.compare_delegated() if is_success else None,
        )
