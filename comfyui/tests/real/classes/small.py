# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Makes ComfyUI build narrow models, and has what the cases of encoders, VAEs and other parts share."""

import asyncio
import contextlib
import functools
import inspect
import sys
import types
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


@contextlib.contextmanager
def rewriting(module: str, values: dict):
    """Narrows a module whose classes take no widths as arguments.

    A key that is a name replaces a global. A number or a tuple replaces that literal in the methods of the classes.
    A number must be at least 256, because Python compiles smaller literals into its instructions.
    """
    scope = vars(sys.modules[module]) if values else {}
    classes = [c for c in scope.values() if inspect.isclass(c) and c.__module__ == module]
    methods = {f: (f.__code__, f.__defaults__) for c in classes for f in vars(c).values() if inspect.isfunction(f)}
    with mock.patch.dict(scope, {name: value for name, value in values.items() if isinstance(name, str)}):
        try:
            for method, literals in methods.items():
                method.__code__, method.__defaults__ = _replace_literals(literals, values)
            yield
        finally:
            for method, literals in methods.items():
                method.__code__, method.__defaults__ = literals


def _replace_literals(literal, values: dict):
    if isinstance(literal, types.CodeType):
        return literal.replace(co_consts=_replace_literals(literal.co_consts, values))
    if isinstance(literal, tuple) and not any(literal == key for key in values):
        return tuple(_replace_literals(item, values) for item in literal)
    return values.get(literal, literal) if type(literal) in (int, tuple) else literal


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
