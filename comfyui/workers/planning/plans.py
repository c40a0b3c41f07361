# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Makes and keeps the plans of queued prompts. Planning reads the model folders, so it happens outside the core."""

from __future__ import annotations

import dataclasses
import threading
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from ...lru import LRU
from ...prompts import graph, planner
from ...prompts.graph import Node, Prompt
from ...prompts.plan import Mode, Plan, WorkerKind, refuse_jobs
from ...prompts.refusals import Obstacle, Refusal
from ...scheduler import queued
from ...scheduler.options import Imports, Permissions, PlanRules
from ...scheduler.queued import Queued
from ...scheduler.state import WINDOW
from . import tokens, version_keys
from .catalog import Catalog

MAX_ITEMS = 2 * WINDOW


class Entry(NamedTuple):
    """The first fields of an entry of ComfyUI's queue."""

    number: float
    id: str
    prompt: Prompt
    extra_data: dict[str, Any]
    outputs: Sequence[str]


class Plans:
    """Any thread may use it. Its lock is not held while a plan is made."""

    def __init__(self, digest_inputs: Callable[[Node], str] = lambda _: "") -> None:
        """digest_inputs returns a digest of the input files that a node names, or "" if there are none."""
        self._digest_inputs = digest_inputs
        self._lock = threading.Lock()
        self._catalog = Catalog(Permissions(), Imports())
        self._items: LRU[tuple[int, int], Queued] = LRU(MAX_ITEMS)  # By version and prompt.

    def find_catalog(self, rules: PlanRules) -> Catalog:
        catalog = self._catalog
        if (catalog.permissions, catalog.imports) != (rules.permissions, rules.imports):
            catalog = Catalog(rules.permissions, rules.imports)
            self._catalog = catalog
        return catalog

    def find(self, entry: Entry, rules: PlanRules, is_shared: bool | None = None) -> Queued:
        """Returns the same object for the same prompt and version. That object keeps the prompt's identity unique.

        is_shared tells whether the prompt's route is together. It is None before that prompt's turn.
        """
        key = (rules.version, id(entry.prompt))
        item = self._items.get(key)
        is_replaced = item is not None and is_shared is not None and is_shared != (item.plan.mode is Mode.SHARED)
        if item is None or is_replaced:
            plan = self._make(entry, rules, bool(is_shared))
            item = Queued(entry.id, entry.number, entry.prompt, plan, entry.extra_data, entry.outputs)
            item.input_digests = self._digest_samplers_inputs(entry.prompt, plan)
        with self._lock:
            known = self._items.get(key, item)
            item = item if is_replaced else known
            self._items[key] = item
        return item

    def _digest_samplers_inputs(self, prompt: Prompt, plan: Plan) -> dict[str, str]:
        def add_files(node: str, given: dict[str, frozenset[tuple[str, str]]]) -> frozenset[tuple[str, str]]:
            digest = self._digest_inputs(prompt[node]) if plan.classes[node].may_change else ""
            return frozenset([(node, digest)] if digest else ()).union(*given.values())

        samplers = plan.loaders if plan.movable else {}
        files = graph.fold(prompt, samplers, add_files)
        return {node: graph.digest(sorted(digest for _, digest in files[node])) for node in samplers if files[node]}

    def _make(self, entry: Entry, rules: PlanRules, is_shared: bool) -> Plan:
        run_on = queued.find_run_on(entry.extra_data)
        catalog = self.find_catalog(rules)

        def make(mode: Mode) -> Plan:
            made = planner.make_plan(entry.prompt, entry.outputs, catalog, mode, rules.failing_classes, rules.gaps)
            job = made.jobs[WorkerKind.CONSENTING]
            key = "" if isinstance(job, Refusal) else version_keys.make_key(job)
            return dataclasses.replace(made, version_key=key, has_tokens=tokens.has_tokens(made))

        try:
            plan = make(Mode.OTHER_PCS if rules.uses_other_gpus or run_on else Mode.EXPLICIT)
            return make(Mode.SHARED) if is_shared and plan.mode is Mode.OTHER_PCS and not run_on else plan
        except Exception as error:  # A node of another pack may declare anything.
            refusal = Refusal(Obstacle.UNREADABLE, detail=repr(error))
            return Plan(jobs=refuse_jobs(refusal), split=refusal)
