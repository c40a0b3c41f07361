# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds the node of the running prompt that is responsible for a refusal."""

from __future__ import annotations

import pathlib
import sys
from collections.abc import Sequence

from . import running_prompt

PACKS_FOLDER = "custom_nodes"


def describe(paths: Sequence[str] = ()) -> str:
    """Returns a text such as "node 7, FreeU", or "" if no prompt is running.

    paths are the source files of a call stack, innermost first. A patch runs in a sampler's node, so the nodes that
    share a file or a pack with the stack come before the running node.
    """
    if (running := running_prompt.find()) is None:
        return ""
    classes = {str(key): node.get("class_type", "") for key, node in running.nodes.items()}
    files = {key: _find_source(name) for key, name in classes.items()}
    current, found = str(find_running_node(running.server)), []
    for path in paths:
        pack = _find_pack(path)
        found = [key for key, file in files.items() if file == path]
        found = found or [key for key, file in files.items() if pack and _find_pack(file) == pack]
        if found:
            break
    if current in found or not found:
        found = [current]
    return " or ".join(f"node {key}, {classes[key]}" for key in found if key in classes)


def find_running_node(server: object) -> str | None:
    """Returns the id of the node that ComfyUI is executing. Its server knows it only if the prompt has a client id."""
    if (node := getattr(server, "last_node_id", None)) is not None:
        return str(node)
    registry = getattr(sys.modules.get("comfy_execution.progress"), "global_progress_registry", None)
    started = list(getattr(registry, "nodes", {}).items())
    return next((key for key, entry in reversed(started) if entry["state"].value == "running"), None)


def _find_source(class_type: str) -> str:
    cls = getattr(sys.modules.get("nodes"), "NODE_CLASS_MAPPINGS", {}).get(class_type)
    return getattr(sys.modules.get(getattr(cls, "__module__", "")), "__file__", None) or ""


def _find_pack(path: str) -> tuple[str, ...]:
    """Returns the parts of the path of the custom node pack that has a file. It is empty for other files."""
    parts = pathlib.PurePath(path).parts
    return parts[: parts.index(PACKS_FOLDER) + 2] if PACKS_FOLDER in parts else ()
