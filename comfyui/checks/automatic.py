# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Judges a worker's repeat of a prompt, and stores the outcome. The scheduler chooses the moment of that check."""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

from ..lru import LRU
from ..node_outputs.calls import first_steps
from ..node_outputs.calls import results as call_results
from ..node_outputs.calls.first_steps import Forward
from ..node_outputs.outputs import replaced_code
from ..prompts import graph
from ..scheduler.gpus import GPU, Household, Identity
from ..scheduler.placement import pins
from ..scheduler.placement.division import Team
from ..scheduler.queued import Queued
from ..scheduler.retries.proofs import omit_numbers
from ..scheduler.workers.job import Job, Reference, Teams
from ..workers.planning import files
from ..workers.processes import repeats
from ..workers.processes.repeats import OwnResult, Repeat
from ..workers.protocol.messages import KernelFault
from . import divisions, model_changes, rounding, status, verdict
from .built_in import BuiltInChecks
from .model_changes import Histories, OwnModel
from .references import describe_division, describe_patches, describe_setup
from .store import Outcome, StoredProofs, open_store
from .verdict import Verdict

log = logging.getLogger("distorch")

MAX_ATTEMPTS = 64  # that are remembered
MAX_CAUSE_CHARACTERS = 200  # that another PC has sent


class Workflow(NamedTuple):
    """Identifies the prompts whose checks would have the same outcome on one GPU."""

    model: str  # The name of its first diffusion model.
    key: str  # A stored outcome holds for all prompts with this key.
    setup: str  # An inconclusive check is repeated for other LoRAs, patches or guidance.
    division: str = ""  # It is set if a team divides the tokens. A wrong division stays off for all prompts with it.


class Finding(NamedTuple):
    """The comparison of one node."""

    error: float | None
    limit: float
    other_cause: str
    is_measured: bool = True  # If not, the node's result is lost or malformed, and other_cause names that node.
    is_divided: bool = False  # ComfyUI's side has come from a team of tokens, to which this GPU belongs.
    has_other_inputs: bool = False  # The two sides have not computed the same step.

    @property
    def verdict(self) -> Verdict:
        return verdict.judge(self.error, bool(self.other_cause), self.limit)

    @property
    def is_wrong_division(self) -> bool:
        """Another possible cause does not excuse a division, because turning it off costs only time."""
        is_comparable = self.is_measured and not self.has_other_inputs
        return self.is_divided and is_comparable and self.verdict is not Verdict.PASSED


