# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Describes each PC's checks for its row in the tab, and serves the route of its buttons."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

from ..scheduler.gpus import GPU
from ..setup.route_table import add_route
from . import verdict
from .store import Outcome

CHECKED, UNCHECKED, EXCLUDED, OVERRIDDEN = "checked", "unchecked", "excluded", "used anyway"
USE, EXCLUDE, AGAIN = "use", "exclude", "again"
LABELS = {USE: "Use it anyway", EXCLUDE: "Exclude it", AGAIN: "Check again"}
WAITS_FOR_PROMPT = "It is checked after the next prompt that ComfyUI computes itself."
WAITS_FOR_IDLE = "It is checked while ComfyUI and that GPU are idle."
NEEDS_WORKER = "It is not checked automatically, because it runs no ComfyUI jobs."
NOT_COMPARED = "It is not checked, because no step of this workflow's samplers can be compared."
LOOK = "Look at its images."
FIX = (
    "One of the two GPUs computes wrongly. "
    "If ComfyUI's own images are good, update the GPU driver and PyTorch on {name}."
)
BUILT_IN_FIX = "Update the GPU driver and PyTorch on {name}, and undo any overclocking or undervolting."
ROUNDING = "Small differences are normal, because GPUs round differently."
PASSED_WORKFLOW_CHECK = 'It has passed "Check with my workflow", which is a separate check.'
SLOW_SLOT = "With such a slow slot, only prompts with long steps are divided."
UNPINNED = "Those copies use unpinned RAM, because pinning is turned off or the driver refuses it."
MIN_SLOT_RATE = 5e9  # Bytes per second. PCIe 4.0 x4 exceeds it, and PCIe 3.0 x4 does not.
MIN_PINNABLE_BYTES = 64 << 20  # An agent measures a slot with copies of up to this size. A test ties it to doctor's.
MAX_MODELS = 3  # whose passes are shown


def describe_outcome(outcome: Outcome) -> str:
    if outcome.source == "built-in":
        return f"In the built-in check, {outcome.model} {verdict.describe_error(outcome.error, 'the exact result')}."
    if outcome.source == "division":
        difference = verdict.describe_error(outcome.error, "the whole step")
        return f"{outcome.model}: A step divided by tokens {difference}, so that workflow is no longer divided."
    return f"{outcome.model}: Its result {verdict.describe_error(outcome.error)}."


def describe_slot(gpu: GPU) -> list[str]:
    """Returns the sentences on the slot of a GPU in ComfyUI's PC, once its agent has measured it."""
    if not gpu.is_local or not gpu.slot_rate:
        return []
    own = f", and that of ComfyUI's GPU {gpu.own_slot_rate / 1e9:.1f} GB/s" if gpu.own_slot_rate else ""
    lines = [f"Its slot copies {gpu.slot_rate / 1e9:.1f} GB/s{own}."]
    if gpu.pinnable_bytes is not None and gpu.pinnable_bytes < MIN_PINNABLE_BYTES:
        return [*lines, UNPINNED]
    return [*lines, SLOW_SLOT] if min(gpu.slot_rate, gpu.own_slot_rate or gpu.slot_rate) < MIN_SLOT_RATE else lines


def describe_gpu(
    name: str, outcomes: Sequence[Outcome], models: Collection[str], unchecked: Mapping[str, str], can_retry: bool
) -> dict[str, Any]:
    """Returns a GPU's entry.

    models are the latest workflow's files, and unchecked has a sentence for each without an outcome.
    """
    if failures := [outcome for outcome in outcomes if outcome.blames_gpu]:
        is_used = all(outcome.is_overridden for outcome in failures)
        state, actions = (OVERRIDDEN, [EXCLUDE, AGAIN]) if is_used else (EXCLUDED, [USE, AGAIN])
        fix = BUILT_IN_FIX if any(outcome.source == "built-in" for outcome in failures) else FIX
        lines = [*map(describe_outcome, failures), fix.format(name=name)]
    else:
        current = (
            o
            for o in outcomes
            if o.source == "automatic" and o.model not in unchecked and (not models or o.model in models)
        )
        passed = list({outcome.model: describe_outcome(outcome) for outcome in current}.values())[-MAX_MODELS:]
        state, actions = CHECKED if passed and not unchecked else UNCHECKED, [AGAIN] if can_retry else []
        lines = [*passed, *(f"{model}: {text}" for model, text in unchecked.items())] or [WAITS_FOR_PROMPT]
        if state == CHECKED:
            lines.append(ROUNDING)
        elif any(o.source == "workflow" and (not models or o.model in models) for o in outcomes):
            lines.append(PASSED_WORKFLOW_CHECK)
    if divisions := [outcome for outcome in outcomes if outcome.source == "division"]:
        lines += map(describe_outcome, divisions)
        actions = actions or [AGAIN]
    return {
        "name": name,
        "state": state,
        "lines": lines,
        "actions": [{"id": action, "label": LABELS[action]} for action in actions],
    }


def serve(server: Any, act: Callable[[str, str], bool]) -> None:
    """act takes a PC's name and an action, and returns whether that action is offered."""
    from aiohttp import web

    async def post(request: Any) -> Any:
        try:
            body = await request.json()
            name, action = body["pc"], body["action"]
        except (LookupError, TypeError, ValueError):
            return web.Response(status=400, text='The request must be a JSON object with the fields "pc" and "action".')
        is_text = isinstance(name, str) and isinstance(action, str)
        if not (is_text and await asyncio.to_thread(act, name, action)):
            return web.Response(
                status=409, text="That PC has left, or its check has changed. Wait for the tab to update."
            )
        return web.json_response({})

    add_route(server, "POST /distorch/check-status", post)
