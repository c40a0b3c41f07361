# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds the pack's loader for one of ComfyUI's, in the table that the page's command Move loaders uses too.

web/loader_table.js describes the fields of the table.
"""

from __future__ import annotations

import dataclasses
import functools
import json
import os
from typing import Any

from . import graph
from .graph import Node, Prompt

TABLE_FILE = os.path.join(os.path.dirname(os.path.dirname(os.path.abspath(__file__))), "web", "loaders.json")
MODEL_LOADER = "DistorchLoadDiffusionModel"
DIFFUSION_LOADERS = (MODEL_LOADER, "DistorchLoadCheckpoint")
EXTENSIONS = (".safetensors", ".sft", ".gguf")  # agents read no pickle files
UPLOADING_LOADERS = ("DistorchLoadControlNet", "DistorchLoadUpscaleModel")  # they read pickle files in ComfyUI
DTYPES = {"fp16": "f16", "bf16": "bf16", "fp32": "f32"}


@dataclasses.dataclass(frozen=True)
class Move:
    """How one loader is replaced, or why it is not."""

    node: Node | None = None
    obstacle: str = ""  # completes a sentence that begins with the loader
    dropped: tuple[str, ...] = ()  # the settings that the pack's loader lacks, such as "weight_dtype fp8_e4m3fn"
    name_output: int | None = None  # the socket of an output with the file's name
    name: str = ""


@functools.cache
def _read_table() -> dict[str, Any]:
    with open(TABLE_FILE, encoding="utf-8") as file:
        table: dict[str, Any] = json.load(file)
    return table


def _find_entry(name: str) -> dict[str, Any] | None:
    """Returns the entry of a class, also of one that ComfyUI-MultiGPU derives from a listed class."""
    table = _read_table()
    suffix = next((suffix for suffix in table["multi_gpu"] if name.endswith(suffix)), "")
    entry: dict[str, Any] | None = table["loaders"].get(name) or table["loaders"].get(name.removesuffix(suffix))
    return entry


def find_moves(prompt: Prompt) -> dict[str, Move]:
    """Returns the Move of each loader that the table lists."""
    entries = {node: _find_entry(value["class_type"]) for node, value in prompt.items()}
    return {node: _make_move(prompt, node, entry) for node, entry in entries.items() if entry and entry["to"]}


def _make_move(prompt: Prompt, node: str, entry: dict[str, Any]) -> Move:
    values = {name: graph.read_constant(prompt, node, name) for name in prompt[node]["inputs"]}
    if obstacle := _find_obstacle(values, entry):
        return Move(obstacle=obstacle)
    inputs: dict[str, Any] = {theirs: values[name].replace("\\", "/") for name, theirs in entry["files"].items()}
    file = values[next(iter(entry["files"]))]
    if entry["to"] == MODEL_LOADER:
        inputs.update(dtype="default", virtual_vram_gb=0.0, allocation="", instead_of=f"diffusion_models/{file}")
    else:
        inputs["compare_files"] = True
    if entry["to"] in DIFFUSION_LOADERS:
        inputs["precision"] = "comfyui"
    if "type" in values:
        inputs["type"] = values["type"]
    kept = {*entry["files"], "type"}
    if dtype := DTYPES.get(values.get(entry.get("dtype", "")) or ""):
        inputs["dtype"] = dtype
        kept.add(entry["dtype"])
    # Settings that the entry does not list only choose devices and memory in this PC.
    lost = (name for name, neutral in entry["widgets"].items() if name not in kept and values.get(name, neutral) != neutral)
    dropped = tuple(f"{name} {values[name]}" for name in lost if not name.endswith("device"))
    return Move({"class_type": entry["to"], "inputs": inputs}, "", dropped, entry.get("name_output"), file)


def _find_obstacle(values: dict[str, Any], entry: dict[str, Any]) -> str:
    linked = [name for name, value in values.items() if value is None and not name.endswith("device")]
    if unknown := linked or [name for name in entry["files"] if not isinstance(values.get(name), str)]:
        return f"gets its input {unknown[0]} from another node"
    if (extra := entry.get("extra_weights")) and values.get(extra) != entry["widgets"][extra]:
        return f"merges {values.get(extra)} into the model"
    for file in (values[name] for name in entry["files"]):
        if not file.lower().endswith(EXTENSIONS) and entry["to"] not in UPLOADING_LOADERS:
            return f"loads {file}, which is no safetensors or GGUF file"
        if entry.get("converts_gguf") and file.lower().endswith(".gguf"):
            return f"converts the tensors of {file} differently from the cluster"
    return ""