class Checker:
    """Implements the interface Checks. Its fields are replaced instead of changed, unless they have a lock."""

    def __init__(self) -> None:
        self.proofs = StoredProofs()
        self.histories = Histories()
        self._built_in = BuiltInChecks()
        self._divisions = divisions.Divisions()
        self._latest: Workflow | None = None  # That of the latest prompt that ComfyUI has computed with its own models.
        self._kept: tuple[Reference, Workflow] | None = None  # The core's reference.
        self._household = Household()
        self._with_workers: frozenset[Identity] = frozenset()  # Only these GPUs are checked.
        self._attempts: LRU[tuple[Identity, Workflow], str] = LRU(MAX_ATTEMPTS)  # Why each has had no outcome.
        self._attempts_lock = threading.Lock()

    # The following methods are for ComfyUI's execution thread.

    def note_workflow(self, item: Queued, teams: Teams = ()) -> bool:
        if not self._household.gpus or not item.plan.loaders or item.plan.find_job() is None:
            return False
        workflow = self._latest = _identify(item, teams)
        return any(self._is_due(gpu, workflow) for gpu in self._with_workers)

    def note_prompt(self, item: Queued) -> None:
        self._divisions.note_prompt(item.id, _name_samplings(item))

    def note_division(self, item: Queued) -> None:
        self._divisions.note_division(item.id, _name_samplings(item), _identify_division(item))

    def note_results(self, item: Queued, outputs: Mapping[str, Any], is_restarting: bool = False) -> None:
        self._divisions.store_results(item.id, outputs, is_restarting)

    def take_wrong_dividers(self) -> set[str]:
        return self._divisions.take_finders()

    def explain_wrong_division(self, item: Queued) -> str:
        return divisions.CLAUSE if divisions.has_failed(self._household.gpus, _identify_division(item)) else ""

    def find_block_limit(self, unequal_fraction: float, patcher: Any, options: dict[str, Any]) -> float:
        """A partner has ComfyUI's flags, but may choose other types and kernels. That changes only its own tokens."""
        arithmetic = model_changes.describe_arithmetic(patcher, options)._replace(is_bf16=True)
        return rounding.find_limit(1, arithmetic, arithmetic) * math.sqrt(unequal_fraction)

    def describe_model(self, patcher: Any, conditions: list[Any], options: dict[str, Any]) -> OwnModel:
        return self.histories.describe(patcher, conditions, options)

    # The following methods are for the dispatcher.

    def reset(self) -> None:
        self._forget_attempts(lambda gpu: True)

    def list_excluded(self, gpus: Sequence[GPU]) -> tuple[str, ...]:
        return tuple(gpu.name for gpu in gpus if open_store().is_excluded(gpu))

    def list_unchecked(
        self, household: Household, with_workers: Collection[str], reference: Reference | None
    ) -> frozenset[str]:
        """A GPU that has left gets new attempts."""
        self._household = household
        checked = [gpu for gpu in household.usable if gpu.name in with_workers]
        self._with_workers = frozenset(gpu.identity for gpu in checked)
        usable = {gpu.identity for gpu in household.usable}
        self._forget_attempts(lambda gpu: gpu not in usable)
        if reference is None or not reference.nodes or not reference.item.plan.loaders:
            self._kept = None
            return frozenset()
        self._kept = reference, (workflow := self._identify_reference(reference))
        return frozenset(gpu.name for gpu in checked if self._is_due(gpu.identity, workflow))

    def conclude(self, job: Job, repeat: Repeat, has_other_version: bool) -> tuple[str, ...]:
        household = self._household
        if (gpu := household.find(job.gpu)) is not None and job.reference is not None and job.plan.loaders:
            findings = self._compare(job, repeat, has_other_version)
            workflow = self._identify_reference(job.reference)
            if wrong := next((each for each in findings if each.is_wrong_division), None):
                self._divisions.record_failure(gpu, workflow.model, workflow.division, wrong.error)
            if not repeat.is_partial and not wrong or any(each.verdict is Verdict.FAILED for each in findings):
                self._record(job, gpu, workflow, findings)
        return self.list_excluded(household.gpus)

    def _identify_reference(self, reference: Reference) -> Workflow:
        kept = self._kept
        return kept[1] if kept is not None and kept[0] is reference else _identify(reference.item, reference.teams)

    def _compare(self, job: Job, repeat: Repeat, has_other_version: bool) -> list[Finding]:
        if not job.tries_steps:  # A proof has found all results bit-identical, unless the code was ComfyUI's after all.
            return [] if repeats.find_difference(job, repeat.nodes) else [Finding(0.0, 0.0, "")]
        assert job.reference is not None
        own = repeats.read_own(job)
        cause = "its version of ComfyUI" if has_other_version else _find_other_cause(job, repeat)
        replaced = next((label for label in own.code if not label.startswith(replaced_code.SETTING_PREFIX)), "")
        pack_code = f"the node {self.histories.pack_node}" if self.histories.pack_node else replaced
        teams = dict(job.reference.teams)
        findings = []
        for node in sorted(job.reference.nodes & repeat.nodes.keys()):
            expected, found = own.nodes[node], repeat.nodes[node]
            try:
                if expected.first_steps is None:
                    finding = _compare_outputs(expected, found, pack_code)
                else:
                    is_equal = not job.is_guest and job.has_equal_gpu and (node not in teams or teams[node].is_equal)
                    finding = _compare_forwards(expected, found["first_steps"], is_equal)
            except Exception:  # A worker's forward may have other shapes, and another PC may send any values.
                log.debug("distorch: cannot compare a result of the check on %s", job.gpu, exc_info=True)
                findings.append(Finding(None, 0.0, graph.describe_node(job.item.prompt, node), is_measured=False))
            else:
                has_other_inputs = finding.has_other_inputs or cause == model_changes.CHANGED_FILE
                finding = finding._replace(other_cause=cause or finding.other_cause, has_other_inputs=has_other_inputs)
                findings.append(_note_team(finding, teams[node], job.gpu) if node in teams else finding)
        samplers = {node for node in job.reference.nodes & repeat.nodes.keys() if own.nodes[node].first_steps}
        has_fault = any(each.verdict is Verdict.FAILED or each.is_wrong_division for each in findings)
        return findings if has_fault or samplers and samplers >= teams.keys() else []

    def _record(self, job: Job, gpu: GPU, workflow: Workflow, findings: list[Finding]) -> None:
        if not findings:
            self.note_failure(job, status.NOT_COMPARED)
            return
        order = (Verdict.PASSED, Verdict.INCONCLUSIVE, Verdict.FAILED)
        worst = max(findings, key=lambda each: (order.index(each.verdict), each.is_measured, each.error or 0.0))
        if not worst.is_measured:
            self.note_failure(job, f"It is not checked, because the result of {worst.other_cause} cannot be compared.")
            return
        if worst.verdict is Verdict.INCONCLUSIVE:
            difference = verdict.describe_error(worst.error)
            self.note_failure(job, f"Its result {difference}, but {worst.other_cause} may be the cause. {status.LOOK}")
            return
        has_passed = worst.verdict is Verdict.PASSED
        outcome = Outcome(gpu.identity, workflow.model, workflow.key, "automatic", has_passed, worst.error, time.time())
        open_store().record(outcome)
        text = status.describe_outcome(outcome)
        if has_passed:
            log.info("distorch: %s passed the automatic check: %s", gpu.name, text)
        else:
            log.warning("distorch: %s is excluded (see the distorch tab): %s", gpu.name, text)
            self._built_in.log_images(gpu)

    def find_checked_code(self, gpu: str) -> str:
        listed = self._household.find(gpu)
        return "" if listed is None else self._built_in.find_checked_code(listed)

    def conclude_built_in(self, gpu: str, code: str, fault: KernelFault | None) -> tuple[str, ...]:
        """A faulty GPU that is no longer listed has no identity to store. Its next job repeats the check."""
        household = self._household
        if (listed := household.find(gpu)) is not None:
            self._built_in.conclude(listed, code, fault)
        return () if fault is None else (*self.list_excluded(household.gpus), *(() if listed else (gpu,)))

    def note_failure(self, job: Job, note: str) -> None:
        if (gpu := self._household.find(job.gpu)) is not None and job.reference is not None:
            workflow = self._identify_reference(job.reference)
            with self._attempts_lock:
                self._attempts[gpu.identity, workflow] = note
            log.info("distorch: %s stays unchecked for %s. %s", gpu.name, workflow.model, note)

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
            self._forget_attempts(lambda other: other == gpu.identity)
        return True

    def _describe_gpu(self, gpu: GPU) -> dict[str, Any]:
        latest = self._latest
        unchecked, note = {}, None
        if latest is not None and not self._has_outcome(gpu.identity, latest):
            note = self._find_attempt(gpu.identity, latest)
            unchecked[latest.model] = note or self._explain_wait(gpu.identity, latest)
        models = [latest.model] if latest else []
        entry = status.describe_gpu(gpu.name, open_store().list_for_gpu(gpu), models, unchecked, bool(note))
        images = (*self._built_in.describe_images(gpu), *self._divisions.describe_images(gpu))
        return {**entry, "lines": [*entry["lines"], *images, *status.describe_slot(gpu)]}

    def _explain_wait(self, gpu: Identity, workflow: Workflow) -> str:
        if gpu not in self._with_workers:
            return status.NEEDS_WORKER
        kept = self._kept
        return status.WAITS_FOR_IDLE if kept is not None and kept[1].key == workflow.key else status.WAITS_FOR_PROMPT

    def _is_due(self, gpu: Identity, workflow: Workflow) -> bool:
        return self._find_attempt(gpu, workflow) is None and not self._has_outcome(gpu, workflow)

    def _has_outcome(self, gpu: Identity, workflow: Workflow) -> bool:
        wanted = (gpu, workflow.model, workflow.key, "automatic")
        has_own = any(outcome.key == wanted for outcome in open_store().list_outcomes(gpu))
        return has_own or divisions.has_failed(self._household.gpus, workflow.division)

    def _find_attempt(self, gpu: Identity, workflow: Workflow) -> str | None:
        with self._attempts_lock:
            return self._attempts.use((gpu, workflow))

    def _forget_attempts(self, is_outdated: Callable[[Identity], bool]) -> None:
        with self._attempts_lock:
            self._attempts.remove_if(lambda attempt, _: is_outdated(attempt[0]))


