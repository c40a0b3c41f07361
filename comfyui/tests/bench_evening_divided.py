# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Runs forwards that are divided by tokens on the simulated GPU of bench_evening_local.py.

The model, the rules and the exchange run their real code. Only the bus and the comparisons of results are replaced.
"""

from __future__ import annotations

import functools
import importlib.machinery
import sys
import time
from collections.abc import Callable, Sequence
from types import ModuleType
from typing import Any, NamedTuple

import torch
from bench_evening_streams import META, Launcher, Streams, sleep_until
from bench_evening_trace import list_tensors
from torch.utils._pytree import tree_map_only

PACKAGE = ".shared_forward."  # ComfyUI names the node pack's modules after its folder.
MEMORY_MODULE = ".workers.hardware.memory"
GPU_DTYPE = torch.bfloat16
MAX_HOST_ELEMENTS = 1 << 10  # Smaller inputs keep their values, because a model may branch on a timestep or a mask.
COMPARISON_BYTES = 32  # The block check converts, subtracts and reads so many bytes for each value.

Pairs = Sequence[tuple[torch.Tensor, torch.Tensor]]


class Bus:
    """Replaces shared_forward.bus.Bus. It moves no data."""

    def __init__(self, streams: Streams, device: torch.device, memory: torch.Tensor) -> None:
        self._streams = streams

    def begin(self) -> None:
        self._streams.copy_end = max(self._streams.copy_end, self._streams.compute_end)

    def download(self, pairs: Pairs) -> float:
        self.upload(pairs)
        return self._streams.copy_end

    def await_download(self, event: float) -> None:
        sleep_until(event)

    def upload(self, pairs: Pairs) -> None:
        self._streams.copy([source.numel() for _, source in pairs])

    def finish(self) -> None:
        self._streams.compute_end = max(self._streams.compute_end, self._streams.copy_end)

    def synchronize(self) -> None:
        sleep_until(self._streams.compute_end)

    def close(self) -> None:
        self.await_download(self.download(()))


class Forward(NamedTuple):
    result: Any  # Its tensors have only shapes and dtypes.
    end: float  # The GPU finishes then.
    busy_seconds: float  # of the compute stream


class Divider:
    """Connects the node pack to one process's simulated GPU, whenever that pack is imported."""

    def __init__(self, streams: Streams, has_file_cache: bool = False) -> None:
        """With has_file_cache, the pack judges the RAM as for dynamic VRAM, which ComfyUI has only on a real GPU."""
        self._streams = streams
        self._has_file_cache = has_file_cache
        self._launcher: Launcher | None = None
        self._tokens: ModuleType | None = None

    def install(self) -> None:
        self._launcher = Launcher(self._streams)
        for module in list(sys.modules.values()):
            if _is_adapted(getattr(module, "__name__", "")):
                self._adapt(module)
        sys.meta_path.insert(0, self)

    def find_spec(self, name: str, path: Any, target: Any = None) -> importlib.machinery.ModuleSpec | None:
        """The import hook."""
        spec = importlib.machinery.PathFinder.find_spec(name, path) if _is_adapted(name) else None
        if spec is not None and spec.loader is not None:
            vars(spec.loader)["exec_module"] = functools.partial(self._execute, spec.loader.exec_module)
        return spec

    def is_active(self) -> bool:
        return self._tokens is not None and self._tokens.active() is not None

    def run_forward(
        self, forward: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any], weight_seconds: float
    ) -> Forward:
        """Issues the work of a diffusion model's forward. Weights need the slot for weight_seconds meanwhile."""
        assert self._tokens is not None and self._launcher is not None
        streams = self._streams
        begin, computed, copied = time.perf_counter(), streams.compute_seconds, streams.copy_seconds
        x, timestep, *rest = args
        inputs = {name: value for name, value in kwargs.items() if name != "transformer_options"}
        x, rest, inputs = tree_map_only(torch.Tensor, _move_input, (x, rest, inputs))
        with self._launcher.launching():
            result = self._tokens.gather(forward(x, timestep, *rest, **{**kwargs, **inputs}))
        streams.compute_end = max(streams.compute_end, begin + weight_seconds + streams.copy_seconds - copied)
        # An undivided forward returns 32 bits here, and both must draw equal values.
        result = tree_map_only(torch.Tensor, lambda t: torch.empty(t.shape, device=META), result)
        return Forward(result, streams.compute_end, streams.compute_seconds - computed)

    def _execute(self, execute: Callable[[ModuleType], None], module: ModuleType) -> None:
        execute(module)
        self._adapt(module)

    def _adapt(self, module: ModuleType) -> None:
        name = module.__name__.rpartition(PACKAGE)[2]
        if name.endswith(MEMORY_MODULE) and self._has_file_cache:
            find_shortage = module.find_model_ram_shortage
            vars(module)["find_model_ram_shortage"] = lambda size, is_static=False: find_shortage(size * is_static)
        elif name == "tokens":
            self._tokens = module
        elif name == "bus":
            vars(module)["Bus"] = functools.partial(Bus, self._streams)
        elif name == "row_proofs":  # A stand-in draws other values for a part of a step than for the whole step.
            vars(module)["judge_step"] = lambda *_: True
        elif name == "block_check":
            vars(module)["measure_error"] = functools.partial(_measure_error, self._streams)


def _is_adapted(name: str) -> bool:
    return PACKAGE in name or name.endswith(MEMORY_MODULE)


def _move_input(tensor: torch.Tensor) -> torch.Tensor:
    dtype = GPU_DTYPE if tensor.is_floating_point() else tensor.dtype
    return tensor.to(META if tensor.numel() > MAX_HOST_ELEMENTS else tensor.device, dtype)


def _measure_error(streams: Streams, got: Any, expected: Any) -> float:
    """Takes the time of a comparison, and finds no difference."""
    streams.compute(COMPARISON_BYTES * sum(t.numel() for t in list_tensors(expected)) / streams.rates.bytes_per_second)
    sleep_until(streams.compute_end)
    return 0.0
