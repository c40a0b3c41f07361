# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds the work of a model's call by running it on the meta device, for bench_evening_local.py."""

from __future__ import annotations

import hashlib
import json
import os
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_flatten, tree_leaves, tree_map_only, tree_unflatten, treespec_dumps, treespec_loads

AGENT_STAND_IN = Path(__file__).resolve().parents[2] / "agent/engine/torch/torchtest"
sys.path.append(str(AGENT_STAND_IN))
import pc  # noqa: E402
import pc_cost  # noqa: E402

sys.path.remove(str(AGENT_STAND_IN))


class Trace(NamedTuple):
    works: list[pc_cost.Work]
    result: Any  # Its tensors have only shapes and dtypes.

    def compute_seconds(self, settings: pc.Settings, gpu: int) -> float:
        """Returns the time of the call on one GPU of a simulated PC."""
        return pc_cost.compute_seconds(self.works, pc_cost.Rates(*settings.compute_rates(gpu)))


def list_tensors(tree: Any) -> list[torch.Tensor]:
    return [leaf for leaf in tree_leaves(tree) if isinstance(leaf, torch.Tensor)]


class WorkCounter(TorchDispatchMode):
    """Lists the work of a model's products. Operations without a meta operand really compute."""

    def __init__(self) -> None:
        super().__init__()
        self.works: list[pc_cost.Work] = []

    def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        name = function.overloadpacket.__name__
        if not any(t.is_meta for t in list_tensors((args, kwargs))):
            return function(*args, **kwargs)
        if name in ("item", "is_nonzero", "_local_scalar_dense"):
            return 1.0 if name != "is_nonzero" and args[0].is_floating_point() else True
        args, kwargs = tree_map_only(torch.Tensor, lambda t: t.to("meta"), (args, kwargs))
        args, kwargs = tree_map_only(torch.device, lambda _: torch.device("meta"), (args, kwargs))
        result = function(*args, **kwargs)
        if isinstance(result, torch.Tensor):
            if work := pc_cost.count_work(name, [t.shape for t in list_tensors(args)], result.shape):
                self.works.append(work)
        return result


def trace_call(call: Callable[[], Any]) -> Trace:
    """Runs a model whose weights are on the meta device. Inference mode keeps linear layers and attention whole."""
    with torch.inference_mode(), torch.random.fork_rng(devices=[]), WorkCounter() as counter:
        result = call()
    return Trace(counter.works, result)


def encode_trace(trace: Trace) -> str:
    """Returns JSON, because a guest child may not load a pickle file."""
    leaves, structure = tree_flatten(trace.result)
    described = tree_map_only(
        torch.Tensor, lambda t: {"shape": list(t.shape), "dtype": str(t.dtype).removeprefix("torch.")}, leaves
    )
    return json.dumps([trace.works, described, treespec_dumps(structure)])


def decode_trace(text: str) -> Trace:
    works, described, structure = json.loads(text)
    leaves = [
        torch.empty(leaf["shape"], dtype=getattr(torch, leaf["dtype"]), device="meta")
        if isinstance(leaf, dict)
        else leaf
        for leaf in described
    ]
    return Trace([pc_cost.Work(*work) for work in works], tree_unflatten(leaves, treespec_loads(structure)))


# A guest confines and watches the reads of its jobs' thread. This thread starts before that, and stands for the GPU.
READER = ThreadPoolExecutor(1)
READER.submit(int).result()


class TraceCache:
    """Keeps traces in RAM and in a folder, because tracing takes seconds that a real GPU does not need."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._traces: dict[str, Trace] = {}

    def find(self, key: str) -> Trace | None:
        if key not in self._traces and self._locate(key).exists():
            text = READER.submit(self._locate(key).read_text, encoding="utf-8").result()
            self._traces[key] = decode_trace(text)
        return self._traces.get(key)

    def add(self, key: str, trace: Trace) -> None:
        self._traces[key] = trace
        if os.environ.get("DISTORCH_LOOKAHEAD_CHILD"):  # It may not write.
            return
        self._folder.mkdir(parents=True, exist_ok=True)
        temporary = self._folder / f"{os.getpid()}.tmp"  # Several ComfyUIs share the folder.
        temporary.write_text(encode_trace(trace), encoding="utf-8")
        temporary.replace(self._locate(key))

    def _locate(self, key: str) -> Path:
        return self._folder / f"{hashlib.sha256(key.encode()).hexdigest()}.json"


def describe_model(module: torch.nn.Module) -> str:
    """Returns a digest that is equal for all loads of a model, and for other files of its architecture."""
    shapes = [(name, tuple(t.shape)) for name, t in module.named_parameters()]
    return hashlib.sha256(repr((type(module).__name__, shapes)).encode()).hexdigest()
