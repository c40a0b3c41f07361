# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Translates the conditions that ComfyUI passes to a model into the endpoint's inputs.

A family's rules have their home in the coordinator, which serves them as data in
GET /v1/models/MODEL. In this module, info is that answer.
"""

from __future__ import annotations

from typing import Any

import comfy.conds
import torch

from ...errors import ClusterError
from .. import refuse

CONNECTED = "connected_context"  # LTX-2's input for text that has passed the connectors
CONNECTED_FLAG = "distorch_connected_text"  # the condition that marks such text
PREPARE_TEXT = "preprocess_text_embeds"  # the method of ComfyUI's LTX-2 that runs the connectors
METHOD_ALIASES = {"uso": "uxo"}  # as ComfyUI's node for the reference method has it


def declared(info: dict[str, Any]) -> dict[str, dict[str, Any]]:
    """Returns the model's inputs by name."""
    return {v["name"]: v for v in info.get("inputs") or [] if isinstance(v, dict) and "name" in v}


def method_dims(info: dict[str, Any], name: str) -> dict[str, int]:
    """Returns the dims that select a reference method, or refuses the method."""
    methods = list(info.get("reference_methods") or ())
    method: str | None = METHOD_ALIASES.get(name, name)
    if method not in methods and method not in (info.get("unsupported_reference_methods") or ()):
        method = info.get("other_reference_method")
    if method not in methods:
        raise refuse.refusal([f"the reference method {name} (supported: {', '.join(methods)})"])
    return {"ref_method": methods.index(method)} if len(methods) > 1 else {}


def missing_pooled(info: dict[str, Any], tensors: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Returns zeros for y if the text encoder returned no pooled vector and the model accepts that."""
    if "y" in tensors or "y" not in declared(info) or not info.get("any_pooled"):
        return {}
    return {"y": torch.zeros(1, int(declared(info)["y"]["dims"][-1]))}


def mark_connected_text(info: dict[str, Any], given: dict[str, Any]) -> dict[str, Any]:
    """Returns the conditions that mark LTX-2's connected text. given has the arguments of extra_conds.

    ComfyUI runs the connectors unless the text has their output's width and lacks the option
    unprocessed_ltxav_embeds. The forward does not see that option, so a condition carries the decision.
    """
    text, has_connectors = given.get("cross_attn"), CONNECTED in declared(info)
    if text is None or not info.get("connected_text_width"):
        return {}
    connected = text.shape[-1] == info["connected_text_width"] and not given.get("unprocessed_ltxav_embeds")
    if not connected and not has_connectors:
        raise ClusterError(
            f"distorch: {info.get('name')} has no text connectors, and the text encoder did not apply them; "
            "choose a checkpoint that includes the connectors, or a text encoder that runs them",
            "unsupported",
        )
    return {CONNECTED_FLAG: comfy.conds.CONDConstant(True)} if connected and has_connectors else {}


def rename_connected_text(conditions: dict[str, Any]) -> dict[str, Any]:
    """Returns the conditions with marked text under the name of its own input."""
    renamed = dict(conditions)
    if renamed.pop(CONNECTED_FLAG, False):
        renamed[CONNECTED] = renamed.pop("context")
    return renamed
