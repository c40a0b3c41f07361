# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds ComfyUI's server, and the prompt that it is executing."""

from __future__ import annotations

import sys
from typing import Any, NamedTuple

CHILD_VARIABLE = "DISTORCH_LOOKAHEAD_CHILD"  # set in a child that samples ahead, where the pack must start no processes


class Prompt(NamedTuple):
    server: object
    nodes: dict[str, Any]
    extra_data: dict[str, Any] | None  # None in a child that samples ahead


def find_server() -> Any:
    """Returns ComfyUI's PromptServer, or None in a script."""
    return getattr(getattr(sys.modules.get("server"), "PromptServer", None), "instance", None)


def find() -> Prompt | None:
    """Returns the running prompt, or None if there is none."""
    server = find_server()
    running = list(getattr(getattr(server, "prompt_queue", None), "currently_running", {}).values())
    if not running:
        return None
    latest = getattr(server, "last_prompt_id", None)  # Of several prompts in flight, it names the one that runs nodes.
    item = next((each for each in running if each[1] == latest), running[0])  # (number, id, nodes, extra_data, ...)
    return Prompt(server, item[2], item[3] if len(item) > 3 else None)
