# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Records which steps of a patched model have given the same results whole and divided by rows."""

from __future__ import annotations

import collections
import dataclasses
import functools
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch

from ..comfy_internals.host.json_file import JsonFile
from ..lru import LRU

MAX_ERROR = 0.01  # Of a prediction in a 16-bit type. A row alone gets other kernels than a batch.
MAX_FLOAT32_ERROR = 1e-3
LOCAL_SIDE = 8  # An area of the latent with this side may have LOCAL_FACTOR times that error.
LOCAL_FACTOR = 2
# An error with this cosine to the difference of two rows may have only ALIGNED_FRACTION of the limit. Rounding reaches
# at most 0.71, if the rows differ only by their own rounding.
MIXING_COSINE = 0.8
ALIGNED_FRACTION = 0.1
MAX_PROOFS = 256
MAX_STORED_PROOFS = 64
MAX_UNREAD_PROOFS = 16  # Only so many keep their unread verdicts. Many settings are used for a single Run.
MAX_VERDICT_BYTES = 16 << 20  # Another PC may send a message of any size.
FILE = JsonFile("distorch-trials.json", "the trials of patches")  # It has only digests and the names of variables.


class TriedStep(NamedTuple):
    digest: str
    # The digests of the packs' variables that were equal in ComfyUI and a partner. It grows until the sampling ends.
    equal_variables: Mapping[str, str]


class UnreadVerdict(NamedTuple):
    step: TriedStep
    is_from_guest: bool
    body: bytes  # An encoded steps.Verdict.


@dataclasses.dataclass
class RowProof:
    """It covers one model with its patches, one schedule and one size. A patch may combine rows at a single step."""

    passed: set[str] = dataclasses.field(default_factory=set)  # Each is the digest of one step.
    required: frozenset[str] | None = None  # All steps of the latest sampling that has ended.
    variables: dict[str, str] = dataclasses.field(default_factory=dict)  # The digest of each one that a step has read.
    # A child's thread appends to it, also after the prompt has ended. The next step with this proof reads it.
    unread: collections.deque[UnreadVerdict] = dataclasses.field(default_factory=collections.deque)

    def collect(self, step: TriedStep, is_from_guest: bool, body: bytes) -> None:
        """Keeps a verdict. An oversized one becomes unreadable. Any thread may call it."""
        self.unread.append(UnreadVerdict(step, is_from_guest, body if len(body) <= MAX_VERDICT_BYTES else b""))

    def note_variables(self, read: Mapping[str, str]) -> None:
        """Begins again if a step has read another value than in its trial, because that may change the patch."""
        if any(self.variables.get(label, digest) != digest for label, digest in read.items()):
            self.passed.clear()
            self.variables.clear()
            self.required = None
        self.variables.update(read)

    @property
    def is_complete(self) -> bool:
        """A later step could use state from a divided one, so no step is divided before all of them have passed."""
        return bool(self.required) and self.passed.issuperset(self.required or ())


class RowProofs:
    """Only ComfyUI's execution thread uses it. Complete proofs are stored, so that a picked image repeats later."""

    def __init__(self) -> None:
        self._refusals: LRU[str, str] = LRU(MAX_PROOFS)

    @functools.cached_property
    def _proofs(self) -> LRU[str, RowProof]:
        return FILE.read(_parse) or LRU(MAX_PROOFS)

    def use(self, key: str) -> RowProof:
        """Returns the proof for a digest, which is empty at first."""
        proof = self._proofs[key] = self._proofs.get(key) or RowProof()
        for earlier in [each for each in self._proofs.values() if each.unread][:-MAX_UNREAD_PROOFS]:
            earlier.unread.clear()
        return proof

    def save(self) -> None:
        complete = [item for item in self._proofs.items() if item[1].is_complete][-MAX_STORED_PROOFS:]
        FILE.write({"proofs": {key: [sorted(proof.required or ()), proof.variables] for key, proof in complete}})

    def refuse(self, model: str, clause: str) -> None:
        self._refusals[model] = self._refusals.get(model) or clause

    def explain_refusal(self, model: str) -> str:
        """Returns a clause on why a model has first failed a trial, or ""."""
        return self._refusals.use(model) or ""


def _parse(content: Any) -> LRU[str, RowProof]:
    proofs: LRU[str, RowProof] = LRU(MAX_PROOFS)
    for key, (steps, variables) in content["proofs"].items():
        proofs[key] = RowProof(set(steps), frozenset(steps), dict(variables))
    return proofs


def judge_step(
    x: torch.Tensor, whole: Sequence[torch.Tensor], alone: Mapping[int, torch.Tensor], dtype: torch.dtype
) -> bool:
    """Returns whether a step's outputs are equal but for rounding. The keys of alone are indexes into whole."""
    for index, part in alone.items():
        compared = x.to(part.device), whole[index].to(part.device), part
        others = (whole[each].to(part.device) for each in alone if each != index)
        if not agree(*compared, dtype) or any(is_mixed(*compared, other, dtype) for other in others):
            return False
    return True


def agree(x: torch.Tensor, whole: torch.Tensor, part: torch.Tensor, dtype: torch.dtype) -> bool:
    """Compares two denoised latents. The error is relative to the model's change of x, which is small in late steps."""
    limit = _find_limit(dtype)
    error, change = ((each - whole).float().square().mean(1) for each in (part, x))
    bound = limit**2 * change.reshape(len(change), -1).mean(1)
    rows = error.reshape(len(error), -1, *(error.shape[-2:] if error.dim() > 2 else (1, error[0].numel())))
    window = [min(side, LOCAL_SIDE if error.dim() > 2 else LOCAL_SIDE**2) for side in rows.shape[-2:]]
    local = torch.nn.functional.avg_pool2d(rows, window, ceil_mode=True).flatten(1).amax(1)
    return bool(((rows.flatten(1).mean(1) <= bound) & (local <= LOCAL_FACTOR**2 * bound)).all())


def is_mixed(x: torch.Tensor, whole: torch.Tensor, part: torch.Tensor, other: torch.Tensor, dtype: torch.dtype) -> bool:
    """Returns whether the error of a part lies along the difference to other, the whole step's other condition.

    Guidance amplifies that difference, which can be smaller than the limit of agree. Rounding has no such direction.
    Mixing of less than 4/3 of the rounding is not found.
    """
    error, change, difference = ((each - whole).float().flatten(1) for each in (part, x, other))
    error_norm = error.norm(dim=1)
    is_aligned = (error * difference).sum(1).abs() > MIXING_COSINE * error_norm * difference.norm(dim=1)
    return bool((is_aligned & (error_norm > ALIGNED_FRACTION * _find_limit(dtype) * change.norm(dim=1))).any())


def _find_limit(dtype: torch.dtype) -> float:
    return MAX_FLOAT32_ERROR if dtype is torch.float32 else MAX_ERROR
