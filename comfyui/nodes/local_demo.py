# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Loads the demo model in ComfyUI itself, so that the demo template runs before any setup."""

from __future__ import annotations

import logging
from typing import Any

import comfy.sd

from .. import wire
from ..cluster import connection
from ..cluster.cluster import DEMO
from ..errors import ClusterError
from . import state as nodes_state

log = logging.getLogger("distorch")


def is_needed(model: str) -> bool:
    """Returns whether a loader names the demo model in a ComfyUI that uses no cluster."""
    return model == DEMO and not (connection.given() or connection.is_managed())


def load() -> Any:
    """Returns one of ComfyUI's own models, or raises ClusterError."""
    weights, _ = wire.unpack(nodes_state.read_demo_weights())
    try:
        model = comfy.sd.load_diffusion_model_state_dict(weights)
    except RuntimeError as e:  # Older releases assume the widths of the full FLUX.1.
        fix = "update ComfyUI, or set up distorch in its sidebar tab"
        raise ClusterError(f"this ComfyUI cannot load the demo model by itself; {fix}", "no_connection") from e
    log.info("distorch: the demo model runs in ComfyUI alone, because no other GPU is set up")
    return model
