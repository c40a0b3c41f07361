# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Reads and sets the global settings of PyTorch that change the precision of a result.

A pack's node may change one for the whole process, and so for all later prompts. Settings that only choose among
kernels of one precision, such as cudnn.benchmark, depend on the hardware and are left out.
"""

from __future__ import annotations

import contextlib
import functools
import threading
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import torch

FP16_ACCUMULATION = "allow_fp16_accumulation"
MIXED = "mixed"  # PyTorch refuses to return a setting that its two interfaces for TF32 have set differently.


class _Setting(NamedTuple):
    read: Callable[[], Any]
    write: Callable[[Any], None]
    choices: tuple[Any, ...]


def _make_flag(owner: Any, name: str) -> _Setting:
    """An older PyTorch may lack the flag. It then counts as off."""
    return _Setting(lambda: getattr(owner, name, False), functools.partial(setattr, owner, name), (False, True))


_MATMUL_FLAGS = (FP16_ACCUMULATION, "allow_fp16_reduced_precision_reduction", "allow_bf16_reduced_precision_reduction")
_SETTINGS = {
    "default_dtype": _Setting(
        torch.get_default_dtype, torch.set_default_dtype, (torch.float32, torch.float64, torch.float16, torch.bfloat16)
    ),
    "float32_matmul_precision": _Setting(
        torch.get_float32_matmul_precision, torch.set_float32_matmul_precision, ("highest", "high", "medium")
    ),
    "cudnn.allow_tf32": _make_flag(torch.backends.cudnn, "allow_tf32"),
    **{name: _make_flag(torch.backends.cuda.matmul, name) for name in _MATMUL_FLAGS},
}


def read() -> dict[str, str]:
    """Returns the value of each setting as a text. Any thread may call it."""
    return {name: _read_text(setting) for name, setting in _SETTINGS.items()}


def write(wanted: Mapping[str, Any]) -> None:
    """Applies a result of read, perhaps from another PC. It skips each value that this PyTorch cannot take."""
    for name, setting in _SETTINGS.items():
        for choice in setting.choices:
            if wanted.get(name) == str(choice) != _read_text(setting):
                with contextlib.suppress(AttributeError):
                    setting.write(choice)


class BetweenNodes:
    """Hides the values that a node sets only while it runs, as some loaders do with the default dtype."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._running_nodes = 0  # Those of several prompts may overlap.
        self._snapshot: dict[str, str] = {}  # From the latest start or end of a node.

    def read(self) -> dict[str, str]:
        """Returns the present values, or the snapshot while a node runs. Any thread may call it."""
        with self._lock:
            return self._snapshot if self._running_nodes else read()

    @contextlib.contextmanager
    def running_node(self) -> Iterator[None]:
        """Surrounds a node, on ComfyUI's execution thread."""
        self._take_snapshot(1)
        try:
            yield
        finally:
            self._take_snapshot(-1)

    def _take_snapshot(self, added_nodes: int) -> None:
        with self._lock:
            self._snapshot = read()
            self._running_nodes += added_nodes


def has_fp16_accumulation() -> bool:
    return bool(_SETTINGS[FP16_ACCUMULATION].read())


def _read_text(setting: _Setting) -> str:
    try:
        return str(setting.read())
    except RuntimeError:
        return MIXED
