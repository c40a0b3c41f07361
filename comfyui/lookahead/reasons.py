# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Chooses the sidebar's sentence for a queue of which no prompt is sampled ahead, although nothing has failed."""

from __future__ import annotations

import dataclasses

from .machines import Machines


@dataclasses.dataclass(frozen=True)
class State:
    is_enabled: bool = True
    has_same_weights: bool = True  # the next prompt keeps the LoRAs and ControlNets of a recorded model
    has_same_models: bool = True  # the next prompt uses the models of the running one, or loaded ones
    has_new_samplers: bool = True  # ComfyUI's cache will not answer all queued prompts
    has_child: bool = True
    has_inputs: bool = True  # a queued prompt needs no further output of a local model
    copy_progress: str = ""  # see replicas.describe_copies


def explain(state: State, machines: Machines) -> str:
    """Returns the first reason that applies."""
    reasons = (
        (not state.is_enabled, 'the setting "Sample queued prompts on idle PCs" is off'),
        (not state.has_same_weights, "the next prompt changes a LoRA, merge or ControlNet. Queue prompts with equal ones together"),
        (not state.has_same_models, "the next prompt must load another diffusion model. Queue the prompts of one model together"),
        (not state.has_new_samplers, "the queued prompts repeat the running sampler"),
        (not machines.spare_count, "the cluster has no second PC that can run the model"),
        (not machines.home, "the model has not made its first step yet"),
        (not machines.replica_count and not machines.has_idle, "the PCs share each step instead"),
        (not machines.replica_count and bool(state.copy_progress), state.copy_progress),
        (not machines.replica_count, "no other PC has the model. One loads it if it has the file and the memory"),
        (not machines.seconds, "the other PC is loading the model"),
        (not state.has_child, "the process that samples ahead is starting"),
        (not state.has_inputs, "ComfyUI encodes the queued texts before its next sampler"),
    )
    reason = next((text for applies, text in reasons if applies), "ComfyUI is forecast to finish the queued prompts sooner itself")
    return f"Nothing is sampled ahead: {reason}."
