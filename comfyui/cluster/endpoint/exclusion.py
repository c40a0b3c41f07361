# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The loaders' hidden input that keeps a model off some PCs or GPUs. Use my other GPUs sets it, to choose one GPU.

Each request for a deployment also leaves out the GPUs that have failed a check.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Collection, Iterator
from typing import Any

from ...errors import ClusterError
from . import state as endpoint_state

INPUTS: dict[str, Any] = {"excludes": ("STRING", {})}  # NODE or NODE/DEVICE on each line
MAX_NAME_CHARACTERS = 52  # before the suffix; a deployment's name has at most 63, and the second of a pair adds 4


def spec_of(excludes: str) -> dict[str, Any]:
    return {"excludes": excludes.splitlines()} if excludes else {}


def is_excluded(excludes: Collection[str], node: str, device: str = "") -> bool:
    """Returns whether a spec's excludes name a node, or that device of it."""
    return node in excludes or f"{node}/{device}" in excludes


@contextlib.contextmanager
def leaving_out_failed_gpus(spec: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yields a spec without the GPUs that have failed a check, and names them if the cluster refuses that spec."""
    excludes = spec.get("excludes") or []
    failed = [name for name in endpoint_state.list_excluded_gpus() if not is_excluded(excludes, *name.split("/", 1))]
    try:
        yield {**spec, "excludes": [*excludes, *failed]} if failed else spec
    except ClusterError as error:
        if failed and (error.code == "bad_request" or error.details.get("feasible") is False):
            cause = f"distorch has left out {' and '.join(failed)} after a failed check"
            fix = 'Repair that GPU and press "Check again" in the distorch tab, or press "Use it anyway" there'
            error.args = (f"{str(error).rstrip('.')}. {cause}. {fix}",)
        raise


def exclude_all_but(name: str, listed: dict[str, Any]) -> list[str]:
    """Returns the excludes that leave only a PC, or a GPU such as den/cuda:1. listed is the answer of GET /v1/nodes.

    It raises ClusterError if the cluster lacks that PC or GPU.
    """
    node, slash, device = name.partition("/")
    nodes = {pc["name"]: pc for pc in listed["nodes"]}
    if node not in nodes:
        known = ", ".join(sorted(nodes)) or "it has none"
        message = f"run_on: the cluster has no running PC {node} ({known}); start distorch there, or clear run_on"
        raise ClusterError(message, "bad_request", {"missing_node": node})
    excludes = sorted(nodes.keys() - {node})
    if not slash:
        return excludes
    gpus = sorted(f"{node}/{d['name']}" for d in nodes[node].get("devices") or [] if d["name"] != "cpu")
    if name not in gpus:
        known = ", ".join(gpus) or "it has none"
        raise ClusterError(f"run_on: {node} has no GPU {device!r} ({known}); name one, or clear run_on", "bad_request")
    gpus.remove(name)
    return excludes + gpus


def extend_name(name: str, spec: dict[str, Any]) -> str:
    """Returns a deployment's name for a choice of GPUs.

    The copies of a model on two GPUs must not replace each other.
    """
    if not spec.get("excludes"):
        return name
    return f"{name[:MAX_NAME_CHARACTERS].rstrip('-')}-{hashlib.sha256(repr(spec['excludes']).encode()).hexdigest()[:6]}"
