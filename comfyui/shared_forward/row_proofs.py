# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Records which steps of a patched model have given the same results whole and divided by rows."""

from __future__ import annotations

import dataclasses
from collections.abc import Hashable

import torch

from ..lru import LRU

MAX_ERROR = 0.01  # Of a prediction in a 16-bit type. A row alone gets other kernels than a batch.
MAX_FLOAT32_ERROR = 1e-3
MAX_PROOFS = 256


@dataclasses.dataclass
class RowProof:
    """It covers one model with its patches, one schedule and one size. A patch may combine rows at a single step."""

    passed: set[Hashable] = dataclasses.field(default_factory=set)  # Each stands for one part of one step.
    required: frozenset[Hashable] | None = None  # The parts of all steps of the latest sampling that has ended.

    @property
    def is_complete(self) -> bool:
        """A later step could use state from a divided one, so no step is divided before all of them have passed."""
        return bool(self.required) and self.passed.issuperset(self.required or ())


class RowProofs:
    """The trials of one process. Only ComfyUI's execution thread uses it."""

    def __init__(self) -> None:
        self._proofs: LRU[Hashable, RowProof] = LRU(MAX_PROOFS)
        self._refusals: LRU[str, str] = LRU(MAX_PROOFS)

    def use(self, key: Hashable) -> RowProof:
        """Returns the proof for a key, which is empty at first."""
        proof = self._proofs[key] = self._proofs.get(key) or RowProof()
        return proof

    def refuse(self, model: str, clause: str) -> None:
        self._refusals[model] = self._refusals.get(model) or clause

    def explain_refusal(self, model: str) -> str:
        """Returns a clause on why a model has first failed a trial, or ""."""
        return self._refusals.use(model) or ""


def agree(x: torch.Tensor, whole: torch.Tensor, part: torch.Tensor, dtype: torch.dtype) -> bool:
    """Compares two denoised latents. The error is relative to the model's change of x, which is small in late steps."""
    limit = MAX_FLOAT32_ERROR if dtype is torch.float32 else MAX_ERROR
    error, change = ((each - whole).float().flatten(1).norm(dim=1) for each in (part, x))
    return bool((error <= limit * change).all())
