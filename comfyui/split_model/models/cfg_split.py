# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Passes a MODEL of the cluster through ComfyUI's node MultiGPU CFG Split, which would copy it to each local GPU."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

from ...comfy_internals import boundary
from ..recording.overrides import override
from .base_patcher import ClusterPatcher

log = logging.getLogger("distorch")


def install() -> None:
    if boundary.is_on(boundary.Feature.CFG_SPLIT):
        override("comfy.multigpu", "create_multigpu_deepclones", lambda: True, _copy_local_model)


def _copy_local_model(original: Callable[..., Any], model: Any, *args: Any, **kwargs: Any) -> Any:
    if not isinstance(model, ClusterPatcher):
        return original(model, *args, **kwargs)
    log.info("distorch: MultiGPU CFG Split does not change a MODEL of the cluster, which chooses its GPUs itself")
    return model.clone()
