# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Plans a job that names files which only another PC has. It imports nothing of ComfyUI.

A guest on that PC runs the nodes that load them. ComfyUI skips those nodes and gets proxies for their objects,
so it also adopts each node that receives one.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping

from . import graph
from .dataflow import Dataflow
from .plan import JobPlan, MissingFile
from .sockets import TENSOR_TYPES

NAME_TYPES = {"STRING", "COMBO", "INT", "FLOAT", "BOOLEAN", "*"}  # A node with only these outputs passes a name on.

ByNode = Mapping[str, Collection[MissingFile]]


def find_loaders(flow: Dataflow, named: ByNode) -> dict[str, set[MissingFile]]:
    """Returns the nodes that load missing files, each with those files.

    A name may reach such a node from a text or a stack of LoRAs.
    """
    carried: dict[str, set[MissingFile]] = {}
    loaders = {}
    for node in flow.order:
        inherited = (file for link in flow.sources[node] if _may_hold_name(flow, link) for file in carried[link[0]])
        carried[node] = {*named.get(node, ()), *inherited}
        kind = flow.classes[node]
        may_load = bool(flow.taken[node]) or not NAME_TYPES.issuperset(kind.outputs)
        if carried[node] and may_load and not kind.is_output:
            loaders[node] = carried[node]
    return loaders


def _may_hold_name(flow: Dataflow, link: graph.Link) -> bool:
    return not flow.find_models(*link) and flow.type_of(*link) not in TENSOR_TYPES


def list_guest_nodes(job: JobPlan) -> set[str]:
    """Returns the nodes of a guest's job that no child on this PC runs."""
    return job.child_prompt.keys() - graph.ancestors(job.child_prompt, job.guest_inputs)


def adapt(job: JobPlan, skipped: frozenset[str], sampled: Collection[str]) -> JobPlan:
    """Returns a job in which ComfyUI skips some loaders.

    ComfyUI cannot take over after a miss. So it also adopts its own cheap tensors, which another version may compute
    differently, and the job keeps each sampler, whose loaders may have left ComfyUI's cache.
    """
    kinds = ((node, job.classes[node]) for node in list_guest_nodes(job))
    cheap = (node for node, kind in kinds if kind.is_builtin and kind.is_pure and TENSOR_TYPES.issuperset(kind.outputs))
    return dataclasses.replace(
        job,
        missing_loaders=skipped,
        adoptable=job.adoptable.union(skipped, cheap),
        shareable={node: sockets for node, sockets in job.shareable.items() if node not in sampled},
    )
