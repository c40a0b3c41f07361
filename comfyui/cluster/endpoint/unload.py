# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Passes ComfyUI's "Unload Models" and POST /free on to the cluster.

Both set a flag on the prompt queue, which the execution thread takes between two prompts.
That is the place to follow. ComfyUI also calls unload_all_models for reasons of its own,
such as an out-of-memory error, and those must not cost the cluster its loaded models.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from typing import Any

from ...comfy_internals import boundary
from ...errors import ClusterError
from .. import connection
from . import state as endpoint_state

log = logging.getLogger("distorch")

FLAGS = ("unload_models", "free_memory")
WAIT_SECONDS = 1.0  # The next prompt waits at most so long for the cluster's memory.
PROBE_SECONDS = 10.0
NOT_UNLOADED = "distorch: the cluster's models were not unloaded"
TOO_LATE = 'the coordinator answered only after the next prompt had begun. Press "Unload Models" again'


def _probe_coordinator() -> None:
    endpoint_state.cluster.client().get("/v1/nodes", PROBE_SECONDS)


def start_freeing(
    queue: Any,
    free: Callable[[dict[str, bool]], object],
    flags: dict[str, bool],
    probe: Callable[[], object] = _probe_coordinator,
) -> threading.Thread:
    """Calls free with the user's flags on a new thread, which it returns.

    A request that a hanging coordinator reads late would evict the next prompt's model. So free is called only once
    the coordinator has answered probe, and only if no prompt has begun by then. The coordinator chooses the models at
    once, and then only waits for the agents.
    """
    prompt_count = _count_prompts(queue)

    def free_unless_late() -> None:
        try:
            probe()
            if _count_prompts(queue) != prompt_count:
                raise ClusterError(TOO_LATE)
            free(flags)
        except ClusterError as error:
            log.warning("%s: %s", NOT_UNLOADED, error)
        except Exception:
            log.exception(NOT_UNLOADED)

    thread = threading.Thread(target=free_unless_late, name="distorch-unload", daemon=True)
    thread.start()
    return thread


def follow_queue(
    queue: Any,
    free: Callable[[dict[str, bool]], object],
    probe: Callable[[], object] = _probe_coordinator,
    defers: Callable[[dict[str, bool]], bool] = lambda flags: False,
) -> None:
    """Starts freeing whenever ComfyUI takes the user's flags from its prompt queue, unless defers keeps them."""
    get_flags = getattr(queue, "get_flags", None)
    if get_flags is None or not boundary.is_on(boundary.Feature.UNLOAD):
        return

    def get_flags_and_free(reset: bool = True) -> dict[str, Any]:
        flags: dict[str, Any] = get_flags(reset)
        asked = {name: True for name in FLAGS if flags.get(name)}
        if reset and asked and connection.given() and not defers(asked):
            start_freeing(queue, free, asked, probe).join(WAIT_SECONDS)
        return flags

    queue.get_flags = get_flags_and_free


def _count_prompts(queue: Any) -> int:
    """Returns how many prompts ComfyUI has begun."""
    return int(getattr(queue, "task_counter", 0))
