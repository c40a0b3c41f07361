# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The interfaces by which the recorder knows the modules that build on it, and by which its rewrites know it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Protocol

import torch

from .calls import Call
from .graph import GraphCache, Macro, Value


class Capture(Protocol):
    """Is told of every use of a real tensor during one call of a module. capture.py implements it."""

    def add_input(self, t: torch.Tensor, value: Value) -> None: ...
    def call_unwatched(self, function: Callable[..., None], *args: Any) -> None: ...
    def stop(self, failure: str = "") -> None: ...


class WeightFinder(Protocol):
    """Turns the real weights of other packs into weights of the graph. pack_weights.py implements it."""

    def find_operands(self, call: Call, tensors: Sequence[torch.Tensor]) -> dict[int, Value]: ...
    def follow(self, op: Any, args: Sequence[Any], out: Any) -> None: ...
    def record_layer(self, op: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any: ...
    def seal(self) -> None: ...


class ModuleCache(Protocol):
    """Replays the calls of modules that it has captured. reuse.py implements it."""

    graphs: GraphCache

    def call(self, active: Any, run: Any, module: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any: ...


class Recorder(Protocol):
    """The part of recorder.py's class that a rewrite may use."""

    capture: Capture | None

    def compute_from_values(self, op: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any: ...
    def copy(self, target: torch.Tensor, source: torch.Tensor) -> torch.Tensor: ...
    def dispatch(self, op: Any, args: Sequence[Any], kwargs: dict[str, Any] | None) -> Any: ...
    def enter(self, function: Callable, /, *args: Any, **kwargs: Any) -> Any: ...
    def move(self, t: Any, clone: Call) -> torch.Tensor: ...
    def read(self, t: torch.Tensor, reason: str) -> torch.Tensor: ...
    def record_macro(
        self, macro: Macro | None, function: Any, args: Sequence[Any], kwargs: dict[str, Any]
    ) -> tuple[list[torch.Tensor], Macro | None]: ...
