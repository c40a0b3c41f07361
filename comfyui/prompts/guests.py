# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Divides a job's nodes between a guest child on another PC and a child on this one. It imports nothing of ComfyUI.

Every guest runs the listed classes, but has neither the input files nor the node packs of this PC. So this PC computes
all data that depends on another class. It also computes the data that follows from that, which another CPU may round
differently. The job's remaining unlisted nodes need a guest that confines native reads, or its owner's consent.

An equipped guest also takes the packs' nodes that may run a model, such as preprocessors, because the child on this PC
has no GPU.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping, Set
from typing import NamedTuple

from . import graph
from .dataflow import Dataflow
from .graph import Node
from .moves import Move
from .plan import Gaps, JobPlan, NodeClass, WorkerKind
from .refusals import Obstacle, Refusal

PICKLE_ENDINGS = (".bin", ".ckpt", ".pt", ".pth")  # This PC converts such a file, or the guest's PC has it.
LOCAL_ENDINGS = (".onnx", ".pkl", ".pt2")  # No such file travels.
MAX_CONVERTED_BYTES = 1536 << 20  # A converted file travels as one of a job's inputs, and passes through the RAM.
SIZE_INPUTS = {"width", "height"}  # A node that has both and names no model only resizes, crops or pads.
NO_GAPS = Gaps({}, {})


class Guest(NamedTuple):
    kind: WorkerKind
    gaps: Gaps = NO_GAPS


class Division(NamedTuple):
    inputs: frozenset[str]  # See JobPlan.guest_inputs.
    refused: dict[str, Refusal]  # The nodes that neither PC can run for this guest.


def name_need(node: Node) -> str:
    """Returns a text that is equal for the nodes of one class that name the same files which cannot travel."""
    return " ".join([node["class_type"], *sorted(file for _, file in _list_unsafe_files(node))])


def divide(flow: Dataflow, job: JobPlan, guest: Guest, listed: Mapping[str, Move], offered: Container[str]) -> Division:
    """offered has the names of the files that the guest finds on its own PC."""
    prompt, classes = job.child_prompt, job.classes

    def check(node: str) -> Refusal | None:
        name = graph.describe_node(prompt, node)
        is_own_copy = guest.kind is WorkerKind.EQUIPPED and not classes[node].is_builtin
        return (
            _check_loader(name, listed.get(node))
            or _check_class(name, classes[node], WorkerKind.CONSENTING)
            or _check_files(name, prompt[node], classes[node], flow.catalog.measure_models, offered, is_own_copy)
            or _check_class(name, classes[node], guest.kind)
            or _check_gaps(name, prompt[node], guest.gaps)
        )

    after_models = graph.find_dependents(prompt, prompt, job.users_loaders.__contains__)
    after_unlisted = graph.find_dependents(prompt, prompt, lambda node: not classes[node].is_for_guests)
    candidates = after_unlisted.intersection(job.shareable) - after_models
    if guest.kind is WorkerKind.EQUIPPED:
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


def _check_gaps(name: str, node: Node, gaps: Gaps) -> Refusal | None:
    if pack := gaps.classes.get(node["class_type"]):
        return Refusal(Obstacle.LACKING_PACK, name, pack)
    failure = gaps.failures.get(name_need(node)) if gaps.failures else None
    return Refusal(Obstacle.FAILS_ON_GUEST, name, failure) if failure else None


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
        return None if worker in (WorkerKind.EQUIPPED, WorkerKind.CONSENTING) else Refusal(Obstacle.NO_CONSENT, name)
    return Refusal(Obstacle.NOT_FOR_GUESTS, name)


def _check_files(
    name: str,
    node: Node,
    kind: NodeClass,
    measure_models: Callable[[Node], int],
    offered: Container[str],
    is_own_copy: bool,
) -> Refusal | None:
    """Refuses a node with a file that this PC cannot convert for a guest, unless that guest may use its own copy."""
    for input_name, file in _list_unsafe_files(node):
        if file not in offered:
            size = measure_models({**node, "inputs": {input_name: file}})  # A LoRA and an unlisted file have 0.
            is_pickle = file.lower().endswith(PICKLE_ENDINGS)
            if not is_own_copy and (not is_pickle or not size and not kind.is_builtin):
                return Refusal(Obstacle.FILE_FORMAT, name, file=file)
            if is_pickle and size > MAX_CONVERTED_BYTES:
                return Refusal(Obstacle.LARGE_PICKLE, name, str(MAX_CONVERTED_BYTES >> 20), file)
    return None


def _list_unsafe_files(node: Node) -> list[tuple[str, str]]:
    """Returns the inputs that name a file which may hold code, each with that file."""
    texts = (each for each in node["inputs"].items() if isinstance(each[1], str))
    return [(name, text) for name, text in texts if text.lower().endswith(PICKLE_ENDINGS + LOCAL_ENDINGS)]
