# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The running prompt, as ComfyUI's execution thread knows it."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection

from ...gain.timing import PromptTime
from ..core.events import PromptEnded
from ..core.placement.routes import Route
from ..core.queued import Queued
from .replay import Replay
from .restart import FirstRun, Restart


@dataclasses.dataclass(eq=False)
class RunningPrompt:
    item: Queued
    times: PromptTime
    replay: Replay | None = None  # It is set if a job or a chosen GPU computes the forwards.
    fallback_reason: str = ""  # Why it has left the cluster.
    partners: set[str] = dataclasses.field(default_factory=set)  # The GPUs that may have shared its steps.
    route: Route = dataclasses.field(default_factory=Route)
    restart: Restart | None = None  # It is set by the failure that ends the first run.
    first_run: FirstRun = dataclasses.field(init=False)

    def __post_init__(self) -> None:
        self.first_run = FirstRun(self.item)

    def describe_end(self, is_success: bool, waiting_ids: Collection[str]) -> PromptEnded:
        replay = self.replay
        return PromptEnded(
            is_success=is_success,
            waiting_ids=waiting_ids,
            has_run_sampler=not self.item.plan.loaders.keys().isdisjoint(self.times.nodes),
            is_substituted=self.times.is_substituted,
            is_cold=self.times.is_cold,
            has_hits=replay is not None and replay.has_hits,
            has_wrong_job=replay is not None and replay.has_wrong_job,
            waited_seconds=replay.waited_seconds if replay else 0.0,
            fallback_reason=self.fallback_reason,
            delegated_times=self.times.compare_delegated() if is_success else None,
        )
