# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Identifies the nodes that do equally much work, with ComfyUI's loaders or with the pack's."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any, NamedTuple

import torch

from ..prompts import graph, moves, plan, planner, sockets

RUN_ON_CLUSTER = "DistorchRunOnCluster"
MODEL_EXTENSIONS = (*moves.EXTENSIONS, ".ckpt", ".pt", ".pth", ".bin", ".onnx")
STRENGTHS = re.compile("strength|guidance|shift")  # names of inputs whose value affects the duration only if it is 0
# It matches the names of menus that affect the duration.
CHOICES = re.compile("sampler_name|dtype|precision|attention|backend|device|preset|method|mode$")
MAX_DEPTH = 6  # reaches the reference latents in a conditioning


class Work(NamedTuple):
    """One node together with its ancestors."""

    key: str  # covers classes, model files and numbers, but no seeds or texts
    digest: str  # covers all inputs, as ComfyUI's cache does
    is_loader: bool
    names_file: bool  # also true for the loader of a LoRA
    uses_cluster: bool


def describe_nodes(prompt: graph.Prompt, outputs: Iterable[str]) -> dict[str, Work]:
    """Returns the Work of a validated prompt's output nodes and of their ancestors."""
    used = {node: prompt[node] for node in graph.ancestors(prompt, outputs)}
    movable = moves.find_moves(used)
    found: dict[str, Work] = {}
    for node, value in used.items():
        kind, inputs = value["class_type"], value["inputs"]
        sources = {name: found[source] for name, (source, _) in graph.links(value).items()}
        files = sorted(v.replace("\\", "/") for name, v in inputs.items() if _is_model_file(v) and name != "instead_of")
        is_cluster_loader = kind.startswith(plan.LOADER_PREFIX)
        is_known_loader = is_cluster_loader or node in movable
        if is_known_loader and files:
            key = graph.digest(files)
        elif kind in (RUN_ON_CLUSTER, *planner.PARALLEL_STEPS) and len(sources) == 1:
            key = next(iter(sources.values())).key
        else:
            names = (name for name in inputs if not sockets.COUNTERS.search(name))
            key = graph.digest(
                [kind, {name: sources[name].key if name in sources else _reduce(name, inputs[name]) for name in names}]
            )
        found[node] = Work(
            key=key,
            digest=graph.digest([kind, {**inputs, **{name: source.digest for name, source in sources.items()}}]),
            is_loader=is_known_loader or bool(files) and not sources,
            names_file=bool(files),
            uses_cluster=is_cluster_loader
            or kind == RUN_ON_CLUSTER
            or any(source.uses_cluster for source in sources.values()),
        )
    return found


def _is_model_file(value: Any) -> bool:
    return isinstance(value, str) and value.lower().endswith(MODEL_EXTENSIONS)


def _reduce(name: str, value: Any) -> Any:
    """Returns the part of a constant input that affects the duration."""
    if isinstance(value, str):
        return value if CHOICES.search(name) or _is_model_file(value) else ""
    if name == "cfg":
        return value == 1
    return bool(value) if STRENGTHS.search(name) else value


def list_sizes(inputs: dict[str, Any]) -> list[list[int]]:
    """Returns the shapes of the images and latents in a node's inputs. A prompt lacks the size of a loaded image."""
    conditions = [getattr(guider, "original_conds", None) for guider in inputs.get("guider", ())]
    return sorted(_list_shapes([*inputs.values(), conditions], MAX_DEPTH))


def name_family(inputs: dict[str, Any]) -> str:
    """Returns ComfyUI's class of the diffusion model in a node's inputs, such as "Flux", or "" if there is none."""
    patchers = [*inputs.get("model", ()), *(getattr(each, "model_patcher", None) for each in inputs.get("guider", ()))]
    classes = (type(getattr(patcher, "model", None)) for patcher in patchers)
    return next((cls.__name__ for cls in classes if cls.__module__ == "comfy.model_base"), "")


def _list_shapes(value: Any, depth: int) -> list[list[int]]:
    if isinstance(value, torch.Tensor):
        return [list(value.shape)] if value.dim() >= 4 else []  # an encoded text has three dimensions
    if not depth or not isinstance(value, (dict, list, tuple)):
        return []
    if isinstance(value, dict) and hasattr(value.get("samples"), "shape"):  # also audio, and ComfyUI's nested tensors
        return [list(value["samples"].shape)]
    return [
        shape
        for part in (value.values() if isinstance(value, dict) else value)
        for shape in _list_shapes(part, depth - 1)
    ]
