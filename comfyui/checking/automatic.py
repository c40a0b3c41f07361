# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The automatic check: a child repeats a kept forward on another GPU. lookahead's core chooses the moment."""

from __future__ import annotations

import dataclasses
import hashlib
import logging
import threading
import time
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

from ..lookahead.core import events
from ..lookahead.core.gpus import GPU, Household, Identity
from ..lookahead.core.queued import Queued
from ..lookahead.core.workers.job import Job
from ..lookahead.driver.job_data.requests import Payloads
from ..lookahead.protocol.messages import CheckResult, JobRequest, KernelFault
from ..prompts import plan
from . import model_changes, repeat, status, verdict
from .built_in import BuiltInChecks
from .group import GroupChecker
from .references import ModelFile, Reference, identify_file
from .store import Outcome, open_store
from .verdict import Verdict

log = logging.getLogger("distorch")

FORWARD_ID, REPEAT_ID = "distorch.forward", "distorch.repeat"  # of the nodes that a check adds to a job
DIRECT_SUFFIX = " direct"  # of a stored revision, because a direct child's check says nothing about the agent
MAX_ATTEMPTS = 64  # that are remembered


class Attempt(NamedTuple):
    """Identifies the checks that would have the same outcome."""

    gpu: Identity
    file: ModelFile
    setup: str  # See Reference.


@dataclasses.dataclass(eq=False)
class Check:
    """The subject of a check's job."""

    gpu: Identity
    gpu_name: str
    reference: Reference
    other_cause: str = ""
    is_equal: bool = False  # A child in ComfyUI's PC computes it with the same code, on the same model of GPU.
    has_result: bool = False

    @property
    def file(self) -> ModelFile:
        return _name_stored(self.reference.file)

    @property
    def attempt(self) -> Attempt:
        return Attempt(self.gpu, self.file, self.reference.setup)


@dataclasses.dataclass(frozen=True)
class _Kept:
    """The forwards of one workflow. Its dictionaries are by the name of a model file, and are never changed."""

    workflow: frozenset[str] = frozenset()  # Plan.files.
    files: dict[str, ModelFile] = dataclasses.field(default_factory=dict)
    references: dict[str, Reference] = dataclasses.field(default_factory=dict)
    obstacles: dict[str, str] = dataclasses.field(default_factory=dict)  # Why a file has no reference.


