# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Decides which layers with local weights stay in ComfyUI during a recorded sampling.

The cluster computes those of adapters and ControlNets. Whole local models stay, such as the VAE that encodes a hint.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable
from typing import Any

import torch

from ...errors import ClusterError, NeedsLocalModel
from .. import recording, refuse
from ..recording import pack_weights
from ..recording.deployment import NoRoom
from ..recording.overrides import override_method
from . import forms

log = logging.getLogger("distorch")

# The methods that run a whole model. A T2I-Adapter runs only once for each image.
WHOLE_MODELS = (
    ("comfy.sd", "VAE", ("encode", "decode", "encode_tiled", "decode_tiled")),
    ("comfy.sd", "CLIP", ("encode_from_tokens", "encode_from_tokens_scheduled")),
    ("comfy.clip_vision", "ClipVisionModel", ("encode_image",)),
    ("comfy.controlnet", "T2IAdapter", ("get_control",)),
    ("comfy.model_base", "BaseModel", ("apply_model",)),
)
FALLBACK_CODES = ("bad_request", "unsupported", "quota_exceeded", "no_space")


def sample_or_fall_back(guider: Any, sample: Callable[[], Any]) -> Any:
    """Runs a recorded sampling. If the cluster refuses it with a pack's layers, it runs again with them in ComfyUI."""
    _install()
    deployment = guider.model_patcher.forms.deployment
    conds = {name: [c.copy() for c in listed] for name, listed in guider.conds.items()}  # ComfyUI changes them
    random = torch.get_rng_state()
    history = deployment.next_history = pack_weights.History(moves_layers=True)
    try:
        return sample()
    except (RuntimeError, ClusterError) as e:
        cause = refuse.cause(e)
        is_refused = isinstance(cause, (NeedsLocalModel, NoRoom)) or getattr(cause, "code", "") in FALLBACK_CODES
        if not (is_refused and history.has_moved_layers):
            raise
        log.warning("distorch: sampling again with the local ControlNets and adapters in ComfyUI: %s", cause)
    guider.conds, deployment.next_history = conds, pack_weights.History()
    torch.set_rng_state(random)
    return sample()


@functools.cache
def _install() -> None:
    for module, name, methods in WHOLE_MODELS:
        for method in methods:
            override_method(module, f"{name}.{method}", recording.is_recording, _run_locally)


def _run_locally(original: Callable[..., Any], model: Any, /, *args: Any, **kwargs: Any) -> Any:
    if forms.of(model) is not None:
        return original(model, *args, **kwargs)
    with pack_weights.computing_locally():
        return original(model, *args, **kwargs)
