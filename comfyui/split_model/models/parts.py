# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Connects the text encoders, VAEs and other parts that ComfyUI's loaders built to their deployments.

The objects stay ComfyUI's own. Only the methods of their PyTorch modules are wrapped. Clones and copies share those
modules, so every node that takes such an object works with it.
"""

from __future__ import annotations

import functools
import logging
from typing import Any

import comfy.model_management
import torch

from ...comfy_internals.host import call_cache, entries
from ...comfy_internals.host.entries import Runner
from ...errors import NeedsLocalModel, for_comfyui, shown
from .. import recording
from ..deferred import loops, prefetch
from ..recording import loading
from ..recording.deployment import Deployment, NoRoom
from ..weights import merging
from . import vae_batches
from .part_patcher import MERGER, PartPatcher

log = logging.getLogger("distorch")

# Nodes also call submodules, such as a VAE's decoder or a text encoder's clip_l.transformer.
WRAPPED_DEPTH = 2


def connect_clip(clip: Any, deployment: Deployment) -> None:
    _adopt(clip.patcher, deployment)
    _wrap_methods(clip.cond_stage_model, functools.partial(_run, deployment))


def connect_vae(vae: Any, deployment: Deployment) -> None:
    if vae.first_stage_model is None:
        return  # a checkpoint without a VAE, which ComfyUI reports when it is used
    _adopt(vae.patcher, deployment)
    # With chunked I/O, the uninitialised output buffer would be uploaded as an input.
    vae.first_stage_model.comfy_has_chunked_io = False
    _wrap_methods(vae.first_stage_model, functools.partial(_run_or_tile, deployment))
    loops.connect(vae.patcher.model, deployment)
    _subclass_vae(vae, deployment)


def _subclass_vae(vae: Any, deployment: Deployment) -> None:
    """Gives a VAE the methods that size its batches and tiles for the cluster, and send them ahead."""
    stock = type(vae)

    @shown
    def decode(self: Any, samples_in: Any, *args: Any, **kwargs: Any) -> Any:
        # The memory decides the size of a video's tiles.
        with loading.assuming_memory(functools.partial(vae_batches.largest_memory, deployment)):
            return vae_batches.run(deployment, self, stock, "decode", samples_in, *args, **kwargs)

    @shown
    def encode(self: Any, pixel_samples: Any, *args: Any, **kwargs: Any) -> Any:
        return vae_batches.run(deployment, self, stock, "encode", pixel_samples, *args, **kwargs)

    def tiled(name: str) -> Runner:
        return lambda self, *args, **kwargs: loops.run_passes(self, getattr(stock, name), *args, **kwargs)

    def clone(self: Any, *args: Any, **kwargs: Any) -> Any:
        twin = stock.clone(self, *args, **kwargs)
        if not isinstance(twin, type(self)):  # ComfyUI's method returns its own class
            _subclass_vae(twin, deployment)
        return twin

    # Both run the original class's method several times, also in rehearsals, whose results must not be cached.
    methods = {
        "decode": call_cache.intercept("VAE.decode", decode),
        "encode": call_cache.intercept("VAE.encode", encode),
    }
    if hasattr(stock, "clone"):
        methods["clone"] = clone
    vae.__class__ = type(stock.__name__, (stock,), {**methods, **{name: tiled(name) for name in loops.TILED_METHODS}})


def connect_clip_vision(vision: Any, deployment: Deployment) -> None:
    for patcher in filter(None, (vision.patcher, getattr(vision, "naf", None))):
        _adopt(patcher, deployment)
        _wrap_methods(patcher.model, functools.partial(_run, deployment))


def connect_upscaler(upscaler: Any, deployment: Deployment) -> None:
    _adopt(upscaler.patcher, deployment)
    _wrap_methods(upscaler.model, functools.partial(_run_or_tile, deployment))
    loops.connect(upscaler.patcher.model, deployment)


def connect_latent_upscaler(upscaler: Any, deployment: Deployment) -> None:
    patcher = getattr(upscaler, "patcher", upscaler)  # LTX's upscaler is a patcher, and HunyuanVideo's has one
    _adopt(patcher, deployment)
    _wrap_methods(patcher.model, functools.partial(_run, deployment))


def connect_controlnet(control: Any, deployment: Deployment) -> None:
    """A ControlNet joins the graph of a MODEL of the cluster, unless it was placed by hand."""
    is_placed = _is_placed(deployment)
    if hasattr(control, "control_weights"):
        return _connect_control_lora(control, is_placed)
    if hasattr(control, "t2i_model"):
        module = control.t2i_model
    else:
        module = control.control_model
        _adopt(control.control_model_wrapped, deployment, comfy.model_management.get_torch_device())
    _wrap_methods(module, functools.partial(_run if is_placed else _join_or_run, deployment))


def _connect_control_lora(control: Any, is_placed: bool) -> None:
    """A Control-LoRA builds its module from the MODEL's weights at each sampling."""
    if is_placed:
        log.warning("distorch: a Control-LoRA uses the MODEL's weights and placement, so its own placement is ignored")
    stock = type(control)

    def copy(self: Any) -> Any:
        twin = stock.copy(self)
        twin.__class__ = type(self)
        return twin

    @shown
    def pre_run(self: Any, model: Any, *args: Any) -> None:
        if not any(map(recording.is_remote, model.diffusion_model.parameters())):
            raise NeedsLocalModel(
                "a Control-LoRA on the cluster needs the weights of a MODEL on the cluster: use a distorch loader for "
                "the MODEL too, or load the model with ComfyUI's own loader"
            )
        stock.pre_run(self, model, *args)

    control.__class__ = type(stock.__name__, (stock,), {"copy": copy, "pre_run": pre_run})


