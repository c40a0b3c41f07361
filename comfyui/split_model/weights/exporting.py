# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Gives real tensors to code that takes a model's weights away from the cluster: a file, or a local model."""

from __future__ import annotations

import contextlib
import functools
from typing import Any

import torch

from ...cluster.endpoint.meter import Meter
from ...errors import shown
from .. import recording
from ..recording import recorder
from ..recording.overrides import override, override_method
from ..recording.tensors import Remote, map_tensors

ACTION = "downloading weights"


class KeyPatches(list):
    """An entry of get_key_patches. A merge node adds the entries one by one, so they share their progress."""

    def __init__(self, patches: list[Any], meter: Meter) -> None:
        super().__init__(patches)
        self.meter = meter


def share_progress(entries: dict[str, list[Any]]) -> dict[str, KeyPatches]:
    """Returns the result of get_key_patches in the form that a local model downloads when it adds the entries."""
    meter = Meter(ACTION, _count_bytes(entries))
    return {key: KeyPatches(entry, meter) for key, entry in entries.items()}


@shown
def download(value: Any, meter: Meter | None = None) -> Any:
    """Returns nested lists, tuples and dicts with real tensors on the CPU in place of remote ones."""
    with contextlib.nullcontext(meter) if meter else Meter(ACTION, _count_bytes(value)) as progress:

        def read(t: torch.Tensor) -> torch.Tensor:
            if type(t) is not Remote:
                return t
            real = recorder.current().read(t.to("cpu"), "a download")
            progress.add(real.nbytes)
            return real

        return map_tensors(read, value)


@functools.cache
def install() -> None:
    """Wraps the functions that may get remote tensors from any node. Real tensors pass through."""
    override("safetensors.torch", "save_file", lambda: True, _save_file)
    override_method("comfy.model_patcher", "ModelPatcher.add_patches", lambda: True, _add_patches)


def _count_bytes(value: Any) -> int:
    sizes: list[int] = []
    map_tensors(lambda t: sizes.append(t.nbytes if recording.is_remote(t) else 0), value)
    return sum(sizes)


def _save_file(original: Any, tensors: Any, *args: Any, **kwargs: Any) -> Any:
    return original(download(dict(tensors)) if isinstance(tensors, dict) else tensors, *args, **kwargs)


def _add_patches(original: Any, patcher: Any, patches: Any, *args: Any, **kwargs: Any) -> Any:
    """A local model gets the weights once. With little GPU memory, it would read them in every forward."""
    if isinstance(patches, dict) and any(isinstance(value, KeyPatches) for value in patches.values()):
        patches = {
            key: _download_entry(value) if isinstance(value, KeyPatches) else value for key, value in patches.items()
        }
    return original(patcher, patches, *args, **kwargs)


def _download_entry(entry: KeyPatches) -> Any:
    meter = entry.meter
    is_last = meter.done < meter.total <= meter.done + _count_bytes(list(entry))
    with meter if is_last else contextlib.nullcontext():
        return download(list(entry), meter)
