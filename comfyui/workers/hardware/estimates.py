# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Asks the coordinator how long a prompt takes in ComfyUI, on each other GPU, and on all GPUs together."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import comfy.model_management

from ...cluster.cluster import FILE_EXTENSIONS
from ...cluster.endpoint import state as endpoint_state
from ...prompts import moves, sizes
from ...prompts.forwards import SamplerWork
from ...prompts.graph import Node
from ...prompts.plan import Plan
from ...scheduler import actions
from ...scheduler.gpus import GPU, Household
from ...scheduler.timing.estimates import TOGETHER, Estimate, Estimates
from ...scheduler.timing.forecast import HERE
from . import gpus, memory
from .comfyui_gpus import Traits

TIMEOUT_SECONDS = 10.0
MAX_SAMPLINGS = 16  # The coordinator accepts no more.
MEBIBYTE = 1 << 20
# The coordinator's name for each value of a loader's stored_as.
STORED_DTYPES = {"fp8_e4m3fn": "f8_e4m3", "fp8_e5m2": "f8_e5m2", "f16": "f16", "bf16": "bf16"}
RECORDING_LOADERS = ("DistorchLoadControlNet", "DistorchLoadModelPatch")  # No hand-written graph has their models.

Fields = dict[str, Any]


def read(action: actions.ReadEstimates, usage: gpus.Usage) -> Estimates:
    """Returns the estimates of a prompt, or raises ClusterError."""
    plan = action.item.plan
    samplers = [node for node, loaders in plan.loaders.items() if not loaders.isdisjoint(plan.movable)]
    if not samplers or plan.needs_worker:  # The coordinator can forecast only the loaders that it knows.
        return Estimates()
    household = action.household
    forwards = action.subject.forwards_per_step
    forward_sizes = {node: sizes.find_forward_size(action.item.prompt, node) for node in samplers[:MAX_SAMPLINGS]}
    work = SamplerWork(plan.prompt, plan.classes, forward_sizes)
    client = endpoint_state.cluster.client()
    endpoint_state.machine.report(client)
    request = {
        "samplings": [_describe_sampling(plan, node, size, work) for node, size in forward_sizes.items()],
        "parts": _list_parts(plan),
        "forwards_per_step": forwards,
        "images": min(forwards, *(size.images for size in forward_sizes.values())),
        "comfyui": _describe_comfyui(usage.own, household),
        "gpus": [{"device": _name_device(gpu), "direct": gpu.name in action.direct_gpus} for gpu in household.usable],
        "excludes": household.shared_excludes,
        "numerics": action.subject.numerics,
    }
    answer = client.send("POST", "/v1/prompt-forecast", request, TIMEOUT_SECONDS)
    by_place = {gpu.name: answer["gpus"].get(_name_device(gpu)) for gpu in household.usable}
    by_place.update({HERE: answer.get("here"), TOGETHER: answer.get("together")})
    places = {_name_device(gpu): gpu.name for gpu in household.gpus}
    return Estimates(
        by_place={place: _read_estimate(fields, places) for place, fields in by_place.items() if fields},
        exceeds_ram=answer["exceeds_ram"],
        reads_from_disk=memory.has_dynamic_vram(),
        advice=answer.get("advice", ""),
    )


def _read_estimate(fields: Mapping[str, Any], places: Mapping[str, str]) -> Estimate:
    """places has the other GPUs' names by NODE/DEVICE. Any further device is ComfyUI's own."""
    members = tuple(sorted({places.get(device, HERE) for device in fields.get("devices", ())}))
    times = fields["seconds"], fields["load_seconds"], fields["copy_seconds"]
    return Estimate(*times, fields.get("obstacle", ""), members)


def _name_device(gpu: GPU) -> str:
    return f"{gpu.node}/{gpu.device}"


def _list_loaders(plan: Plan) -> list[Node]:
    return [move.node for move in plan.movable.values() if move.node]


def _describe_sampling(plan: Plan, sampler: str, size: sizes.Size, work: SamplerWork) -> Fields:
    """A sampler with several diffusion models, such as a merge, counts as using the first."""
    move = plan.movable[min(plan.loaders[sampler] & plan.movable.keys())]
    assert move.node is not None  # Only a plan without a split model has other moves.
    inputs = move.node["inputs"]
    has_added_model = any(loader["class_type"] in RECORDING_LOADERS for loader in _list_loaders(plan))
    return {
        "folder": "diffusion_models" if move.node["class_type"] == moves.MODEL_LOADER else "checkpoints",
        "name": move.name.replace("\\", "/"),
        "width": size.width,
        "height": size.height,
        "frames": size.frames,
        "steps": work.count_steps(sampler),
        "dtype": inputs["dtype"] if inputs.get("dtype", "default") != "default" else "",
        "stored": STORED_DTYPES.get(inputs.get("stored_as"), ""),
        "recorded": has_added_model or "stored_as" in inputs,
    }


def _list_parts(plan: Plan) -> list[str]:
    """Returns the files of the replaced loaders that load no diffusion model."""
    loaders = (loader for loader in _list_loaders(plan) if loader["class_type"] not in moves.DIFFUSION_LOADERS)
    values = (value for loader in loaders for value in loader["inputs"].values())
    return sorted({value for value in values if isinstance(value, str) and value.lower().endswith(FILE_EXTENSIONS)})


def _describe_comfyui(own: Traits | None, household: Household) -> Fields:
    """ComfyUI has read its memory at its start, so this makes no call to a GPU."""
    kind = own.kind if own else "cpu"
    has_own_memory = kind not in ("cpu", "mps")
    return {
        "device": _find_own_device(own, household),
        "kind": kind,
        "model": own.model if own else "",
        "gpu_bytes": int(comfy.model_management.total_vram * MEBIBYTE) if has_own_memory else 0,
        "ram_bytes": int(comfy.model_management.total_ram * MEBIBYTE),
        "dynamic_vram": memory.has_dynamic_vram(),
    }


def _find_own_device(own: Traits | None, household: Household) -> str:
    """Returns ComfyUI's device as NODE/DEVICE, or "". A household lists all GPUs of this PC except that one."""
    local = list(filter(endpoint_state.machine.is_local, gpus.read_nodes({})["nodes"]))
    if own is None:
        return f"{local[0]['name']}/cpu" if local else ""
    others = set(map(_name_device, household.gpus))
    names = (f"{node['name']}/{device['name']}" for node in local for device in gpus.list_accelerators(node))
    return next((name for name in names if name not in others), "")
