# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Guesses whether a prompt's forwards can be divided by tokens, before any model is loaded.

A wrong yes costs one check of a block, after which that workflow gets a backoff.
"""

from __future__ import annotations

import functools
import math
import re

from ...cluster import same
from ...prompts import sizes
from ...prompts.plan import Plan
from ...scheduler.placement.division import MIN_TOKENS
from . import files

# A token covers at least this many pixels on each side, and this many frames, in the usual transformers.
TOKEN_SIDE = 16
TOKEN_FRAMES = 4
UNET_TENSOR = re.compile(r"(model\.diffusion_model\.)?(input_blocks|down_blocks)\.")
MAX_FILES = 256


def has_tokens(plan: Plan) -> bool:
    """Returns whether all samplers have only transformers, and one of them may have MIN_TOKENS in a forward."""
    loaders = {node for listed in plan.loaders.values() for node in listed}
    if not loaders or not loaders <= plan.movable.keys():
        return False
    is_long = any(has_enough_tokens(sizes.find_forward_size(plan.prompt, node)) for node in plan.loaders)
    return is_long and all(_names_transformer(plan.movable[node].name) for node in loaders)


def has_enough_tokens(size: sizes.Size) -> bool:
    """An unknown size counts as enough."""
    count = math.ceil(size.width / TOKEN_SIDE) * math.ceil(size.height / TOKEN_SIDE)
    return not count or not size.frames or count * math.ceil(size.frames / TOKEN_FRAMES) >= MIN_TOKENS


def _names_transformer(name: str) -> bool:
    stamps = files.stamp_reference(files.Reference("", name))
    return any(_is_transformer(path, stamp) for path, stamp in stamps.items())


@functools.lru_cache(MAX_FILES)
def _is_transformer(path: str, stamp: tuple[int, ...]) -> bool:
    """stamp keeps a replaced file from hitting the cache. A file without a header is usually an old UNet."""
    names = same.list_tensors(path)
    return bool(names) and not any(map(UNET_TENSOR.match, names))
