# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Samples queued prompts ahead on idle PCs. docs/guides/queue-ahead.md describes the behaviour.

A confined child process for each idle PC runs a queued prompt, and ComfyUI keeps the cluster's answers to its forwards.
At the prompt's turn, ComfyUI runs every node itself, and finds each answer by the digest of its request. A child that
has computed something else has only wasted an idle PC's time. A second executor in ComfyUI's own process would be
unsafe, because progress, interrupts and the random generator are global.

A PC takes the first prompt that it is forecast to finish before that prompt's turn, by its measured steps. At the end of
the queue, ComfyUI waits for a PC of its own speed if that is sooner than computing the prompt. With Use my other PCs,
only the prompts that another PC has sampled get the cluster's loaders.

The modules substitution, forecast and schedule decide without ComfyUI. dispatcher owns the lock, the planning
thread and the state, which includes pool, workflows, switch, setbacks, failures and records. choices decides about its
jobs, and readiness runs the test job. overview, health and placements describe the state.
hooks, turn, substituter, served, cache_keys, user_prompt, loaded_files, local and fallback run on ComfyUI's execution
thread. relay stores answers, and replay finds them. child, launch, worker, pipe_client and stand_ins run in a child.
"""

from __future__ import annotations

import logging
import os
import sys
from typing import TYPE_CHECKING, Any

from .. import boundary
from ..host import versions
from ..host.running_prompt import CHILD_VARIABLE

if TYPE_CHECKING:
    from .dispatcher import Dispatcher

log = logging.getLogger("distorch")

OLD_COMFYUI = "Queued prompts are not sampled ahead: this ComfyUI's cache is too old; update ComfyUI"
UNKNOWN_COMFYUI = "Queued prompts are not sampled ahead: this ComfyUI's executor is unknown; update the node pack"
NO_CACHE = "ComfyUI runs with --cache-none, so it would load each model for each prompt. Start it without that flag."
NEEDED_FEATURES = (boundary.Feature.LOOKAHEAD, boundary.Feature.MODELS, boundary.Feature.RECORDING)


class Status:
    """Reports which PC works on which prompt, and a sentence about what prevents sampling ahead."""

    def __init__(self) -> None:
        self.note = ""  # why there is no dispatcher
        self.dispatcher: Dispatcher | None = None

    def read(self) -> dict[str, Any]:
        """Any thread may call it."""
        if self.dispatcher is None:
            content: dict[str, Any] = {"prompts": [], "note": self.note}
        else:
            content = {**self.dispatcher.status(), "checks": self.dispatcher.checker.describe()}
        readiness = content.get("readiness", {})
        if obstacle := self._find_obstacle():
            readiness = {"state": "failed", "text": obstacle, "pcs": []}
        version = getattr(sys.modules.get("comfyui_version"), "__version__", "")
        return {**content, "readiness": {**readiness, "versions": versions.describe_switch_versions(version)}}

    def _find_obstacle(self) -> str:
        """Returns a sentence about why this ComfyUI cannot use other PCs at all, or ""."""
        for feature in NEEDED_FEATURES:
            if notice := boundary.notices.get(feature):
                return f"{notice[0].upper()}{notice[1:]}."
        if self.dispatcher is None:
            return f"{self.note}." if self.note else "This process has no queue."
        from . import settings

        return "" if settings.has_cache() else NO_CACHE


def install(server: Any, status: Status) -> None:
    """Connects to ComfyUI's server. It does nothing in a script, or in a child."""
    if getattr(server, "prompt_queue", None) is None or os.environ.get(CHILD_VARIABLE):
        return
    if not boundary.is_on(boundary.Feature.LOOKAHEAD):
        return
    # The cache got this method together with cache providers.
    if not hasattr(getattr(sys.modules.get("comfy_execution.caching"), "BasicCache", None), "set_local"):
        log.info("distorch: %s", OLD_COMFYUI)
        status.note = OLD_COMFYUI
        return
    try:
        from ..checking import workflow_routes
        from . import memory, next_prompt, retry
        from .hooks import Hooks

        hooks = Hooks(server)
        hooks.install()
        memory.free_on_request(server.prompt_queue)
        workflow_routes.serve(server)
        next_prompt.serve(server, hooks.dispatcher)
        retry.serve(server, hooks.dispatcher)
    except (ImportError, AttributeError) as e:  # ComfyUI would otherwise drop all nodes of the pack
        log.warning("distorch: %s (%s)", UNKNOWN_COMFYUI, e)
        status.note = UNKNOWN_COMFYUI
        return
    status.dispatcher = hooks.dispatcher
