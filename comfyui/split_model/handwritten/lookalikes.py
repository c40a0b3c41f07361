# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds files that the cluster takes for a known family, and that ComfyUI runs as another model.

A new variant usually has all tensors of its family, and adds weights or a mark. The cluster's recogniser may be older
than the variant, so the model that ComfyUI's own loader has built decides.
"""

from __future__ import annotations

import logging
from collections.abc import Collection
from typing import Any

import comfy.model_detection
import torch

from .. import inside, recording

log = logging.getLogger("distorch")


def find_unread_weights(module: torch.nn.Module, read: dict[str, torch.Tensor], stored: Collection[str]) -> list[str]:
    """Names the weights that ComfyUI has loaded from the file, and that the hand-written graph does not read.

    read has the graph's weights by ComfyUI's names. stored has the file's tensors, which may have a prefix.
    """
    weights = dict([*module.named_parameters(remove_duplicate=False), *module.named_buffers(remove_duplicate=False)])
    shared = {id(weights[name]) for name in read if name in weights}

    def is_loaded(name: str) -> bool:
        """The loader keeps the values of a small weight in ComfyUI, so only the file's names reveal its origin."""
        return recording.is_remote(weights[name]) or any(f".{each}".endswith(f".{name}") for each in stored)

    unread = [name for name, weight in weights.items() if id(weight) not in shared and is_loaded(name)]
    # The graph may have a weight under other names, such as the three parts of a fused qkv. Their sizes are then equal.
    renamed = sum(weight.numel() for name, weight in read.items() if name not in weights)
    if sum(weights[name].numel() for name in unread) <= renamed:
        unread = [name for name in unread if not weights[name].numel()]  # marks
    return inside.shorten([f"the unknown weight {name}" for name in unread], "unknown weights")


def find_other_class(config: Any, tensors: dict[str, torch.Tensor], metadata: dict[str, str] | None) -> list[str]:
    """Names the class of a loaded model_config, unless the graph's tensors and metadata alone select that class too."""
    marked = {"metadata": metadata} if metadata else {}
    try:
        plain = comfy.model_detection.model_config_from_unet(dict(tensors), "", **marked)
    except Exception as error:  # Detection may read values, which these tensors lack.
        log.debug("distorch: cannot detect the model from the tensors of its graph: %r", error)
        return []
    return [] if plain is None or type(plain) is type(config) else [f"the model class {type(config).__name__}"]
