# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Describes a sampling for the dashboard: its number of steps, its LoRAs and the beginning of its prompt."""

from __future__ import annotations

import pathlib
import urllib.parse
from typing import Any

from . import culprit, running_prompt

LABEL_CHARACTERS = 120
# Samplers that call the model several times per step: (calls per step, calls fewer at the end).
# The cluster sees each call as a step.
CALLS = {
    "sample_heun": (2, 1),
    "sample_dpm_2": (2, 1),
    "sample_dpm_2_ancestral": (2, 1),
    "sample_dpmpp_2s_ancestral": (2, 1),
    "sample_dpmpp_sde": (2, 1),
    "sample_dpmpp_sde_gpu": (2, 1),
    "sample_seeds_2": (2, 1),
    "sample_seeds_3": (3, 2),
    "sample_heunpp2": (3, 3),
}
# Inputs that lead from a sampler node to its positive prompt, and inputs that hold a prompt.
LINKS = ("positive", "guider", "conditioning", "cond1", "conditioning_1", "conditioning_to")
TEXTS = ("text", "prompt", "t5xxl", "text_g", "clip_l", "value")
MAX_DEPTH = 32


def name_arguments(args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
    """Returns the first arguments of ComfyUI's outer_sample by name."""
    return {**dict(zip(("noise", "latent_image", "sampler", "sigmas"), args)), **kwargs}


def describe(args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, str]:
    """Returns the HTTP headers of a sampling's forwards, from the arguments of ComfyUI's outer_sample."""
    given = name_arguments(args, kwargs)
    headers = {}
    if steps := count_steps(given.get("sampler"), given.get("sigmas")):
        headers["Distorch-Steps"] = str(steps)
    if label := " ".join(find_running_prompt().split())[:LABEL_CHARACTERS]:
        headers["Distorch-Label"] = urllib.parse.quote(label, errors="replace")
    return headers


def count_steps(sampler: Any, sigmas: Any) -> int:
    """Returns how often a sampler calls the model for each condition, or 0 if that is unknown."""
    if sigmas is None:
        return 0
    calls, fewer = CALLS.get(getattr(getattr(sampler, "sampler_function", None), "__name__", ""), (1, 0))
    return max(0, (len(sigmas) - 1) * calls - fewer)


def find_running_prompt() -> str:
    """Returns the LoRAs and the positive prompt of the node that ComfyUI is executing, or "" if they are unknown."""
    if (running := running_prompt.find()) is None:
        return ""
    node_id = culprit.find_running_node(running.server)
    loras = ", ".join(find_loras(running.nodes, node_id))
    return " · ".join(filter(None, (loras and f"LoRA {loras}", find_prompt(running.nodes, node_id))))


def find_loras(nodes: dict[str, Any], node_id: Any) -> list[str]:
    """Returns the names of the LoRAs on a node's model. ComfyUI gives the model only their tensors."""
    names: list[str] = []
    for _ in range(MAX_DEPTH):
        inputs = nodes.get(str(node_id), {}).get("inputs", {})
        if isinstance(file := inputs.get("lora_name"), str) and inputs.get("strength_model") != 0:
            names.insert(0, pathlib.PureWindowsPath(file).stem)
        link = inputs.get("model") or inputs.get("guider")
        if not isinstance(link, list):
            break
        node_id = link[0]
    return names


def find_prompt(nodes: dict[str, Any], node_id: Any) -> str:
    """Follows a node's links towards the positive prompt, and returns its text or ""."""
    for _ in range(MAX_DEPTH):
        inputs = nodes.get(str(node_id), {}).get("inputs", {})
        found = next((inputs[name] for name in (*LINKS, *TEXTS) if inputs.get(name)), None)
        if not isinstance(found, list):
            return found if isinstance(found, str) else ""
        node_id = found[0]
    return ""
