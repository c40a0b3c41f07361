# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds the probes of ComfyUI's loops over tiles, over the images of a batch, and over the items of a list."""

from __future__ import annotations

import contextlib
import functools
import inspect
import logging
import sys
import weakref
from collections.abc import Callable
from typing import Any

import torch

from ...comfy_internals import boundary
from ...comfy_internals.host.provenance import is_comfyui_code
from ..recording.deployment import Deployment
from ..recording.overrides import override
from ..sampling import known_code
from . import prefetch
from . import state as deferred_state
from .prefetch import Probe

log = logging.getLogger("distorch")

# ComfyUI's nodes that are rehearsed for each item of a list, and the input that holds their model.
LIST_NODES = {
    "VAEDecode": "vae",
    "VAEDecodeTiled": "vae",
    "VAEEncode": "vae",
    "VAEEncodeTiled": "vae",
    "ImageUpscaleWithModel": "upscale_model",
}
TILED_METHODS = ("decode_tiled_", "encode_tiled_")  # of a VAE. Each averages three passes with different tiles.
CONVERTERS = ("process_input", "process_output", "__call__")  # of a VAE or an upscale model, around each model call

Deployments = weakref.WeakKeyDictionary[torch.nn.Module, Deployment]  # of the modules that prefetch


def connect(module: torch.nn.Module, deployment: Deployment) -> None:
    """Enables prefetching for the module of a VAE or an upscale model, whose calls go through prefetch.call."""
    if boundary.is_on(boundary.Feature.TILES):
        _install()
        deferred_state.prefetching_parts[module] = deployment


@functools.cache
def _install() -> None:
    override("comfy.utils", "tiled_scale_multidim", lambda: True, _scale_tiled)
    execution = sys.modules.get("execution")  # a script has none
    if execution is None or not boundary.is_on(boundary.Feature.LISTS):
        return
    if inspect.iscoroutinefunction(inspect.unwrap(execution.get_output_data)):
        override("execution", "get_output_data", lambda: True, _execute_node)
    else:
        log.warning(
            "distorch: %s is off: another pack has replaced execution.get_output_data", boundary.Feature.LISTS.value
        )


def _find_deployment(owner: Any) -> Deployment | None:
    """Returns the deployment of a VAE or an upscale model, and None for a local one or any other object.

    It also returns None if the model has unknown code, because a rehearsal would run that code twice.
    """
    module = getattr(getattr(owner, "patcher", None), "model", None)
    if not isinstance(module, torch.nn.Module) or module not in deferred_state.prefetching_parts:
        return None
    if known_code.find_in_calls([getattr(owner, name, None) for name in CONVERTERS], [owner]):
        return None
    return (
        None
        if known_code.find_in_part(owner.patcher, ("decode", "encode"))
        else deferred_state.prefetching_parts[module]
    )


def _run_loop(deployment: Deployment, loop: Callable[[], Any], probes: list[Probe]) -> Any:
    """Runs a loop with prefetching. During a rehearsal it only lists the probes."""
    if prefetch.is_rehearsing():
        prefetch.add_rehearsed(probes)
        raise prefetch.EndOfProbe
    with prefetch.expecting(deployment, probes):
        return loop()


def run_batch(vae: Any, method: Callable, batch: torch.Tensor, /, *args: Any, **kwargs: Any) -> Any:
    """Calls VAE.decode or VAE.encode for a batch of independent images."""
    run = functools.partial(_call_with_batch, vae, method, args, kwargs)
    deployment = _find_deployment(vae)
    if deployment is None or not may_rehearse(method) or type(batch) is not torch.Tensor:
        return run(batch)
    probes = [Probe(functools.partial(run, image)) for image in batch.split(1)]
    return _run_loop(deployment, functools.partial(run, batch), probes)


def _call_with_batch(vae: Any, method: Callable, args: tuple, kwargs: dict[str, Any], batch: torch.Tensor) -> Any:
    return method(vae, batch, *args, **kwargs)


