# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Passes ComfyUI's "Unload Models" and POST /free on to the cluster.

Both set a flag on the prompt queue, which the execution thread takes between two prompts.
That is the place to follow. ComfyUI also calls unload_all_models for reasons of its own,
such as an out-of-memory error, and those must not cost the cluster its loaded models.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

from .. import boundary, connection
from ..errors import ClusterError

log = logging.getLogger("distorch")

FLAGS = ("unload_models", "free_memory")


def follow_queue(queue: Any, free: Callable[[dict[str, bool]], None]) -> None:
    """Calls free with the user's flags whenever ComfyUI takes them from its prompt queue.

    The call is made on the execution thread, so the next prompt starts after the memory is free.
    """
    get_flags = getattr(queue, "get_flags", None)
    if get_flags is None or not boundary.is_on(boundary.Feature.UNLOAD):
        return

    def get_flags_and_free(reset: bool = True) -> dict[str, Any]:
        flags: dict[str, Any] = get_flags(reset)
        asked = {name: True for name in FLAGS if flags.get(name)}
        if reset and asked and connection.given():
            try:
                free(asked)
            except ClusterError as e:
                log.warning("distorch: the cluster's models were not unloaded: %s", e)
            except Exception:  # it would end ComfyUI's execution thread
                log.exception("distorch: the cluster's models were not unloaded")
        return flags

    queue.get_flags = get_flags_and_free
