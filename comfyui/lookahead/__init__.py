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
thread and the state, which includes pool, workflows, switch and setbacks. choices decides about its jobs, and overview
describes it. hooks, turn, substituter, served, cache_keys, local and fallback run on ComfyUI's execution thread.
relay stores answers, and replay finds them. child, worker, pipe_client and stand_ins run in a child.
"""

from __future__ import annotations

import logging
import os
import sys
from typing import TYPE_CHECKING, Any

from .. import boundary
from ..host.running_prompt import CHILD_VARIABLE

if TYPE_CHECKING:
    from .dispatcher import Dispatcher

log = logging.getLogger("distorch")

OLD_COMFYUI = "Queued prompts are not sampled ahead: this ComfyUI's cache is too old; update ComfyUI"
UNKNOWN_COMFYUI = "Queued prompts are not sampled ahead: this ComfyUI's executor is unknown; update the node pack"


class Status:
    """Reports which PC works on which prompt, and a sentence about what prevents sampling ahead."""

    def __init__(self) -> None:
        self.note = ""  # why there is no dispatcher
        self.dispatcher: Dispatcher | None = None

    def read(self) -> dict[str, Any]:
        """Any thread may call it."""
        if self.dispatcher is None:
            return {"prompts": [], "note": self.note}
        return {**self.dispatcher.status(), "checks": self.dispatcher.checker.describe()}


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
        from . import next_prompt, retry
        from .hooks import Hooks

        hooks = Hooks(server)
        hooks.install()
        workflow_routes.serve(server)
        next_prompt.serve(server, hooks.dispatcher)
        retry.serve(server, hooks.dispatcher)
    except (ImportError, AttributeError) as e:  # ComfyUI would otherwise drop all nodes of the pack
        log.warning("distorch: %s (%s)", UNKNOWN_COMFYUI, e)
        status.note = UNKNOWN_COMFYUI
        return
    status.dispatcher = hooks.dispatcher
