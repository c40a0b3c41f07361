# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Explains why one of ComfyUI's own loaders has to run, although only another PC has its file."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import nodes

from ..cluster.endpoint import state as endpoint_state
from ..prompts import graph, moves
from ..prompts.plan import Mode, find_cluster_node
from ..scheduler.queued import Inputs
from .running import RunningPrompt

NOT_PLANNED = "this ComfyUI replaces no loaders, and the distorch tab shows why"


def check(
    instance: Any, inputs: Inputs, running: RunningPrompt | None, explain: Callable[[str], str] = lambda _: ""
) -> None:
    """Raises an error that names the file, its PCs and the reason, in place of the loader's FileNotFoundError.

    explain is Turn.explain_unused_file.
    """
    texts = [(name, value) for name, values in inputs.items() for value in values if isinstance(value, str)]
    if not any(endpoint_state.remote_files.find_holders_in_any_folder(value) for _, value in texts):
        return
    loader = next((name for name, cls in nodes.NODE_CLASS_MAPPINGS.items() if cls is type(instance)), "")
    if not moves.has_replacement(loader) or instance.FUNCTION in vars(instance):  # The cluster's loader runs instead.
        return
    folders = moves.find_folders(loader)
    for name, file in texts:
        if name in folders and (pcs := endpoint_state.remote_files.find_holders(folders[name], file)):
            reason = explain(file) or (_find_reason(running, file) if running else NOT_PLANNED)
            raise FileNotFoundError(
                f"{file} is only on {' and '.join(pcs)}, and cannot be used there because {reason}. "
                f"Change that, or copy the file into this ComfyUI's folder models/{folders[name]}"
            )


def _find_reason(running: RunningPrompt, file: str) -> str:
    prompt = running.item.prompt
    plan = running.item.plan
    for node, refusal in plan.unreplaced.items():
        if any(graph.read_constant(prompt, node, name) == file for name in prompt[node]["inputs"]):
            return str(refusal)
    left_out = split.left_out if (split := plan.find_split()) else plan.refusal
    if reason := running.fallback_reason or left_out or next(iter(plan.unreplaced.values()), None):
        return str(reason)
    if plan.mode is not Mode.EXPLICIT:
        return "a node that needs it has to run in ComfyUI"
    if node := find_cluster_node(prompt):
        return f"{graph.describe_node(prompt, node)} is distorch's, so this file needs distorch's loader too"
    return 'the switch "Use my other GPUs" is off, or the prompt has no sampler and so needs distorch\'s loader'
