# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Puts into words why a GPU is refused, and why no prompt of a queue is sampled ahead."""

from __future__ import annotations

import dataclasses
from collections.abc import Container
from typing import Any

from .gpus import Candidates
from .options import Imports
from .placement.filters import Reason, Rejection
from .placement.routes import name_place

NO_LOADER = "no sampler of this workflow uses a diffusion model whose loader distorch can replace"
OTHER_WEIGHTS = "the next prompt changes a LoRA, merge or ControlNet. Queue prompts with equal ones together"
OTHER_MODELS = "the next prompt must load another diffusion model. Queue the prompts of one model together"
SOONER_HERE = "ComfyUI is expected to finish the queued prompts sooner itself"
REJECTIONS = {
    Reason.NO_ENGINE: "{detail}",
    Reason.TOO_LARGE: "it does not fit {place} ({detail})",
    Reason.FAILED_JOBS: "{place} has failed repeatedly with this workflow",
    Reason.FAILED_ROUTE: "the last attempt on {place} has failed: {detail}",
    Reason.OTHER_OWNER: "{place} is reserved for another workflow",
    Reason.PINNED_ELSEWHERE: "the prompt must run on another GPU than {place}",
    Reason.WAS_SLOWER: "the other GPUs made this workflow slower",
    Reason.PARTIAL: "{detail}",
    Reason.MISPREDICTED: "earlier jobs of this workflow differed from their prompts",
    Reason.PREPARES_NEXT: "the other GPUs prepare the next image instead",
    Reason.UNTRIED_NODE: "{detail} must first run once in the background, to show that it has no side effects",
    Reason.COMFYUI_UNTIMED: "this GPU is timed alone before all GPUs share an image",
}
GAPS = {"write": "write files", "connection": "open connections", "program": "start programs"}


@dataclasses.dataclass(frozen=True)
class Conditions:
    is_enabled: bool = True
    choice: str = ""  # a clause on the route that keeps the queued prompts from other GPUs
    has_returned: bool = False  # see Switch.has_returned
    has_own_models: bool = False  # the running prompt keeps ComfyUI's loaders
    has_same_weights: bool = True  # the next prompt keeps the LoRAs and ControlNets of a recorded model
    has_same_models: bool = True  # the next prompt uses the models of the running one, or loaded ones
    has_new_samplers: bool = True  # ComfyUI's cache will not answer all queued prompts
    failure: str = ""  # that keeps the child or every other GPU from working
    is_paused: bool = False  # see State.is_paused
    absence: str = ""  # names a GPU that is left out, and the reason
    shortage: str = ""  # of memory for a child
    has_child: bool = True
    has_inputs: bool = True  # a queued prompt needs no further output of a local model
    has_slow_replay: bool = False
    has_forecast: bool = True
    copy_progress: str = ""  # see replicas.describe_copies


def describe_rejection(rejection: Rejection | None, place: str) -> str:
    """Returns a clause, or "" for None."""
    return REJECTIONS[rejection.reason].format(place=name_place(place), detail=rejection.detail) if rejection else ""


def explain(facts: Conditions, candidates: Candidates) -> str:
    """Returns the first reason that applies, as a clause."""
    reasons = (
        (not facts.is_enabled, 'the setting "Start queued prompts early" is off'),
        (bool(facts.choice), facts.choice),
        (facts.has_returned, REJECTIONS[Reason.WAS_SLOWER]),
        (bool(facts.failure), facts.failure),
        (facts.is_paused, REJECTIONS[Reason.MISPREDICTED]),
        (not facts.has_same_weights, OTHER_WEIGHTS),
        (not facts.has_same_models, OTHER_MODELS),
        (not facts.has_new_samplers, "the queued prompts repeat the running sampler"),
        (not candidates.spare_count and bool(facts.absence), facts.absence),
        (not candidates.spare_count, "the cluster has no second GPU that can run the model"),
        (not candidates.home and not facts.has_own_models, "the model has not made its first step yet"),
        (not candidates.replica_count and not candidates.has_idle, "the GPUs share each step instead"),
        (not candidates.replica_count and bool(facts.copy_progress), facts.copy_progress),
        (not candidates.replica_count, "no other GPU has the model. One loads it if it has the file and the memory"),
        (not candidates.seconds, "the other GPU is loading the model"),
        (not facts.has_child and bool(facts.shortage), facts.shortage),
        (not facts.has_child, "distorch is still starting, which takes about as long as the start of ComfyUI"),
        (not facts.has_inputs, "ComfyUI encodes the queued texts before its next sampler"),
        (not facts.has_forecast, "the first steps of this workflow are being timed"),
        (facts.has_slow_replay, "ComfyUI needs as long to run this workflow with finished steps as to compute them"),
    )
    return next((text for applies, text in reasons if applies), SOONER_HERE)


def describe_packs(imports: Imports, declined: Container[str] = ()) -> dict[str, Any]:
    """Returns the packs that the children lack, the risk of allowing them, and the ones that setup asks about."""
    side_effects = " or ".join(GAPS[gap] for gap in imports.gaps)
    risk = (
        f"On this system, distorch cannot stop native code that tries to {side_effects}. "
        "A node that does so could do it twice, or for a prompt that you delete. Python code is always stopped."
    )
    failed = [f"{pack} {reason}, so its nodes run only in ComfyUI." for pack, reason in imports.failed.items()]
    return {
        "skipped": list(imports.skipped),
        "unanswered": [pack for pack in imports.skipped if pack.lower() not in declined],
        "risk": risk if imports.skipped else "",
        "failed": failed,
    }