def connect_model_patch(patcher: Any, deployment: Deployment) -> None:
    """A model patch runs between the blocks of a MODEL, and calls any of its own submodules there."""
    if _is_placed(deployment):
        log.info(
            "distorch: the placement of a model patch applies only with a local MODEL. With a MODEL of the cluster, "
            "the patch runs between that model's blocks and is placed with them"
        )
    _adopt(patcher, deployment, comfy.model_management.get_torch_device())
    for module in patcher.model.modules():
        _wrap_methods(module, functools.partial(_join_or_run, deployment), depth=0)


def _is_placed(deployment: Deployment) -> bool:
    return any(key in deployment.target.wanted for key in ("allocation", "virtual_vram"))


def _adopt(patcher: Any, deployment: Deployment, device: torch.device | None = None) -> None:
    """device is the one that the module's inputs are on, if that is not the CPU. Weights only take its name."""
    patcher.__class__ = PartPatcher
    patcher.set_attachments(MERGER, merging.Merger(deployment))
    patcher.cached_patcher_init = None  # it would open the cluster's path as a local file
    if device is not None:
        patcher.load_device = device


def _wrap_methods(module: torch.nn.Module, run: Runner, depth: int = WRAPPED_DEPTH) -> None:
    """Sends the public methods of a module, and of its submodules down to a depth, through a runner."""
    is_container = type(module).__module__ == torch.nn.ModuleList.__module__  # its other methods compute nothing
    for name in ["forward"] if is_container else entries.list_public_methods(type(module)):
        entries.divert(module, name, run)
    for child in module.children() if depth else ():
        _wrap_methods(child, run, depth - 1)


@shown
def _run(deployment: Deployment, function: Any, /, *args: Any, **kwargs: Any) -> Any:
    return recording.call(deployment, function, *args, **kwargs)


def _join_or_run(deployment: Deployment, function: Any, /, *args: Any, **kwargs: Any) -> Any:
    return function(*args, **kwargs) if recording.is_recording() else _run(deployment, function, *args, **kwargs)


@shown
def _run_or_tile(deployment: Deployment, function: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Reports a graph that fits nowhere as ComfyUI's out-of-memory error, after which ComfyUI uses smaller tiles."""
    if not recording.is_recording():
        vae_batches.note_call(deployment, args)
    try:
        return prefetch.call(deployment, function, *args, **kwargs)
    except NoRoom as e:
        log.info("distorch: %s", e)
        vae_batches.note_call(deployment, args, fits=False)
        raise for_comfyui(e, comfy.model_management.OOM_EXCEPTION) from None
