# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds the size of a sampler's forwards in a prompt's constants. It imports nothing of ComfyUI."""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import NamedTuple

from . import graph
from .graph import Prompt

LATENT_INPUTS = ("latent_image", "samples", "latent", "video_latent", "av_latent")
IMAGE_INPUTS = ("pixels", "image")
FIXED_FACTORS = {"LTXVLatentUpsampler": 2.0}  # Of the width and the height.
MEGAPIXEL = 1 << 20


class Size(NamedTuple):
    """A zero means that only running the prompt can tell."""

    width: int = 0  # In pixels.
    height: int = 0
    frames: int = 0
    images: int = 1  # Of the batch.


def find_forward_size(prompt: Prompt, sampler: str) -> Size:
    """Returns the size of a sampler's latent. Tiles and context windows make a forward smaller than that."""
    prompt = graph.drop_disabled_branches(prompt)
    size = Size()
    for node in reversed(_list_sources(prompt, sampler)):
        size = _apply_node(prompt, node, size)
    models = [source for name, (source, _) in graph.links(prompt[sampler]).items() if name in ("model", "guider")]
    for node in (sampler, *graph.ancestors(prompt, models, lambda other: not _passes_model(prompt, other))):
        size = size._replace(
            width=_limit(size.width, _read_number(prompt, node, "tile_width")),
            height=_limit(size.height, _read_number(prompt, node, "tile_height")),
            frames=_limit(size.frames, _read_number(prompt, node, "context_length")),
        )
    return size


def has_video(prompt: Prompt, samplers: Collection[str]) -> bool:
    """Returns whether a sampler's latent begins at a video, or at a node with a width and a length other than 1.

    Another node may compute that length.
    """
    prompt = graph.drop_disabled_branches(prompt)

    def is_video(node: str, given: dict[str, bool]) -> bool:
        inputs = prompt[node]["inputs"]
        if inputs.keys() >= {"width", "length"} and _read_number(prompt, node, "length") != 1:
            return True
        name = _find_latent_input(prompt, node)
        return given[name] if name else "video" in inputs

    found = graph.fold(prompt, samplers, is_video)
    return any(found[node] for node in samplers)


def _passes_model(prompt: Prompt, node: str) -> bool:
    return not graph.links(prompt[node]).keys().isdisjoint(("model", "on_true"))


def _limit(value: int, limit: float) -> int:
    return min(value, int(limit)) if value and limit else value or int(limit)


def _find_latent_input(prompt: Prompt, node: str) -> str:
    """Returns the linked input by which a node gets its latent or its image, or ""."""
    links = graph.links(prompt[node])
    names = ("on_true",) if graph.find_branch(prompt, node) else (*LATENT_INPUTS, *IMAGE_INPUTS)
    return next((name for name in names if name in links), "")


def _list_sources(prompt: Prompt, node: str) -> list[str]:
    """Returns a node and the chain of nodes from which it gets its latent or its image."""
    chain = [node]
    while name := _find_latent_input(prompt, chain[-1]):
        chain.append(prompt[chain[-1]]["inputs"][name][0])
    return chain


def _apply_node(prompt: Prompt, node: str, size: Size) -> Size:
    """Returns the size of a node's result, given that of its input."""
    name = prompt[node]["class_type"]
    inputs = prompt[node]["inputs"]
    has_latent = any(each in inputs for each in LATENT_INPUTS)
    if "length" in inputs:
        size = size._replace(frames=int(_read_number(prompt, node, "length")))
    elif name.startswith("Empty"):
        size = size._replace(frames=1)
    if "batch_size" in inputs and "width" in inputs:
        size = size._replace(images=int(_read_number(prompt, node, "batch_size")) or 1)
    elif name.startswith("Repeat"):
        size = size._replace(images=size.images * (int(_read_number(prompt, node, "amount")) or 1))
    if "width" in inputs and "height" in inputs:
        width = int(_read_number(prompt, node, "width"))
        height = int(_read_number(prompt, node, "height"))
        return size._replace(width=width, height=height) if width and height else _scale(size, 0)
    if "megapixels" in inputs:
        side = int(math.sqrt(MEGAPIXEL * _read_number(prompt, node, "megapixels")))
        return size._replace(width=side, height=side)
    if "scale_by" in inputs:
        return _scale(size, _read_number(prompt, node, "scale_by"))
    if name in FIXED_FACTORS:
        return _scale(size, FIXED_FACTORS[name])
    keeps_size = has_latent or name.startswith("VAEEncode") or name == graph.SWITCH
    return size if keeps_size else _scale(size, 0)  # Any other node may crop or upscale an image.


def _scale(size: Size, factor: float) -> Size:
    return size._replace(width=int(size.width * factor), height=int(size.height * factor))


def _read_number(prompt: Prompt, node: str, name: str) -> float:
    """Returns a positive constant, or 0."""
    value = graph.read_constant(prompt, node, name)
    return value if isinstance(value, (int, float)) and 0 < value < math.inf else 0
