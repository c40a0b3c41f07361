# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The interface of the automatic check, which the package checking implements on top of this one."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Any, Protocol

from ...prompts.graph import Link
from ..core.events import Check
from ..core.gpus import GPU, Household
from ..core.placement.routes import GroupDoubt
from ..core.queued import Queued
from ..core.workers.job import Job
from ..protocol.messages import CheckResult, JobRequest, KernelFault
from .job_data.requests import Payloads


class GroupChecks(Protocol):
    """The check of all GPUs together, which a video needs before it moves there for speed."""

    divides_videos: bool  # The dispatcher copies that setting here.

    def find_doubt(self, item: Queued, household: Household) -> GroupDoubt | None: ...

    def verify(self, item: Queued, node: str, household: Household, find_output: Callable[[Link], Any]) -> None:
        """Raises an error if the cluster must not compute a node. find_output reads ComfyUI's cache."""

    def refuse_failed(self, item: Queued, node: str, household: Household) -> None:
        """Is like verify, but accepts a model without an outcome."""

    def forget_failures(self) -> None: ...


class Checks(Protocol):
    """Any thread may call these methods. None is called under the dispatcher's lock."""

    @property
    def group(self) -> GroupChecks: ...

    def list_excluded(self, gpus: Sequence[GPU]) -> tuple[str, ...]:
        """Returns the names of the GPUs that have failed a check."""

    def list_due(self, household: Household, files: frozenset[str], with_workers: Collection[str]) -> list[Check]:
        """Returns the checks that are still to be made. files is Plan.files of the latest prompt.

        with_workers has the names of the GPUs that can have a worker. Only those are checked.
        """

    def complete_request(self, job: Job, request: JobRequest) -> tuple[JobRequest, Payloads] | None:
        """Turns the request of a check's workflow into that of the check. Returns None if it is no longer due."""

    def conclude(self, subject: object, result: CheckResult) -> None: ...

    def find_checked_code(self, gpu: str) -> str:
        """Returns KernelsChecked.code of a GPU's stored pass of the built-in check, or ""."""

    def conclude_built_in(self, gpu: str, code: str, fault: KernelFault | None) -> tuple[str, ...]:
        """Records an outcome of the built-in check. After a fault, it returns the names of all excluded GPUs."""

    def note_failure(self, subject: object, note: str) -> None:
        """Keeps a check from being listed again. It does nothing if that check has had a result."""

    def describe(self, household: Household, is_switch_on: bool) -> list[dict[str, Any]]:
        """Returns the tab's entry for each GPU."""

    def reset(self) -> None:
        """Allows new attempts, because ComfyUI loads its models again."""
