# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Checks all GPUs together before they get a video for speed.

ComfyUI keeps one step of each diffusion model. The first shared prompt repeats that step just before the
sampler that it stands for, so the check needs no loading of its own. A mismatch returns that prompt to ComfyUI.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import nodes

from ..gain import timing
from ..prompts import graph
from ..scheduler.gpus import Household, Identity
from ..scheduler.placement.routes import GroupDoubt
from ..scheduler.queued import Queued
from ..workers.planning.version_keys import read_input_types
from ..workers.protocol import payload
from . import references, rounding, verdict
from .references import ModelFile, Reference, describe_setup, identify_file, list_model_links
from .store import Outcome, open_store

log = logging.getLogger("distorch")

GROUP_NAME = "*"  # It stands for a PC's name in the stored outcomes.

FindOutput = Callable[[graph.Link], Any]


class Mismatch(Exception):
    """All GPUs together must not compute a node."""


class Subject(NamedTuple):
    """A model that has one outcome."""

    file: ModelFile
    kind: str  # A digest of all that may choose its kernels or its split.


class _Use(NamedTuple):
    subject: Subject
    setup: str  # Only a reference with this setup can be compared.


class GroupChecker:
    """Only ComfyUI's execution thread keeps and verifies. Any thread may read, because the references are replaced."""

    def __init__(self) -> None:
        self.divides_videos = False
        self._references: dict[Subject, Reference] = {}  # Those of the latest video in ComfyUI.
        self._obstacles: dict[Subject, str] = {}  # Why the latest such video has kept no step.

    def find_doubt(self, item: Queued, household: Household) -> GroupDoubt | None:
        """Returns None if each model has passed, or can be checked when this prompt runs."""
        uses = _list_uses(item, self.divides_videos).values()
        outcomes = {use.subject: _find_outcome(household, use.subject) for use in uses}
        for outcome in outcomes.values():
            if outcome is not None and not outcome.has_passed:
                return _describe_mismatch(outcome)
        comparable = {use.subject for use in uses if self._find_reference(use) is not None}
        lacking = (subject for subject, outcome in outcomes.items() if outcome is None and subject not in comparable)
        return next((GroupDoubt(each.file.name, obstacle=self._obstacles.get(each, "")) for each in lacking), None)

    def wants_reference(self, item: Queued, node: str, household: Household) -> bool:
        """A model with several samplers needs only one step."""
        uses = _list_uses(item, self.divides_videos) if item.plan.is_video and household.others else {}
        if node not in uses or _find_outcome(household, subject := uses[node].subject) is not None:
            return False
        return not any(use.subject == subject and self._find_reference(use) for use in uses.values())

    def keep(self, item: Queued, node: str, reference: Reference) -> None:
        uses = _list_uses(item, self.divides_videos)
        current = {use.subject for use in uses.values()}
        kept = {subject: each for subject, each in self._references.items() if subject in current}
        self._references = {**kept, uses[node].subject: reference}
        self._obstacles = {subject: each for subject, each in self._obstacles.items() if subject != uses[node].subject}

    def decline(self, item: Queued, node: str, obstacle: str) -> None:
        """Notes why no step of a sampler is kept."""
        uses = _list_uses(item, self.divides_videos)
        current = {use.subject for use in uses.values()}
        kept = {subject: each for subject, each in self._obstacles.items() if subject in current}
        self._obstacles = {**kept, uses[node].subject: obstacle}

    def refuse_failed(self, item: Queued, node: str, household: Household) -> None:
        use = _list_uses(item, self.divides_videos).get(node)
        outcome = _find_outcome(household, use.subject) if use else None
        if outcome is not None and not outcome.has_passed:
            raise Mismatch(_describe_mismatch(outcome).reason)

    def verify(self, item: Queued, node: str, household: Household, find_output: FindOutput) -> None:
        """Raises Mismatch unless the cluster's model of a node has passed, now or earlier."""
        uses = _list_uses(item, self.divides_videos)
        if node not in uses:
            return
        subject = uses[node].subject
        outcome = _find_outcome(household, subject)
        if outcome is None:
            kept = (self._find_reference(use) for use in uses.values() if use.subject == subject)
            if (reference := next(filter(None, kept), None)) is None:
                raise Mismatch(GroupDoubt(subject.file.name).reason)
            outcome = _compare(household, subject, reference, find_output(_find_link(item, reference)))
        if not outcome.has_passed:
            raise Mismatch(_describe_mismatch(outcome).reason)

    def forget_failures(self) -> None:
        store = open_store()
        for group in {each.pc for each in store.list_outcomes() if each.pc.name == GROUP_NAME and not each.has_passed}:
            store.forget_failures(group)

    def _find_reference(self, use: _Use) -> Reference | None:
        reference = self._references.get(use.subject)
        return reference if reference is not None and reference.setup == use.setup else None


