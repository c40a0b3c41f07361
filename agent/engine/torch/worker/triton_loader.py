# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0
"""Loads Triton and the modules with its kernels on demand. The agent sends those modules as text."""

import functools
import importlib
import linecache
import os
import sys
import types
from typing import Any

import kernels
import torch


def is_interpreted() -> bool:
    return os.environ.get("TRITON_INTERPRET") == "1"


def import_triton(device: torch.device) -> str:
    """Returns the library's name for the numerics class, or raises kernels.UnavailableError."""
    if device.type not in ("cuda", "xpu") and not is_interpreted():
        raise kernels.UnavailableError("Triton needs an NVIDIA, AMD or Intel GPU, and a PyTorch that is built for it")
    try:
        triton = importlib.import_module("triton")
    except ImportError as err:
        package = "triton-windows" if sys.platform == "win32" else "triton"
        raise kernels.UnavailableError(
            f"cannot import Triton ({err}); add {package} to ~/distorch-python, in the version for its PyTorch"
        ) from err
    return f"triton-{triton.__version__}" + ("-interpreter" if is_interpreted() else "")


@functools.cache
def load_module(name: str) -> Any:
    """Executes a module. Triton reads a kernel's source through linecache, where it is registered."""
    text = importlib.import_module(name + "_source").TEXT
    module = types.ModuleType(name)
    module.__file__ = f"<distorch {name}.py>"
    linecache.cache[module.__file__] = (len(text), None, text.splitlines(keepends=True), module.__file__)
    sys.modules[name] = module
    exec(compile(text, module.__file__, "exec"), vars(module))
    return module