class Checker:
    """Implements lookahead's interface Checks.

    Its fields are replaced instead of changed, so that any thread can read them, and the store, without a lock. Only
    ComfyUI's execution thread replaces the kept forwards.
    """

    def __init__(self) -> None:
        self.group = GroupChecker()
        self._built_in = BuiltInChecks()
        self._kept = _Kept()
        self._household = Household()
        self._with_workers: frozenset[Identity] = frozenset()  # Only these GPUs are checked.
        self._attempts: dict[Attempt, str] = {}  # Why each has had no outcome.
        self._attempts_lock = threading.Lock()  # For replacing them.

    # The following methods are for capture.py.

    def wants_group_reference(self, item: Queued, node: str) -> bool:
        return self.group.wants_reference(item, node, self._household)

    def wants_reference(self, item: Queued, file: ModelFile, setup: str) -> bool:
        """Notes that a sampler uses a file. A kept forward is replaced only if it may not give an outcome."""
        kept = self._kept if item.plan.files == self._kept.workflow else _Kept(item.plan.files)
        references = {name: each for name, each in kept.references.items() if name != file.name or each.file == file}
        self._kept = dataclasses.replace(kept, files={**kept.files, file.name: file}, references=references)
        gpus = [gpu.identity for gpu in self._household.gpus]
        if gpus and not any(self._is_due(Attempt(gpu, _name_stored(file), setup)) for gpu in gpus):
            return False
        reference = references.get(file.name)
        if reference is None or reference.find_model() is None:
            return True
        has_failed = any(Attempt(gpu, _name_stored(file), reference.setup) in self._attempts for gpu in gpus)
        return reference.setup != setup and (bool(reference.other_cause) or has_failed)

    def keep(self, reference: Reference) -> None:
        name = reference.file.name
        references = {**self._kept.references, name: reference}
        obstacles = {other: text for other, text in self._kept.obstacles.items() if other != name}
        self._kept = dataclasses.replace(self._kept, references=references, obstacles=obstacles)

    def decline(self, file: ModelFile, obstacle: str) -> None:
        self._kept = dataclasses.replace(self._kept, obstacles={**self._kept.obstacles, file.name: obstacle})

    # The following methods are for the dispatcher.

    def reset(self) -> None:
        self._kept = dataclasses.replace(self._kept, references={})
        self._forget_attempts(lambda attempt: True)

    def list_excluded(self, gpus: Sequence[GPU]) -> tuple[str, ...]:
        return tuple(gpu.name for gpu in gpus if open_store().is_excluded(gpu))

    def list_due(
        self, household: Household, files: frozenset[str], with_workers: Collection[str]
    ) -> list[events.Check]:
        """A GPU that has left gets new attempts. Another workflow's model would evict the latest one from a GPU."""
        self._household = household
        checked = [gpu for gpu in household.usable if gpu.name in with_workers]
        self._with_workers = frozenset(gpu.identity for gpu in checked)
        usable = {gpu.identity for gpu in household.usable}
        self._forget_attempts(lambda attempt: attempt.gpu not in usable)
        kept = self._kept
        references = kept.references.values() if files == kept.workflow else ()
        checks = (Check(gpu.identity, gpu.name, reference) for gpu in checked for reference in references)
        return [events.Check(each.gpu_name, each.reference.item, each) for each in checks if self._is_due(each.attempt)]

    def complete_request(self, job: Job, request: JobRequest) -> tuple[JobRequest, Payloads] | None:
        check = _find_check(job.subject)
        if not self._is_due(check.attempt):
            return None
        reference = check.reference
        check.other_cause = _find_other_cause(reference)
        check.is_equal = not job.is_guest and job.has_equal_gpu
        digest = hashlib.sha256(reference.data).hexdigest()
        inputs = {"model": list(reference.link), "forward": [FORWARD_ID, 0]}
        added = {
            FORWARD_ID: {"class_type": plan.INPUT_NODE, "inputs": {"digest": digest}},
            REPEAT_ID: {"class_type": repeat.NODE, "inputs": inputs},
        }
        request["prompt"] = {**request["prompt"], **added}
        request["targets"] = [REPEAT_ID]
        request["sampled"] = [REPEAT_ID]
        return request, {digest: reference.data}

    def conclude(self, subject: object, result: CheckResult) -> None:
        check = _find_check(subject)
        check.has_result = True
        error = result["relative_error"]
        other_cause = check.other_cause or result["other_cause"]
        reference = check.reference
        limit = verdict.find_limit(reference.blocks, reference.arithmetic, check.is_equal)
        may_round_guidance = reference.has_rounded_guidance and not check.is_equal
        if not other_cause and may_round_guidance and verdict.is_within_guidance_rounding(error):
            other_cause = "the rounding of the guidance value"
        judgement = verdict.judge(error, bool(other_cause), limit)
        if judgement is Verdict.INCONCLUSIVE:
            note = (
                f"Its result {verdict.describe_error(error)}, but {other_cause} may be the cause. Look at its images."
            )
            self._note_attempt(check, note)
            return
        file = check.file
        outcome = Outcome(
            check.gpu, file.name, file.revision, "automatic", judgement is Verdict.PASSED, error, time.time()
        )
        open_store().record(outcome)
        if outcome.has_passed:
            log.info("distorch: %s passed the automatic check: %s", check.gpu_name, status.describe_outcome(outcome))
        else:
            log.warning(
                "distorch: %s is excluded (see the distorch tab): %s", check.gpu_name, status.describe_outcome(outcome)
            )

    def find_checked_code(self, gpu: str) -> str:
        listed = self._household.find(gpu)
        return "" if listed is None else self._built_in.find_checked_code(listed)

    def conclude_built_in(self, gpu: str, code: str, fault: KernelFault | None) -> tuple[str, ...]:
        """A faulty GPU that is no longer listed has no identity to store. Its next job repeats the check."""
        household = self._household
        if (listed := household.find(gpu)) is not None:
            self._built_in.conclude(listed, code, fault)
        return () if fault is None else (*self.list_excluded(household.gpus), *(() if listed else (gpu,)))

    def note_failure(self, subject: object, note: str) -> None:
        check = _find_check(subject)
        if not check.has_result:
            self._note_attempt(check, note)

    # The following methods are for the tab.

    def describe(self, household: Household, is_switch_on: bool) -> list[dict[str, Any]]:
        used = household.others if is_switch_on else ()
        return [entry for entry in map(self._describe_gpu, household.gpus) if entry["name"] in used or entry["actions"]]

    def act(self, name: str, action: str) -> bool:
        """Returns False if the tab does not offer that action for that GPU."""
        gpu = self._household.find(name)
        if gpu is None or all(offered["id"] != action for offered in self._describe_gpu(gpu)["actions"]):
            return False
        for identity in {outcome.pc for outcome in open_store().list_for_gpu(gpu)}:
            if action == status.AGAIN:
                open_store().forget_failures(identity)
            else:
                open_store().override(identity, action == status.USE)
        if action == status.AGAIN:
            self._forget_attempts(lambda attempt: attempt.gpu == gpu.identity)
        return True

    def _describe_gpu(self, gpu: GPU) -> dict[str, Any]:
        kept = self._kept
        identified = map(_name_stored, kept.files.values())
        unchecked_files = (file for file in identified if not _has_outcome(gpu.identity, file))
        unchecked = {file.name: self._explain(kept, gpu.identity, file) for file in unchecked_files}
        can_retry = any(attempt.gpu == gpu.identity and attempt.file.name in unchecked for attempt in self._attempts)
        entry = status.describe_gpu(gpu.name, open_store().list_for_gpu(gpu), list(kept.files), unchecked, can_retry)
        return {**entry, "lines": [*entry["lines"], *self._built_in.describe_images(gpu)]}

    def _explain(self, kept: _Kept, gpu: Identity, file: ModelFile) -> str:
        if gpu not in self._with_workers:
            return status.NEEDS_WORKER
        if (reference := kept.references.get(file.name)) is not None:
            return self._attempts.get(Attempt(gpu, file, reference.setup), status.WAITS_FOR_IDLE)
        if file.name in kept.obstacles:
            return f"It is not checked, because {kept.obstacles[file.name]}."
        return status.WAITS_FOR_PROMPT

    def _is_due(self, attempt: Attempt) -> bool:
        return attempt not in self._attempts and not _has_outcome(attempt.gpu, attempt.file)

    def _note_attempt(self, check: Check, note: str) -> None:
        with self._attempts_lock:
            self._attempts = dict([*self._attempts.items(), (check.attempt, note)][-MAX_ATTEMPTS:])
        log.info("distorch: %s stays unchecked for %s. %s", check.gpu_name, check.reference.file.name, note)

    def _forget_attempts(self, is_outdated: Callable[[Attempt], bool]) -> None:
        with self._attempts_lock:
            self._attempts = {attempt: note for attempt, note in self._attempts.items() if not is_outdated(attempt)}


def _find_check(subject: object) -> Check:
    assert isinstance(subject, Check)
    return subject


def _name_stored(file: ModelFile) -> ModelFile:
    """Returns a file as the outcome of a worker's check names it."""
    return file._replace(revision=file.revision + DIRECT_SUFFIX)


def _has_outcome(gpu: Identity, file: ModelFile) -> bool:
    return any(outcome.key == (gpu, *file, "automatic") for outcome in open_store().list_outcomes(gpu))


def _find_other_cause(reference: Reference) -> str:
    if identify_file(reference.file.name)[0] != reference.file:
        return "a change of the file since ComfyUI loaded it"
    if (model := reference.find_model()) is None:
        return "a change of the model that ComfyUI has unloaded since"
    return reference.other_cause or model_changes.find_replaced_code(model)