def run_passes(vae: Any, method: Callable, /, *args: Any, **kwargs: Any) -> Any:
    """Calls one of TILED_METHODS. The first tiles of a pass are sent while the previous pass ends."""
    run = functools.partial(method, vae, *args, **kwargs)
    deployment = _find_deployment(vae)
    if deployment is None or not may_rehearse(method):
        return run()
    return _run_loop(deployment, run, [Probe(run)])


def may_rehearse(function: Callable) -> bool:
    """Returns whether a function is ComfyUI's own. If it is not, a rehearsal ends here."""
    if is_comfyui_code(function):
        return True
    if prefetch.is_rehearsing():
        raise prefetch.EndOfProbe
    return False


def _scale_tiled(original: Callable, samples: torch.Tensor, function: Callable, *args: Any, **kwargs: Any) -> Any:
    """Replaces comfy.utils.tiled_scale_multidim."""
    run = functools.partial(original, samples, function, *args, **kwargs)
    deployment = _find_deployment_in_closure(function) if may_rehearse(function) else None
    if deployment is None or not may_rehearse(inspect.unwrap(original)):
        return run()
    list_tiles = functools.partial(_list_tiles, run, function)
    if prefetch.is_rehearsing():
        return list_tiles()
    with prefetch.expecting(deployment, [Probe(list_tiles)]):
        return run()


def _find_deployment_in_closure(function: Callable) -> Deployment | None:
    """ComfyUI's functions for one tile are closures over their VAE or upscale model."""
    for cell in getattr(function, "__closure__", None) or ():
        with contextlib.suppress(ValueError):  # an empty cell
            if deployment := _find_deployment(cell.cell_contents):
                return deployment
    return None


def _list_tiles(run: functools.partial, function: Callable) -> torch.Tensor:
    """Runs ComfyUI's tiling with an output that has no memory, and adds a probe for each tile. Returns that output."""

    def add_probe(tile: torch.Tensor) -> torch.Tensor:
        prefetch.add_rehearsed([Probe(functools.partial(function, tile), tile.numel())])
        return torch.empty((1,) * tile.dim(), device="meta")

    bound = inspect.signature(run.func).bind(*run.args, **run.keywords)
    bound.arguments.update(function=add_probe, output_device="meta", pbar=None)
    return run.func(*bound.args, **bound.kwargs)


async def _execute_node(original: Callable, *args: Any, **kwargs: Any) -> Any:
    """Replaces execution.get_output_data, which calls a node once for each item of its input lists.

    The nodes of LIST_NODES are not coroutines, so no other node runs in this thread meanwhile.
    """
    node, lists = _find_node_and_lists(original, args, kwargs)
    deployment, probes = _find_list_probes(node, lists)
    with contextlib.nullcontext() if deployment is None else prefetch.expecting(deployment, probes):
        return await original(*args, **kwargs)


def _find_node_and_lists(original: Callable, args: tuple, kwargs: dict[str, Any]) -> tuple[Any, dict[str, list]]:
    """Returns None and no lists if the arguments have other names, as after another pack has wrapped the function."""
    given = {**dict(zip(inspect.signature(original).parameters, args)), **kwargs}
    return given.get("obj"), given.get("input_data_all") or {}


def _find_list_probes(node: Any, lists: dict[str, list]) -> tuple[Deployment | None, list[Probe]]:
    """Returns a deployment and a probe for each item, or None if the node is not rehearsed."""
    name = (node if inspect.isclass(node) else type(node)).__name__
    models = lists.get(LIST_NODES.get(name, ""), ())
    if len(models) != 1 or not all(lists.values()):
        return None, []
    count, function = max(map(len, lists.values())), getattr(node, "execute", None) or getattr(node, node.FUNCTION)
    if count < 2 or not is_comfyui_code(function) or inspect.iscoroutinefunction(function):
        return None, []
    items = [{key: values[min(i, len(values) - 1)] for key, values in lists.items()} for i in range(count)]
    return _find_deployment(models[0]), [Probe(functools.partial(function, **item)) for item in items]
