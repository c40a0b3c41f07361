# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Makes ComfyUI build narrow models, and has what the cases of encoders, VAEs and other parts share."""

import asyncio
import contextlib
import functools
import inspect
import sys
from unittest import mock

import comfy.cli_args
import folder_paths
import harness
import nodes
import torch


@contextlib.contextmanager
def limiting(packages: tuple[str, ...], **limits):
    """Limits the constructor arguments of the packages' modules, and the fields of their configs, by name.

    A number is an upper bound, also for the items of a list. Any other limit replaces the value.
    """
    modules = [m for name, m in list(sys.modules.items()) if name.startswith(packages)]
    classes = {c for m in modules for c in vars(m).values() if inspect.isclass(c) and c.__module__ == m.__name__}
    with contextlib.ExitStack() as stack:
        for cls in classes:
            if issubclass(cls, torch.nn.Module) and "__init__" in vars(cls):
                stack.enter_context(mock.patch.object(cls, "__init__", _limit_arguments(cls.__init__, limits)))
        yield


def _limit_arguments(init, limits: dict):
    signature = inspect.signature(init)

    def limited(*args, **kwargs):
        bound = signature.bind(*args, **kwargs)
        bound.apply_defaults()
        bound.arguments.update({name: _limit(name, value, limits) for name, value in bound.arguments.items()})
        init(*bound.args, **bound.kwargs)

    return limited


def _limit(name, value, limits: dict):
    if isinstance(value, dict):
        return {key: _limit(key, item, limits) for key, item in value.items()}
    if name == "config" and hasattr(value, "__dict__"):
        vars(value).update({key: _limit(key, getattr(value, key), limits) for key in limits if hasattr(value, key)})
    if name not in limits or value is None:
        return value
    if not isinstance(limits[name], int):
        return limits[name]
    return [min(v, limits[name]) for v in value] if isinstance(value, (list, tuple)) else min(value, limits[name])


@functools.cache
def load_extra_nodes():
    for name in ("upscale_model", "model_patch", "sd3", "hunyuan", "lt_audio", "lt_upsampler"):
        asyncio.run(nodes.load_custom_node(f"{nodes.__file__.rpartition('nodes.py')[0]}comfy_extras/nodes_{name}.py"))


def run_node(name: str, **inputs):
    """Returns the first output of one of ComfyUI's nodes."""
    cls = nodes.NODE_CLASS_MAPPINGS[name]
    return getattr(cls(), cls.FUNCTION)(**inputs)[0]


def image(*shape, seed=0):
    return harness.noise(*shape, 3, seed=seed).sigmoid()


class Part(harness.Case):
    """A case in which both sides store text encoders in float16, as ComfyUI does by default."""

    packages: tuple[str, ...] = ()
    limits: dict = {}

    @contextlib.contextmanager
    def shrink(self):
        load_extra_nodes()
        folder_paths.cache_helper.clear()
        with limiting(self.packages, **self.limits), mock.patch.object(comfy.cli_args.args, "fp32_text_enc", False):
            yield
