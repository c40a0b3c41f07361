# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The interface of the automatic check, which the package checking implements on top of this one."""

from __future__ import annotations

from collections.abc import Collection, Container, Mapping, Sequence
from typing import Any, Protocol

from ..scheduler.gpus import GPU, Household
from ..scheduler.queued import Queued
from ..scheduler.workers.job import Job, Reference, Teams
from .processes.repeats import Repeat
from .protocol.messages import KernelFault


class StoredProofs(Protocol):
    """What has been proven about versions of ComfyUI: by guests that have another one, and by the smoke test.

    A pair identifies the sources of two ComfyUIs, and a key is a Plan.version_key or lists proven or refused lines.
    For the smoke test, they identify ComfyUI's executor with its adapter, and a step.
    """

    def list_keys(self, pair: str) -> frozenset[str]: ...

    def add(self, pair: str, key: str) -> None: ...

    def remove(self, pairs: Container[str], keys: Container[str]) -> None: ...


class Checks(Protocol):
    """Any thread may call these methods. None is called under the dispatcher's lock."""

    @property
    def proofs(self) -> StoredProofs: ...

    def list_excluded(self, gpus: Sequence[GPU]) -> tuple[str, ...]:
        """Returns the names of the GPUs that have failed a check."""

    def note_workflow(self, item: Queued, teams: Teams = ()) -> bool:
        """Is called before ComfyUI's own models compute a prompt. Returns whether a GPU is due for its spot check."""

    def note_prompt(self, item: Queued) -> None:
        """Is called at each prompt's turn, because its images may stem from an earlier prompt's divided steps."""

    def note_division(self, item: Queued) -> None:
        """Is called at a sampler's first divided step, so that a failed check can name that prompt's images."""

    def note_results(self, item: Queued, outputs: Mapping[str, Any], is_restarting: bool = False) -> None:
        """Is called when a run of a prompt has ended, with that run's outputs for ComfyUI's history."""

    def take_wrong_dividers(self) -> set[str]:
        """Returns a member of each team whose division has been found wrong since the previous call."""

    def explain_wrong_division(self, item: Queued) -> str:
        """Returns a clause if a spot check has found a prompt's division by tokens wrong, or ""."""

    def find_block_limit(self, unequal_fraction: float, patcher: Any, options: dict[str, Any]) -> float:
        """Returns the largest relative L2 error that rounding explains in one block. See Team.find_unequal_fraction."""

    def describe_model(self, patcher: Any, conditions: list[Any], options: dict[str, Any]) -> object:
        """Returns what conclude must know about ComfyUI's MODEL. It is called during a reference's first forward."""

    def list_unchecked(
        self, household: Household, with_workers: Collection[str], reference: Reference | None
    ) -> frozenset[str]:
        """Returns the GPUs that are due for a spot check. with_workers has the GPUs that can have a worker."""

    def conclude(self, job: Job, repeat: Repeat, has_other_version: bool) -> tuple[str, ...]:
        """Records the outcome of a repeat. A partial one can only fail. Returns the names of all excluded GPUs."""

    def find_checked_code(self, gpu: str) -> str:
        """Returns KernelsChecked.code of a GPU's stored pass of the built-in check, or ""."""

    def conclude_built_in(self, gpu: str, code: str, fault: KernelFault | None) -> tuple[str, ...]:
        """Records an outcome of the built-in check. After a fault, it returns the names of all excluded GPUs."""

    def note_failure(self, job: Job, note: str) -> None:
        """Keeps a check from being listed again."""

    def describe(self, household: Household, is_switch_on: bool) -> list[dict[str, Any]]:
        """Returns the tab's entry for each GPU."""

    def reset(self) -> None:
        """Allows new attempts, because ComfyUI loads its models again."""
