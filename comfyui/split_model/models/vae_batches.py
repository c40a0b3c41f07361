# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Decides how many images of a batch a VAE computes in one call. ComfyUI derives that number from the free memory.

Independent images are separate calls, which several machines compute at the same time. Other images, such as the
frames of Stable Video Diffusion, stay together as far as they fit.
"""

from __future__ import annotations

import dataclasses
import logging
import math
import sys
import threading
from collections.abc import Callable
from typing import Any

import torch

from ..deferred import loops, prefetch
from ..recording import loading
from ..recording.deployment import Deployment
from ..sampling import known_code

log = logging.getLogger("distorch")

# ComfyUI's Python modules whose classes make a row's result depend on the batch, and the methods that are affected.
DEPENDENT_ROWS = {
    "comfy.ldm.modules.temporal_ae": ("decode",),  # the batch is time
    "comfy.ldm.lightricks.vae.na_diffusion_decoder": ("decode",),  # each call seeds its own noise
}
# With one of these attributes of a VAE's model, the free memory also decides whether and how ComfyUI tiles a decode.
TILING_ATTRIBUTES = ("comfy_decode_estimate_is_reliable", "preferred_decode_tile")


class _TooManyRows(Exception):
    """Leaves ComfyUI's loop before it falls back to tiles, which have one row each."""


@dataclasses.dataclass
class _Attempt:
    """One run of ComfyUI's loop over a batch."""

    deployment: Deployment
    memory: int  # bytes that ComfyUI sees as free. With 0, each call has one row.
    may_restart: bool = False  # with less memory, if the rows of a call fit nowhere
    max_rows: int = sys.maxsize  # a call with more is known to fit nowhere
    rows: int = 0  # of the largest call so far


class _Thread(threading.local):
    attempt: _Attempt | None = None


_thread = _Thread()


def largest_memory(deployment: Deployment) -> int:
    """Returns the bytes of the cluster's largest GPU, or of its largest CPU if it has no GPU."""
    devices = loading.list_devices(deployment.target.cluster)
    return int(max(((d["kind"] != "cpu", d["memory"]) for d in devices), default=(False, 0))[1])


def free_memory(deployment: Deployment) -> int:
    """Returns the bytes that a part's patcher reports as free."""
    attempt = _find_attempt(deployment)
    return largest_memory(deployment) if attempt is None else attempt.memory


def run(deployment: Deployment, vae: Any, stock: type, name: str, batch: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Calls the method decode or encode of the VAE's original class."""
    method, rows, outer = getattr(stock, name), _count_rows(vae, name, batch), _thread.attempt
    is_stock = loops.may_rehearse(method)
    try:
        if rows > 1 and not (is_stock and _has_independent_rows(vae, name, method)):
            return _run_together(deployment, lambda: method(vae, batch, *args, **kwargs), rows)
        _thread.attempt = _Attempt(deployment, _choose_row_memory(deployment, vae, batch) if name == "decode" else 0)
        if rows > 1:
            return loops.run_batch(vae, method, batch, *args, **kwargs)
        return method(vae, batch, *args, **kwargs)
    finally:
        _thread.attempt = outer


def note_call(deployment: Deployment, args: tuple[Any, ...], fits: bool = True) -> None:
    """Counts the rows of a model call. If they fit nowhere together, it restarts the batch with fewer."""
    attempt = _find_attempt(deployment)
    if attempt is None or not (attempt.may_restart and attempt.memory):
        return
    if not args or not torch.is_tensor(args[0]) or not args[0].dim():
        return
    rows = len(args[0])
    if not fits:
        attempt.max_rows = max(1, rows - 1)
    if rows > attempt.max_rows:
        raise _TooManyRows
    attempt.rows = max(attempt.rows, rows)


def _find_attempt(deployment: Deployment) -> _Attempt | None:
    attempt = _thread.attempt
    return attempt if attempt is not None and attempt.deployment is deployment else None


def _choose_row_memory(deployment: Deployment, vae: Any, latent: Any) -> int:
    """Returns free bytes with which ComfyUI decodes one row in each call, and tiles only a row that does not fit."""
    if not any(getattr(vae.first_stage_model, name, None) for name in TILING_ATTRIBUTES):
        return 0  # only the number of rows depends on it, so the cluster need not be asked
    memory = largest_memory(deployment)
    if latent.shape[0] == 1:
        return memory
    shape = latent[:, :, 0].shape if vae.latent_dim == 2 and latent.ndim == 5 else latent.shape
    return min(memory, math.ceil(vae.memory_used_decode(shape, vae.vae_dtype)))


def _run_together(deployment: Deployment, loop: Callable[[], Any], rows: int) -> Any:
    """Halves the reported memory until the calls fit."""
    if prefetch.is_rehearsing():
        raise prefetch.EndOfProbe
    attempt = _thread.attempt = _Attempt(deployment, largest_memory(deployment), may_restart=True)
    while True:
        try:
            result = loop()
            break
        except _TooManyRows:
            attempt.memory, attempt.rows = attempt.memory // 2, 0
    if attempt.rows < rows:
        log.warning(
            "distorch: %s computed at most %d of %d frames together, which may change the result; "
            "use fewer or smaller frames, or add a GPU with more memory",
            deployment.target.part,
            max(1, attempt.rows),
            rows,
        )
    return result


def _count_rows(vae: Any, name: str, batch: Any) -> int:
    if name == "encode" and batch.ndim < 5 and vae.latent_dim == 3 and not getattr(vae, "not_video", False):
        return 1  # the images are the frames of one video
    return int(batch.shape[0])


def _has_independent_rows(vae: Any, name: str, method: Callable[..., Any]) -> bool:
    """Returns whether a VAE runs only ComfyUI's code for single images. Another pack's code may combine rows."""
    if vae.first_stage_model is not vae.patcher.model:
        return False
    classes = set(map(type, vae.patcher.model.modules()))
    if any(name in DEPENDENT_ROWS.get(base.__module__, ()) for cls in classes for base in cls.__mro__):
        return False
    return not (known_code.find_in_calls([method], [vae]) or known_code.find_in_part(vae.patcher, [name]))