def _find_link(item: Queued, reference: Reference) -> graph.Link:
    """Returns the output with a reference's MODEL. The nodes of its own prompt may have had other ids."""
    node, socket = reference.link
    digest = reference.item.plan.digests[node]
    return next(other for other, each in item.plan.digests.items() if each == digest), socket


def _compare(household: Household, subject: Subject, reference: Reference, model: Any) -> Outcome:
    """Stores the outcome, unless only one GPU has computed a step. The next plan may have a group."""
    ((forward,),) = payload.decode(reference.data)
    error = references.repeat_forward(model, references.Forward(**forward))
    run = timing.describe_run()
    limit = rounding.find_limit(reference.blocks, reference.arithmetic, rounding.parse_class(run.numerics_class))
    has_passed = error is not None and error <= limit
    outcome = Outcome(_identify(household), *_name(subject), "group", has_passed, error, time.time())
    if len(run.gpus) > 1 or not has_passed:
        open_store().record(outcome)
    text = "distorch: the result of %s on all GPUs together %s, and rounding explains %.1f %%"
    log.info(text, subject.file.name, verdict.describe_error(error), 100 * limit)
    return outcome


def _list_uses(item: Queued, divides_videos: bool) -> dict[str, _Use]:
    """Returns the samplers whose loaders the cluster replaces."""
    plan = item.plan
    uses = {}
    for sampler, loaders in plan.loaders.items():
        if replaced := sorted(loaders & plan.movable.keys()):
            file = identify_file(plan.movable[replaced[0]].name)
            subject = Subject(file, _digest_kind(item, sampler, divides_videos))
            uses[sampler] = _Use(subject, describe_setup(item, sampler))
    return uses


def _digest_kind(item: Queued, sampler: str, divides_videos: bool) -> str:
    """Guidance decides between replicas and shared tokens, and the setting admits further GPUs."""
    enabled = set(graph.ancestors(graph.drop_disabled_branches(item.prompt), [sampler]))
    builders = {_digest_choices(item.prompt[node]) for node, _ in list_model_links(item, sampler) if node in enabled}
    return graph.digest([sorted(builders), item.plan.forwards_per_step, divides_videos])


def _digest_choices(node: graph.Node) -> str:
    """Covers a node's class, menus and booleans. Another LoRA needs no new check, so it covers no name of a file."""
    kinds = read_input_types(nodes.NODE_CLASS_MAPPINGS.get(node["class_type"]))
    choices = {
        name: value
        for name, value in node["inputs"].items()
        if kinds.get(name) in ("COMBO", "BOOLEAN") and not graph.is_link(value) and "." not in str(value)
    }
    return graph.digest([node["class_type"], choices])


def _identify(household: Household) -> Identity:
    """Another GPU, driver or version makes another group."""
    return Identity(GROUP_NAME, graph.digest(sorted(gpu.identity for gpu in household.usable)), "", "")


def _name(subject: Subject) -> tuple[str, str]:
    """Returns the model and the revision of an Outcome."""
    return subject.file.name, f"{subject.file.revision} {subject.kind}"


def _find_outcome(household: Household, subject: Subject) -> Outcome | None:
    outcomes = open_store().list_outcomes(_identify(household))
    return next((each for each in outcomes if (each.model, each.revision) == _name(subject)), None)


def _describe_mismatch(outcome: Outcome) -> GroupDoubt:
    return GroupDoubt(outcome.model, verdict.describe_error(outcome.error))
