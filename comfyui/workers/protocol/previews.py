# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Carries a sampling's steps from a child to the callback of ComfyUI's sampler, which makes the previews.

A child sends the denoised latent, and never an image. So ComfyUI's preview method, its small decoders and other packs'
animated previews apply unchanged, and a guest needs none of their files.
"""

from __future__ import annotations

import functools
import logging
import sys
from collections.abc import Callable, Sequence
from typing import Any

import comfy.model_management

from ...comfy_internals.host import provenance
from . import payload

log = logging.getLogger("distorch")

Callback = Callable[..., Any]  # It takes a step's index, its denoised latent, its noisy one, and the number of steps.


def are_on() -> bool:
    """Returns whether the running prompt shows previews. ComfyUI sets the method for each prompt."""
    method = getattr(sys.modules["comfy.cli_args"].args, "preview_method", "none")
    return bool(getattr(method, "value", method) != "none")


def make_callback(patchers: Sequence[Any]) -> Callback | None:
    """Returns the callback that ComfyUI's samplers would have, for an adopted node that receives these models.

    It is None without a diffusion model of ComfyUI's, because only those samplings send their steps.
    """
    own_models = (each for each in patchers if provenance.find_origin(each.model) == provenance.COMFYUI)
    model = next((each for each in own_models if hasattr(each.model, "latent_format")), None)
    prepare = getattr(sys.modules.get("latent_preview"), "prepare_callback", None)
    if model is None or prepare is None:
        return None
    prepare_once = functools.cache(functools.partial(prepare, model))
    return lambda index, denoised, noisy, total: prepare_once(total)(index, denoised, noisy, total)


def show_last(callback: Callback, step: Sequence[Any]) -> None:
    try:
        index, denoised, total = step
        callback(index, denoised, denoised, total)
    except comfy.model_management.InterruptProcessingException:
        raise
    except Exception as error:  # A node with several models may have sampled with another one.
        log.debug("distorch: cannot show the last step of a job: %r", error)


def encode(step: Sequence[Any]) -> bytes:
    """Takes the arguments of a callback. It omits the noisy latent, which no preview shows."""
    index, denoised, *others = step
    return payload.encode([index, denoised, *(each if isinstance(each, int) else None for each in others)], "a step")


def show(callback: Callback, data: bytes, shown: int, total: int) -> int:
    """Passes an encoded step to a sampling's callback, unless the progress bar has passed it or it is the last one.

    shown and the result are the number of steps that the bar shows. It raises an error for malformed data.
    """
    index, denoised, *others = payload.decode(data)
    if not shown <= index < total - 1:
        return shown
    callback(index, denoised, *(denoised if each is None else each for each in others))
    return int(index) + 1
