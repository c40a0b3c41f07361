# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Chooses the sidebar's sentence for a queue of which no prompt is sampled ahead, although nothing has failed."""

from __future__ import annotations

import dataclasses
from typing import Any

from .catalog import Imports
from .machines import Machines

NO_LOADER = "no sampler of this workflow uses a diffusion model whose loader distorch can replace"
GAPS = {"write": "write files", "connection": "open connections", "program": "start programs"}


@dataclasses.dataclass(frozen=True)
class Conditions:
    is_enabled: bool = True
    has_returned: bool = False  # see Switch.has_returned
    has_own_models: bool = False  # the running prompt keeps ComfyUI's loaders
    has_same_weights: bool = True  # the next prompt keeps the LoRAs and ControlNets of a recorded model
    has_same_models: bool = True  # the next prompt uses the models of the running one, or loaded ones
    has_new_samplers: bool = True  # ComfyUI's cache will not answer all queued prompts
    failure: str = ""  # that keeps the child or every other PC from working
    is_paused: bool = False  # see Setbacks.is_paused
    shortage: str = ""  # of memory for a child
    has_child: bool = True
    has_inputs: bool = True  # a queued prompt needs no further output of a local model
    has_slow_replay: bool = False
    has_forecast: bool = True
    copy_progress: str = ""  # see replicas.describe_copies


def explain(found: Conditions, machines: Machines) -> str:
    """Returns the first reason that applies, as a clause."""
    reasons = (
        (not found.is_enabled, 'the setting "Sample queued prompts on idle PCs" is off'),
        (found.has_returned, "the other PCs made this workflow slower"),
        (bool(found.failure), found.failure),
        (found.is_paused, "earlier jobs of this workflow differed from their prompts"),
        (not found.has_same_weights, "the next prompt changes a LoRA, merge or ControlNet. Queue prompts with equal ones together"),
        (not found.has_same_models, "the next prompt must load another diffusion model. Queue the prompts of one model together"),
        (not found.has_new_samplers, "the queued prompts repeat the running sampler"),
        (not machines.spare_count, "the cluster has no second PC that can run the model"),
        (not machines.home and not found.has_own_models, "the model has not made its first step yet"),
        (not machines.replica_count and not machines.has_idle, "the PCs share each step instead"),
        (not machines.replica_count and bool(found.copy_progress), found.copy_progress),
        (not machines.replica_count, "no other PC has the model. One loads it if it has the file and the memory"),
        (not machines.seconds, "the other PC is loading the model"),
        (not found.has_child and bool(found.shortage), found.shortage),
        (not found.has_child, "distorch is still starting, which takes about as long as the start of ComfyUI"),
        (not found.has_inputs, "ComfyUI encodes the queued texts before its next sampler"),
        (not found.has_forecast, "the first steps of this workflow are being timed"),
        (found.has_slow_replay, "ComfyUI needs as long to run this workflow with finished steps as to compute them"),
    )
    return next((text for applies, text in reasons if applies), "ComfyUI is expected to finish the queued prompts sooner itself")


def describe_packs(imports: Imports) -> dict[str, Any]:
    """Returns the packs that the children lack, and what allowing the skipped ones means."""
    risk = (
        f"On this system, distorch cannot stop native code that tries to {' or '.join(GAPS[gap] for gap in imports.gaps)}. "
        "A node that does so could do it twice, or for a prompt that you delete. Python code is always stopped."
    )
    failed = [f"{pack} {reason}, so its nodes run only in ComfyUI." for pack, reason in imports.failed.items()]
    return {"skipped": list(imports.skipped), "risk": risk if imports.skipped else "", "failed": failed}
