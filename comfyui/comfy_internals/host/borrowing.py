# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Borrows GPU memory from a local agent at the moment when ComfyUI needs it.

Before a VAE runs, ComfyUI passes its own estimate of the working memory to load_models_gpu.
That estimate follows the VAE, its data type, tiling and ComfyUI's version. Nothing is borrowed
between two samplers that follow each other, so the agent's blocks stay on the GPU there.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import comfy.model_management

from ...errors import ClusterError
from .. import boundary

log = logging.getLogger("distorch")

LEND_SECONDS = 120
# An agent refuses a loan that it cannot give in full. These shares of the need are tried in turn.
SHARES = (1.0, 0.85, 0.7, 0.55, 0.4, 0.25, 0.1)


@dataclass
class Lenders:
    """The agents that share ComfyUI's GPU."""

    device: Any  # ComfyUI's torch.device
    devices: Sequence[tuple[str, str]]  # node, and the node's name of the GPU
    lend: Callable[[dict[str, Any]], object]  # sends the body of POST /v1/lend


class Borrower:
    """Borrows memory for ComfyUI's own models between two samplings."""

    def __init__(self) -> None:
        self._lenders: Lenders | None = None
        self._watcher: Callable[[Sequence[Any]], None] | None = None

    def enable(self, lenders: Lenders) -> None:
        """Borrows from the lenders for every model that ComfyUI loads, until disable is called."""
        if boundary.is_on(boundary.Feature.BORROWING):
            self._lenders = lenders
            self._install()

    def watch_loads(self, watcher: Callable[[Sequence[Any]], None]) -> None:
        """Calls watcher with the models of each later load, before it borrows. The watcher may make a loan needless."""
        if boundary.is_on(boundary.Feature.BORROWING):
            self._watcher = watcher
            self._install()

    def _install(self) -> None:
        load = comfy.model_management.load_models_gpu
        if getattr(load, "distorch_borrows", False):
            return

        @functools.wraps(load)  # which also keeps the mark on another pack's wrapper around this one
        def borrow_and_load(models: Any, *args: Any, **kwargs: Any) -> Any:
            working_bytes = args[0] if args else kwargs.get("memory_required", 0)
            try:
                if self._watcher is not None:
                    self._watcher(models)
                if self._lenders is not None and working_bytes:
                    _borrow(self._lenders, models, working_bytes)
            except Exception as e:  # ComfyUI can still decode in tiles
                log.warning("distorch: cannot borrow GPU memory from the agent: %s", e)
                self.disable()
            return load(models, *args, **kwargs)

        vars(borrow_and_load)["distorch_borrows"] = True
        comfy.model_management.load_models_gpu = borrow_and_load

    def disable(self) -> None:
        """Stops borrowing. Loans that were made stay until they expire or are restored."""
        self._lenders = None


def _borrow(lenders: Lenders, models: Any, working_bytes: float) -> None:
    management = comfy.model_management
    here = [m for m in models if m.load_device == lenders.device]
    need = working_bytes + sum(m.model_size() - m.loaded_size() for m in here) + management.extra_reserved_memory()
    if not here or management.get_free_memory(lenders.device) >= need:
        return
    need = min(need, management.get_total_memory(lenders.device))
    for node, device in lenders.devices:
        for share in SHARES:
            try:
                lenders.lend({"node": node, "device": device, "bytes": int(need * share), "seconds": LEND_SECONDS})
                break
            except ClusterError as e:
                if e.code != "busy":
                    raise
                if share == SHARES[-1]:
                    log.warning("distorch: %s/%s lends no memory: %s", node, device, e)