def _identify(item: Queued, teams: Teams) -> Workflow:
    """A plan has no version key if no guest could run it. A division by tokens needs a check of its own."""
    division = _identify_division(item) if teams else ""
    plan = item.plan
    key = omit_numbers(plan.version_key) or graph.digest([plan.structure, _identify_files(item)])
    key = graph.digest([key, division, describe_division(item, teams)]) if teams else key
    setup = graph.digest(sorted(describe_setup(item, sampler) for sampler in plan.loaders))
    return Workflow(pins.name_model(plan) or "this workflow", key, setup, division)


def _identify_files(item: Queued) -> list[list[str]]:
    return [files.identify(item.plan.prompt[node]) for node in sorted(item.plan.movable)]


def _identify_division(item: Queued) -> str:
    return graph.digest([_identify_files(item), describe_patches(item)])


def _name_samplings(item: Queued) -> list[str]:
    return [item.name_sampling(sampler) for sampler in item.plan.loaders]


def _note_team(finding: Finding, team: Team, gpu: str) -> Finding:
    """Only a member judges a division, because another GPU may round differently or be faulty itself."""
    return finding._replace(other_cause="the division by tokens", is_divided=gpu in team.list_gpus())


def _find_other_cause(job: Job, repeat: Repeat) -> str:
    """Returns what could explain a difference in any node, or ""."""
    if repeats.has_changed_files(job):
        return model_changes.CHANGED_FILE
    own = repeats.read_own(job).code
    labels = (label for code in repeat.codes for label in replaced_code.explain_differences(own, code))
    return next(labels, "")[:MAX_CAUSE_CHARACTERS]


