# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Remembers the checks that each GPU's worker has passed, and how its code differs from ComfyUI's.

A pass of the built-in prompt lasts until ComfyUI ends, because a new ComfyUI, driver or pack needs a restart. It also
ends when the GPU's hardware, driver or software changes, when the children get other packs, and when a child cannot
start.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from ...prompts import graph
from ...prompts.plan import Plan, WorkerKind
from ...prompts.sockets import TENSOR_TYPES
from ..gpus import GPU, Identity
from ..options import Permissions
from ..workers.job import Reference

PLAN = Plan()  # The plan of the built-in prompt.

Subject = tuple[Identity, Permissions]


class GuestVersion(NamedTuple):
    number: str  # Such as "0.29.0". It may equal ComfyUI's, because the sources decide.
    proven: frozenset[str]  # Each Plan.version_key that it has repeated exactly, with or without its numbers.
    proven_within_rounding: frozenset[str]  # The same for repeats on GPUs that differ from ComfyUI's.

    def has_proven(self, key: str, has_equal_gpu: bool) -> bool:
        return any(self.has_proven_key(each, has_equal_gpu) for each in (key, omit_numbers(key)))

    def has_proven_key(self, key: str, has_equal_gpu: bool) -> bool:
        return key in self.proven or not has_equal_gpu and key in self.proven_within_rounding


def omit_numbers(key: str) -> str:
    """Returns the part of a Plan.version_key that is equal for all numbers."""
    return key.partition(" ")[0]


class Replacements(NamedTuple):
    """The functions that the node packs of a worker and of ComfyUI have replaced differently."""

    labels: tuple[str, ...]
    digest: str  # Of both sides' replacements.
    may_read_texts: bool

    def name_proof(self, plan: Plan, worker: WorkerKind) -> str:
        """Returns a digest of all that such a function could branch on, except seeds and tensors.

        It returns "" if no check can cover the plan, because an impure node supplies such a value.
        """
        job = plan.find_job(worker)
        covered = plan.find_job(WorkerKind.CONSENTING)
        if job is None or covered is None or not plan.version_key:
            return ""
        constants = []
        for node in filter(job.runs, job.child_prompt):
            value = job.child_prompt[node]
            links = graph.links(value)
            for name, (source, socket) in links.items():
                kind = next(iter(plan.classes[source].outputs[socket:]), "*")
                is_free = kind in TENSOR_TYPES or "seed" in name.lower() or kind == "STRING" and not self.may_read_texts
                if source in job.inputs and not is_free:
                    return ""
            is_in_key = covered.runs(node) and node not in covered.guest_inputs
            if self.may_read_texts or not is_in_key and node not in job.guest_inputs:
                given = (each for each in value["inputs"].items() if each[0] not in links and "seed" not in each[0])
                constants.append(graph.digest([value["class_type"], dict(given)]))
        return graph.digest([self.digest, worker.name, plan.version_key, sorted(constants)])


class Proofs:
    def __init__(self) -> None:
        self.needs_built_in_check = False  # See events.Tick.
        self.reference: Reference | None = None
        self.unchecked: frozenset[str] = frozenset()  # The GPUs that are due for a spot check of the reference.
        self.ended_checks = 0  # The number of repeats so far. It outdates a reading of those GPUs.
        self.versions: dict[str, GuestVersion] = {}  # By GPU: those of the guests with other sources of ComfyUI.
        self.replacements: dict[str, Replacements] = {}  # By GPU.
        self.lacking_classes: dict[str, Mapping[str, str]] = {}  # By the GPU of a consenting guest. See Gaps.classes.
        # By GPU: results of Replacements.name_proof. They are not stored, because no digest covers a pack's sources.
        self.passed: dict[str, set[str]] = {}
        self._proven: set[object] = set()

    def is_proven(self, subject: Subject) -> bool:
        """Returns whether a GPU has passed the built-in prompt."""
        return subject in self._proven

    def prove(self, subject: object) -> None:
        self._proven.add(subject)

    def revoke(self, gpu: Identity) -> None:
        self._proven = {subject for subject in self._proven if not (isinstance(subject, tuple) and gpu in subject)}

    def revoke_all(self) -> None:
        self._proven = set()

    def covers(self, gpu: str, worker: WorkerKind, plan: Plan, replacements: Replacements) -> bool:
        """Returns whether a worker has repeated a workflow in spite of some replacements."""
        return replacements.name_proof(plan, worker) in self.passed.get(gpu, ())

    def find_unproven_function(self, gpu: GPU, plan: Plan) -> str:
        """Returns a replaced function for which a worker has yet to repeat a workflow, or "".

        A worker that can never do so fails its job instead.
        """
        found = self.replacements.get(gpu.name)
        key = found.name_proof(plan, gpu.worker_kind) if found else ""
        return found.labels[0] if found and key and key not in self.passed.get(gpu.name, ()) else ""

    def forget_code(self, gpu: str) -> None:
        """The next job reports the code of that GPU's worker again."""
        self.versions.pop(gpu, None)
        self.replacements.pop(gpu, None)
        self.lacking_classes.pop(gpu, None)
