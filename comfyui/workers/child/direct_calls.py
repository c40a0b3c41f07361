# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Runs the nodes of a worker, and rejects those that ComfyUI's own GPU would compute differently."""

from __future__ import annotations

import contextlib
import functools
import logging
import types
from collections.abc import Callable, Iterator
from typing import Any

import comfy.sd
import torch

from ...comfy_internals.host import speed
from ...node_outputs.calls import model_state
from ...node_outputs.calls.model_state import COMPILE_WRAPPER
from ...node_outputs.outputs import description
from .noise import NoiseSupply

UNTILED_METHODS = ("VAE.decode", "VAE.encode")
ATTENTION_FILE = "attention.py"  # It is in comfy.ldm.modules.


class TiledFallback(RuntimeError):
    def __init__(self) -> None:
        super().__init__("the VAE needs tiles on that GPU for lack of memory, and tiles change the image")


def describe_traced_options(guider: Any) -> str:
    """Returns the options that torch.compile may build into a sampling's graphs, or "" if its model is not compiled.

    ComfyUI removes the guards on transformer_options. So a graph that was traced with other options would silently
    apply those, and a child must discard its graphs when this text changes.
    """
    patcher = guider.model_patcher
    has_compiled_patch = any(speed.uncompiled(each) is not each for each in patcher.object_patches.values())
    if not has_compiled_patch and COMPILE_WRAPPER not in model_state.read_state(patcher):
        return ""
    options = [patcher.model_options, patcher.wrappers, patcher.callbacks, vars(guider).get("model_options")]
    return description.describe_state([type(guider), options])


class _KernelErrors(logging.Handler):
    """ComfyUI only logs the failure of a quantised attention kernel, and continues with an unquantised one."""

    def __init__(self) -> None:
        super().__init__(logging.ERROR)
        self.first = ""

    def emit(self, record: logging.LogRecord) -> None:
        if record.filename == ATTENTION_FILE:
            self.first = self.first or record.getMessage()


class DirectCalls:
    """Only the thread that executes nodes uses it."""

    def __init__(self, noise: NoiseSupply, take_denial: Callable[[], str]) -> None:
        """take_denial returns and forgets the latest action that the confinement has denied."""
        self.noise = noise
        self._take_denial = take_denial
        self._forbids_tiles = False
        self._traced_options = ""  # Those of the latest compiled sampling.
        self._guard_class(comfy.sd.VAE)

    def _guard_class(self, cls: type) -> None:
        """ComfyUI has a method for tiles for each kind of latent, and adds further ones."""
        for name, method in list(vars(cls).items()):
            if "tiled" in name and isinstance(method, types.FunctionType):
                setattr(cls, name, self._guard_tiles(method))

    def _guard_tiles(self, method: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(method)
        def call_unless_fallback(*args: Any, **kwargs: Any) -> Any:
            if self._forbids_tiles:
                raise TiledFallback
            return method(*args, **kwargs)

        return call_unless_fallback

    @contextlib.contextmanager
    def calling(self, method: str, traced_options: str = "") -> Iterator[None]:
        """Surrounds a call. traced_options describes the options of a compiled model, and is otherwise empty."""
        if traced_options and traced_options != self._traced_options:
            torch.compiler.reset()
            self._traced_options = traced_options
        self._forbids_tiles = method in UNTILED_METHODS
        try:
            yield
        finally:
            self._forbids_tiles = False

    @contextlib.contextmanager
    def running(
        self, method: str = "", traced_options: str = "", has_same_noise: bool = False
    ) -> Iterator[Callable[[], None]]:
        """Surrounds a call or a node. Raises an error if its result must not be used, even if it has succeeded.

        has_same_noise tells that this GPU draws the random numbers of ComfyUI's by itself. It yields the same check,
        for a call that sends results before its end.
        """
        errors = _KernelErrors()
        logging.getLogger().addHandler(errors)
        noise = contextlib.nullcontext() if has_same_noise else self.noise.supplying()
        try:
            with self.calling(method, traced_options), noise:
                yield functools.partial(self._check_errors, errors)
        except Exception:
            self._check_denial()
            raise
        finally:
            logging.getLogger().removeHandler(errors)
        self._check_errors(errors)

    def _check_errors(self, errors: _KernelErrors) -> None:
        self._check_denial()
        if errors.first:
            raise RuntimeError(f"ComfyUI's attention kernel does not work on that GPU ({errors.first})")

    def _check_denial(self) -> None:
        if denial := self._take_denial():
            raise PermissionError(f"it {denial}, which only ComfyUI may do")
