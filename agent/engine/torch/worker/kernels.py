# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0
"""The registry of fused kernels. Their roles and names are those of the Go package internal/kernels.

A module registers a loader for each of its kernels. A loader imports the kernel's library from the user's Python, so
nothing is imported before a trial or a program asks for the kernel.
"""

import contextlib
import functools
import importlib
import importlib.metadata
import inspect
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch

# Triton has another package name on each platform.
LIBRARIES = (
    "comfy-kitchen", "triton", "triton-windows", "triton-rocm", "triton-xpu", "pytorch-triton", "pytorch-triton-rocm",
    "pytorch-triton-xpu",
)  # fmt: skip
KITCHEN_OLDEST = (0, 2, 31)
KITCHEN_CUDA = 13  # the major version that its CUDA back end is built for


class UnavailableError(Exception):
    """A kernel cannot run on a device. The message gives the reason and the fix."""


@dataclass(frozen=True)
class Kernel:
    """A loaded kernel. Each role has a subclass with its functions."""

    library: str  # names the code that runs, for the numerics class: "comfy-kitchen-0.2.40-cuda"
    row_alignment: int  # a token share must begin at a multiple of this many rows


Loader = Callable[[torch.device], Kernel]
LOADERS: dict[tuple[str, str], Loader] = {}
LOADED: dict[tuple[str, str, torch.device], Kernel] = {}


def register(role: str, name: str) -> Callable[[Loader], Loader]:
    """Returns a decorator that registers the loader of a kernel."""

    def add(loader: Loader) -> Loader:
        LOADERS[role, name] = loader
        return loader

    return add


def load(role: str, name: str, device: torch.device) -> Kernel:
    """Returns a kernel for a device, or raises UnavailableError."""
    if (role, name) not in LOADERS:
        raise UnavailableError(f"this worker has no kernel {role}={name}; update distorch on this machine")
    if (role, name, device) not in LOADED:
        LOADED[role, name, device] = LOADERS[role, name](device)
    return LOADED[role, name, device]


def load_set(text: str, device: torch.device) -> dict[str, Kernel]:
    """Returns the kernels of a set such as "attention=int8,int8=kitchen", by role."""
    pairs = [item.split("=", 1) for item in text.split(",") if item]
    return {role: load(role, name, device) for role, name in pairs}


def installed_libraries() -> str:
    """Returns the versions of the installed packages that provide kernels, without importing them."""
    found = []
    for name in LIBRARIES:
        with contextlib.suppress(importlib.metadata.PackageNotFoundError):
            found.append(f"{name} {importlib.metadata.version(name)}")
    return ", ".join(found)


@functools.cache
def import_kitchen() -> tuple[Any, str]:
    """Returns the module comfy_kitchen and the version that was installed when it was imported."""
    try:
        return importlib.import_module("comfy_kitchen"), importlib.metadata.version("comfy-kitchen")
    except Exception as err:  # It fails in other ways too, for example with an older PyTorch.
        raise UnavailableError(
            f"cannot import comfy-kitchen ({err}); let distorch use ComfyUI's Python, which has it"
        ) from err


def kitchen_backend(device: torch.device) -> str:
    """Returns the name of comfy-kitchen's back end for a device."""
    if device.type != "cuda":
        return "eager"
    if torch.version.hip:
        return "hip"
    if int(str(torch.version.cuda).partition(".")[0]) < KITCHEN_CUDA:  # ComfyUI disables the back end then
        raise UnavailableError(
            f"comfy-kitchen's kernels need a PyTorch for CUDA {KITCHEN_CUDA}, "
            f"and this one is for CUDA {torch.version.cuda}; update ComfyUI's PyTorch"
        )
    return "cuda"


def kitchen_function(name: str, device: torch.device, keywords: Sequence[str] = ()) -> tuple[Callable[..., Any], str]:
    """Returns a function of comfy-kitchen's own back end for the device, and the library's name for the class.

    The package's public functions fall back to a slow back end without an error. The function that is returned here
    belongs to one back end, and so cannot. It has parameters with the given keywords.
    """
    kitchen, version = import_kitchen()
    if tuple(int(n) for n in re.findall(r"\d+", version)[:3]) < KITCHEN_OLDEST:
        oldest = ".".join(map(str, KITCHEN_OLDEST))
        raise UnavailableError(f"comfy-kitchen {version} is older than {oldest}; update ComfyUI")
    backend = kitchen_backend(device)
    try:
        function = kitchen.registry.get_implementation(name, backend=backend)
    except Exception as err:  # Its exception types differ between versions.
        raise UnavailableError(
            f"comfy-kitchen {version} has no {name} in its {backend} back end ({err}); update ComfyUI"
        ) from err
    if backend != "eager" and ".eager" in getattr(function, "__module__", ""):
        raise UnavailableError(f"comfy-kitchen {version} falls back to its eager back end for {name}; update ComfyUI")
    if keywords and (missing := [k for k in keywords if k not in inspect.signature(function).parameters]):
        raise UnavailableError(
            f"{name} of comfy-kitchen {version} has no parameter {missing[0]}; update distorch on this machine"
        )
    return function, f"comfy-kitchen-{version}-{backend}"
