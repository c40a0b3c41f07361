# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Divides a job's nodes between a guest on another PC and a child on this one. It imports nothing of ComfyUI.

Every guest runs the listed classes, but has neither the input files nor the node packs of this PC. So this PC computes
all data that depends on another class. It also computes the data that follows from that, which another CPU may round
differently. The job's remaining unlisted nodes need a guest that confines native reads, or its owner's consent.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping
from typing import NamedTuple

from . import graph
from .graph import Node
from .moves import Move
from .plan import JobPlan, NodeClass, WorkerKind
from .refusals import Obstacle, Refusal

PICKLE_ENDINGS = (".bin", ".ckpt", ".pt", ".pth")  # This PC converts such a file, or the guest's PC has it.
LOCAL_ENDINGS = (".onnx", ".pkl", ".pt2")  # No guest gets such a file.
MAX_CONVERTED_BYTES = 1536 << 20  # A converted file travels as one of a job's inputs, and passes through the RAM.


class Division(NamedTuple):
    inputs: frozenset[str]  # See JobPlan.guest_inputs.
    refused: dict[str, Refusal]  # The nodes that neither PC can run for this guest.


def divide(
    job: JobPlan,
    worker: WorkerKind,
    listed: Mapping[str, Move],
    measure_models: Callable[[Node], int],
    offered: Container[str],
) -> Division:
    """offered has the names of the files that the guest finds on its own PC."""
    prompt, classes = job.child_prompt, job.classes
    after_models = graph.find_dependents(prompt, prompt, job.users_loaders.__contains__)
    after_unlisted = graph.find_dependents(prompt, prompt, lambda node: not classes[node].is_for_guests)
    candidates = after_unlisted.intersection(job.shareable) - after_models
    needed = graph.ancestors(prompt, job.targets, candidates.__contains__)
    refused = {}
    for node in (node for node in needed if node not in candidates):
        name = graph.describe_node(prompt, node)
        refusal = (
            _check_loader(name, listed.get(node))
            or _check_class(name, classes[node], WorkerKind.CONSENTING)
            or _check_files(name, prompt[node], classes[node], measure_models, offered)
            or _check_class(name, classes[node], worker)
        )
        if refusal:
            refused[node] = refusal
    return Division(frozenset(candidates.intersection(needed)), refused)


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
        return None if worker is WorkerKind.CONSENTING else Refusal(Obstacle.NO_CONSENT, name)
    return Refusal(Obstacle.NOT_FOR_GUESTS, name)


def _check_files(
    name: str, node: Node, kind: NodeClass, measure_models: Callable[[Node], int], offered: Container[str]
) -> Refusal | None:
    """Refuses a node with a file that this PC cannot convert for a guest."""
    for input_name, file in node["inputs"].items():
        if isinstance(file, str) and file not in offered and file.lower().endswith(PICKLE_ENDINGS + LOCAL_ENDINGS):
            size = measure_models({**node, "inputs": {input_name: file}})  # A LoRA and an unlisted file have 0.
            if file.lower().endswith(LOCAL_ENDINGS) or not size and not kind.is_builtin:
                return Refusal(Obstacle.FILE_FORMAT, name, file=file)
            if size > MAX_CONVERTED_BYTES:
                return Refusal(Obstacle.LARGE_PICKLE, name, str(MAX_CONVERTED_BYTES >> 20), file)
    return None
