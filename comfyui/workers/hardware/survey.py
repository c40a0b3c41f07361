# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Reads the cluster's GPUs at a bounded rate."""

from __future__ import annotations

import math
from collections.abc import Mapping

from ...cluster.endpoint import state as endpoint_state
from ...errors import ClusterError
from ...scheduler.gpus import GPU
from . import gpus

NODES_SECONDS = 5.0  # The cluster's nodes are read this often.
SILENT_SECONDS = 20.0  # A PC with a connected guest stays listed this long after the last reading that had it.


def _is_reachable(node: gpus.Node) -> bool:
    return node.get("condition") != "unreachable"


class Survey:
    """One thread uses it, but any thread may call read_gpus_now."""

    def __init__(self) -> None:
        self.gpus: tuple[GPU, ...] = ()
        self._answer: gpus.Answer = {"nodes": []}  # It is empty once two requests in a row have failed.
        self._has_failed = False
        self._read_at = 0.0
        self._reachable: dict[str, tuple[float, gpus.Node]] = {}  # By name: the latest such reading, with its time.
        self._inputs: object = None  # Those from which gpus was made.
        self._nodes_due = -math.inf

    @property
    def nodes(self) -> tuple[str, ...]:
        return gpus.list_node_names(self._answer)

    def read_nodes(self, now: float) -> None:
        if now < self._nodes_due:
            return
        self._nodes_due = now + NODES_SECONDS
        self._read_at = now
        try:
            self._answer = gpus.read_nodes(self._answer)
        except ClusterError:  # A prompt that needs the cluster reports the reason.
            if self._has_failed:
                self._answer = {**self._answer, "nodes": [], "absent": []}
            self._has_failed = True
            return
        self._has_failed = False
        self._reachable.update({node["name"]: (now, node) for node in self._answer["nodes"] if _is_reachable(node)})

    def _add_silent_pcs(self, names: frozenset[str]) -> gpus.Answer:
        """Returns the latest answer with those of these PCs that have just become unreachable, as they were before.

        Wi-Fi can stall for longer than the coordinator waits. A PC that has really left closes its guest's connection,
        or its job stalls.
        """
        silent = names - {node["name"] for node in self._answer["nodes"] if _is_reachable(node)}
        recent = {name: node for name, (time, node) in self._reachable.items() if self._read_at - time < SILENT_SECONDS}
        kept = {name: node for name, node in recent.items() if name in silent}
        return {**self._answer, "nodes": [*(n for n in self._answer["nodes"] if n["name"] not in kept), *kept.values()]}

    def update_gpus(self, choices: Mapping[str, bool], usage: gpus.Usage) -> None:
        """Applies the user's choices and ComfyUI's claims at once, without a request."""
        answer = self._add_silent_pcs(usage.guest_pcs)
        inputs = (answer, choices, usage)
        if inputs == self._inputs:
            return
        self.gpus = _list_and_announce(answer, choices, usage)
        self._inputs = inputs

    def read_gpus_now(self, choices: Mapping[str, bool], usage: gpus.Usage) -> tuple[GPU, ...]:
        """It raises ClusterError."""
        return _list_and_announce(gpus.read_nodes(self._answer), choices, usage)


def _list_and_announce(answer: gpus.Answer, choices: Mapping[str, bool], usage: gpus.Usage) -> tuple[GPU, ...]:
    """Also gives the names to forwards/outcome.py, for the line below a sampler, and to settings.py."""
    listed = gpus.list_gpus(answer, choices, usage)
    endpoint_state.cluster.gpu_names = frozenset(gpu.name for gpu in listed)
    endpoint_state.cluster.own_gpu_names = gpus.list_own_names(answer, listed)
    return listed
