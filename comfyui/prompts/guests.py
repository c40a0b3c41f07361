# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Divides a job's nodes between a guest on another PC and a child on this one. It imports nothing of ComfyUI.

Every guest runs the listed classes, but has neither the input files nor the node packs of this PC. So this PC computes
all data that depends on another class. It also computes the data that follows from that, which another CPU may round
differently. The job's remaining unlisted nodes need a guest that confines native reads, or its owner's consent.

A guest with packs also takes the packs' nodes that may run a model, such as preprocessors, because the child on this PC
has no GPU.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping, Set
from typing import NamedTuple

from . import graph
from .dataflow import Dataflow
from .gaps import LOCAL_ENDINGS, Gaps, list_unsafe_files
from .graph import Node
from .moves import Move
from .plan import JobPlan, NodeClass, WorkerKind
from .refusals import Obstacle, Refusal

MAX_CONVERTED_BYTES = 1536 << 20  # A converted file travels as one of a job's inputs, and passes through the RAM.
SIZE_INPUTS = {"width", "height"}  # A node that has both and names no model only resizes, crops or pads.


class Guest(NamedTuple):
    kind: WorkerKind
    gaps: Gaps | None = None


class Division(NamedTuple):
    inputs: frozenset[str]  # See JobPlan.guest_inputs.
    refused: dict[str, Refusal]  # The nodes that neither PC can run for this guest.


def divide(flow: Dataflow, job: JobPlan, guest: Guest, listed: Mapping[str, Move], offered: Container[str]) -> Division:
    """offered has the names of the files that the guest finds on its own PC."""
    prompt, classes = job.child_prompt, job.classes
    measure_models = flow.catalog.measure_models

    def check(node: str) -> Refusal | None:
        name = graph.describe_node(prompt, node)
        uses_own_copies = guest.kind is WorkerKind.WITH_PACKS and not classes[node].is_builtin
        return (
            _check_loader(name, listed.get(node))
            or _check_class(name, classes[node], WorkerKind.CONSENTING)
            or (None if uses_own_copies else _check_files(name, prompt[node], classes[node], measure_models, offered))
            or _check_class(name, classes[node], guest.kind)
            or (guest.gaps.refuse(name, prompt[node]) if guest.gaps else None)
        )

    after_models = graph.find_dependents(prompt, prompt, job.users_loaders.__contains__)
    after_unlisted = graph.find_dependents(prompt, prompt, lambda node: not classes[node].is_for_guests)
    candidates = after_unlisted.intersection(job.shareable) - after_models
    if guest.kind is WorkerKind.WITH_PACKS:
        candidates -= _list_moved(flow, job, candidates, check)
    needed = graph.ancestors(prompt, job.targets, candidates.__contains__)
    refused = {node: refusal for node in needed if node not in candidates and (refusal := check(node))}
    return Division(frozenset(candidates.intersection(needed)), refused)


def _list_moved(flow: Dataflow, job: JobPlan, candidates: Set[str], check: Callable[[str], Refusal | None]) -> set[str]:
    """Returns the packs' nodes before some candidates that may run a model on a guest, and the nodes after those.

    Any other unlisted node stays on this PC, with its ancestors. So do the receivers of its objects.
    """
    prompt = job.child_prompt
    region = graph.ancestors(prompt, candidates)
    costly = {node for node in region if _may_run_model(flow, job, node)}
    after_costly = graph.find_dependents(prompt, region, costly.__contains__)
    staying = {
        node for node in region if check(node) or node not in after_costly and not job.classes[node].is_for_guests
    }
    staying |= graph.find_dependents(prompt, region, (staying - candidates).__contains__)
    moved = costly.difference(graph.ancestors(prompt, staying))
    return graph.find_dependents(prompt, region, moved.__contains__)


def _may_run_model(flow: Dataflow, job: JobPlan, node: str) -> bool:
    """Sending a cheap node's input and output would take longer than running it, most of all before a video shrinks."""
    kind = job.classes[node]
    if node not in job.adoptable or kind.is_builtin or kind.is_pure or kind.is_lazy or kind.may_change:
        return False
    return flow.has_own_model(node) or not SIZE_INPUTS <= job.child_prompt[node]["inputs"].keys()


def _check_loader(name: str, move: Move | None) -> Refusal | None:
    """Refuses a loader that needs a file or a node pack of this PC."""
    if move is None or not (move.needs_local_file or move.is_wrapped):
        return None
    return Refusal(Obstacle.NODE, name, move.obstacle) if move.obstacle else Refusal(Obstacle.WRAPPED_LOADER, name)


def _check_class(name: str, kind: NodeClass, worker: WorkerKind) -> Refusal | None:
    if kind.is_for_guests:
        return None
    if kind.is_for_confined_guests:
        return Refusal(Obstacle.UNCONFINED_GUEST, name) if worker is WorkerKind.UNCONFINED else None
    if kind.is_for_consenting_guests:
        return None if worker in (WorkerKind.WITH_PACKS, WorkerKind.CONSENTING) else Refusal(Obstacle.NO_CONSENT, name)
    return Refusal(Obstacle.NOT_FOR_GUESTS, name)


def _check_files(
    name: str, node: Node, kind: NodeClass, measure_models: Callable[[Node], int], offered: Container[str]
) -> Refusal | None:
    """Refuses a node with a file that this PC cannot convert for a guest."""
    for input_name, file in list_unsafe_files(node):
        if file not in offered:
            size = measure_models({**node, "inputs": {input_name: file}})  # A LoRA and an unlisted file have 0.
            if file.lower().endswith(LOCAL_ENDINGS) or not size and not kind.is_builtin:
                return Refusal(Obstacle.FILE_FORMAT, name, file=file)
            if size > MAX_CONVERTED_BYTES:
                return Refusal(Obstacle.LARGE_PICKLE, name, str(MAX_CONVERTED_BYTES >> 20), file)
    return None
