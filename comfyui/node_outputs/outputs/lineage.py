# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The key of a node. Data counts by its value, and an object by the inputs and effects of the nodes that made it."""

from __future__ import annotations

import hashlib
import math
import weakref
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple, TypedDict

import torch

from ..calls.digests import digest_tensor
from ..calls.keys import NoKey
from ..calls.results import MAX_ROUNDING

# These are relative to the largest value of a tensor's sample.
MAX_GPU_ROUNDING = 0.1  # Unequal GPUs may run a whole encoder in different 16-bit types.
MAX_WEIGHT_ROUNDING = 2**-6  # They may also store a weight in different 16-bit types.


class Part(TypedDict):
    """What one node adds to a key."""

    name: str  # The node's class.
    digest: str
    tensors: list[str]  # Their digests. A tensor that its process has freed has "".
    numbers: list[float]  # They may differ by rounding.
    limits: list[float]  # The largest difference of each number.


Key = list[Part]  # Each part follows those of its sources.
Digest = Callable[[torch.Tensor], str]  # It returns what digest_tensor returns.


class Sample(NamedTuple):
    values: list[float]
    is_inherited: bool  # An earlier node has made its tensor, perhaps on the GPU.


class Lineage:
    """The description of one run of a node. Large tensors are hashed only when a key needs them."""

    def __init__(self, name: str, sources: Iterable[Lineage] = ()) -> None:
        self.name = name
        self.sources = list(sources)
        self.has_pack_code: bool = any(source.has_pack_code for source in self.sources)
        self.items: list[Any] = []  # Scalars that must be equal.
        self.tensors: list[weakref.ref[torch.Tensor]] = []  # They must be equal too.
        self.kept: list[torch.Tensor] = []  # It keeps the small ones of those until they are hashed.
        self.numbers: list[float] = []
        self.samples: list[Sample] = []  # Of the tensors inside new objects.
        self.weights: list[list[float]] = []  # Samples of new models.
        self.has_used_gpu = False  # Only a child knows this, and its limits apply.
        self.obstacle = ""  # Why it has no description. It completes "because of".
        self._part: Part | None = None

    def make_key(self, digest: Digest = digest_tensor) -> Key:
        """Raises NoKey. Equal parts appear once, because one process may have run a node twice."""
        ordered: dict[Lineage, Part] = {}
        self._collect(ordered, digest)
        return list(
            {repr([part["digest"], part["tensors"], part["numbers"]]): part for part in ordered.values()}.values()
        )

    def _collect(self, ordered: dict[Lineage, Part], digest: Digest) -> None:
        if self.obstacle:
            raise NoKey(self.obstacle)
        for source in self.sources:
            if source not in ordered:
                source._collect(ordered, digest)
        if self._part is None:
            self._part = self._make_part([ordered[source]["digest"] for source in self.sources], digest)
            self.kept = []
        ordered[self] = self._part

    def _make_part(self, source_digests: list[str], digest: Digest) -> Part:
        described = [self.name, source_digests, self.items]
        tensors = ["" if (tensor := reference()) is None else digest(tensor) for reference in self.tensors]
        numbers = list(self.numbers)
        limits = [MAX_ROUNDING * abs(number) for number in numbers]
        samples = [(values, MAX_WEIGHT_ROUNDING) for values in self.weights]
        for values, is_inherited in self.samples:
            samples.append((values, MAX_GPU_ROUNDING if self.has_used_gpu or is_inherited else MAX_ROUNDING))
        for values, limit in samples:
            numbers += values
            limits += [limit * max(map(abs, values), default=0.0)] * len(values)
        of_items = hashlib.sha256(ascii(described).encode()).hexdigest()
        return {"name": self.name, "digest": of_items, "tensors": tensors, "numbers": numbers, "limits": limits}


class Traced(list[Any]):
    """The values of an output that holds objects. ComfyUI caches this list, and passes it to the next nodes."""

    lineage: Lineage
    proxy: Traced | None = None  # It is set in a child if ComfyUI has a proxy instead of these values.

    def __reduce_ex__(self, protocol: Any) -> Any:
        """A pack's deep copy of its input must not copy the lineage."""
        return list, (list(self),)


def trace(values: Iterable[Any], lineage: Lineage) -> Traced:
    traced = Traced(values)
    traced.lineage = lineage
    return traced


def of_adopted(key: Key, socket: int) -> Lineage:
    """Returns the lineage of a value that the child has made. key is the child's key of the node that made it."""
    lineage = Lineage(key[-1]["name"])
    lineage.items = [key, socket]
    return lineage


def find_difference(own: Key, of_child: Key) -> str:
    """Returns the class of the first node that differs between two keys, or ""."""
    for ours, theirs in zip(own, of_child):
        if ours["digest"] != theirs["digest"] or not _are_close(ours["numbers"], theirs["numbers"], theirs["limits"]):
            return ours["name"]
        if any(a and b and a != b for a, b in zip(ours["tensors"], theirs["tensors"])):
            return ours["name"]
    return "" if len(own) == len(of_child) else own[-1]["name"]


def _are_close(own: Sequence[float], other: Sequence[float], limits: Sequence[float]) -> bool:
    pairs = zip(own, other, limits)
    return len(own) == len(other) and all(repr(a) == repr(b) or abs(a - b) <= limit < math.inf for a, b, limit in pairs)