def _compare_outputs(own: OwnResult, result: Any, pack_code: str) -> Finding:
    """result is the worker's Result of an encoder or a decoder."""
    error = verdict.measure_outputs(own.outputs, result["outputs"])
    return Finding(error, rounding.MAX_LIMIT, pack_code or ("a random number" if result["generators_after"] else ""))


def _compare_forwards(own: OwnResult, steps: Any, is_equal: bool) -> Finding:
    """steps are the worker's FirstSteps. With is_equal, it has ComfyUI's PC and ComfyUI's model of GPU."""
    assert own.first_steps is not None and own.first_steps["forward"] is not None and isinstance(own.model, OwnModel)
    expected, model = own.first_steps["forward"], own.model
    found = first_steps.select_rows(steps["forward"], len(expected["denoised"]), len(expected["x"]))
    if not all(verdict.is_measurable(expected["x"], each) for each in expected["denoised"]):
        return Finding(None, 0.0, "an empty or infinite first step in ComfyUI")
    error = verdict.measure_parts(expected["x"], expected["denoised"], found["denoised"], expected["shapes"])
    limit = verdict.find_limit(model.blocks, model.arithmetic, is_equal)
    if error is not None and error <= limit:
        return Finding(error, limit, "")
    other_inputs = _find_other_inputs(expected, found)
    cause = model.other_cause or other_inputs or _find_other_forward(expected, found) or _find_other_code(model)
    if not cause and model.has_rounded_guidance and not is_equal and verdict.is_within_guidance_rounding(error):
        cause = "the rounding of the guidance value"
    return Finding(error, limit, cause, has_other_inputs=bool(other_inputs))


def _find_other_inputs(own: Forward, other: Forward) -> str:
    if own["model"] != other["model"]:
        return "a LoRA or a model setting that changes between runs"
    if own["conditions"] != other["conditions"]:
        return "a conditioning that changes between runs"
    has_same_latent = call_results.is_close("noise", own["x"], other["x"])
    has_same_sigma = call_results.is_close("sigmas", own["sigma"], other["sigma"])
    return "" if has_same_latent and has_same_sigma else "a noise or a schedule that changes between runs"


def _find_other_forward(own: Forward, other: Forward) -> str:
    return own["other_cause"] or str(other["other_cause"])[:MAX_CAUSE_CHARACTERS]


def _find_other_code(own: OwnModel) -> str:
    model = own.find_model()
    if model is None:
        return "a change of the model that ComfyUI has unloaded since"
    return model_changes.find_replaced_code(model)
