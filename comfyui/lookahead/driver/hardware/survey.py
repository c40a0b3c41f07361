# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Reads the cluster's GPUs and replicas at a bounded rate, and asks for further replicas."""

from __future__ import annotations

import dataclasses
import math
import urllib.parse
from collections.abc import Mapping, Sequence
from typing import Any

from ....endpoint import state as endpoint_state
from ....errors import ClusterError
from ....forwards import replicas
from ....models import parts
from ....prompts import graph, plan
from ...core.gpus import GPU, Candidates, Household, find_node
from ...core.placement.workflows import Demand, Models
from . import gpus

NODES_SECONDS = 5.0  # between two readings of the cluster's nodes
SILENT_SECONDS = 20.0  # A PC with a connected guest stays listed this long after the last reading that had it.
REPLICAS_SECONDS = 1.0  # between two attempts to list replicas
DEMAND_SECONDS = 4.0  # between two repetitions of a demand that the cluster has met; it expires after 10 s


def combine(listed: Sequence[Sequence[Any]], usable: set[str]) -> Candidates:
    """Returns the GPUs that have a replica of every model. listed has each model's replicas, the first one first.

    A first replica has its PC's name. A further one has its GPU's name if that PC has several, such as "den/cuda:1".
    """
    if not listed or not all(listed):
        return Candidates(spare_count=max(0, len(usable) - 1))
    home = tuple(dict.fromkeys(name for first, *_ in listed for name in first.nodes))
    others = [{replica.node: replica for replica in further if replica.node not in home} for _, *further in listed]
    names = set(others[0]).intersection(*others)
    ready = [name for name in sorted(names) if all(by_name[name].is_ready for by_name in others)]
    return Candidates(
        home=home,
        home_seconds=max(first.seconds for first, *_ in listed),
        seconds={name: max(by_name[name].seconds for by_name in others) for name in ready},
        other_classes={
            name: by_name[name].numerics
            for (first, *_), by_name in zip(listed, others)
            for name in ready
            if by_name[name].numerics != first.numerics
        },
        replica_count=len(names),
        spare_count=max(len(names), len(usable) - 1),
    )


def find_usable(listed: Sequence[gpus.Node]) -> set[str]:
    """Returns the GPUs of /v1/nodes that can get a replica, including ComfyUI's own, each as NODE/DEVICE.

    If the cluster has no GPU, it returns the PCs.
    """
    working = [node for node in listed if not node.get("condition")]
    if not any(map(gpus.list_accelerators, listed)):
        return {node["name"] for node in working if node.get("devices")}
    devices = ((node, device) for node in working for device in gpus.list_accelerators(node))
    return {f"{node['name']}/{d['name']}" for node, d in devices if not d.get("lost") and not d.get("integrated")}


def _is_reachable(node: gpus.Node) -> bool:
    return node.get("condition") != "unreachable"


def count_planned_gpus(deployment: Mapping[str, Any]) -> int:
    """Returns on how many GPUs a deployment of /v1/deployments computes."""
    members = (member for stage in deployment.get("plan") or [] for member in stage.get("members") or [stage])
    devices = {(each.get("node"), rank.get("device")) for each in members for rank in each.get("ranks") or [each]}
    return sum(device != "cpu" for _, device in devices)


def find_parts(prompt: graph.Prompt, cache: Any) -> list[Any]:
    """Returns the cluster.Target of each text encoder and VAE that a prompt's loaders have put into ComfyUI's cache."""
    entries = filter(None, map(cache.get_local, plan.find_cluster_loaders(prompt)))
    patchers = (getattr(value, "patcher", None) for entry in entries for values in entry.outputs for value in values)
    return [p.attachments[parts.MERGER].deployment.target for p in patchers if isinstance(p, parts.PartPatcher)]


class Survey:
    """One thread uses it, but any thread may call read_gpus_now."""

    def __init__(self) -> None:
        self.gpus: tuple[GPU, ...] = ()
        self._answer: gpus.Answer = {"nodes": []}  # It is empty once two requests in a row have failed.
        self._has_failed = False
        self._read_at = 0.0
        self._reachable: dict[str, tuple[float, gpus.Node]] = {}  # By name: the latest such reading, with its time.
        self._inputs: object = None  # Those from which gpus was made.
        self._usable: set[str] = set()
        self._planned_counts: dict[str, int] = {}  # By deployment, since the latest reading of the nodes.
        self._loaded: set[Models] = set()
        self._nodes_due = -math.inf
        self._replicas_due = -math.inf
        self._demand_due = -math.inf
        self._loaded_due = -math.inf

    @property
    def nodes(self) -> tuple[str, ...]:
        return gpus.list_node_names(self._answer)

    def read_nodes(self, now: float, is_urgent: bool = False) -> None:
        if now < self._nodes_due and not is_urgent:
            return
        self._nodes_due = now + NODES_SECONDS
        self._planned_counts = {}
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
        withheld = {f"{gpu.node}/{gpu.device}" for gpu in self.gpus if gpu.is_withheld}
        self._usable = find_usable(self._answer["nodes"]) - withheld
        self._inputs = inputs

    def read_gpus_now(self, choices: Mapping[str, bool], usage: gpus.Usage) -> tuple[GPU, ...]:
        """It raises ClusterError."""
        return _list_and_announce(gpus.read_nodes(self._answer), choices, usage)

    def read_replicas(self, now: float, demands: Mapping[Models, Demand]) -> dict[Models, Candidates]:
        if len(self._usable) < 2:
            return {}
        if len(demands) < 2:
            self._loaded = set()
            self._loaded_due = -math.inf
        elif now >= self._loaded_due:  # all at once, because one workflow may evict another
            self._loaded_due = now + REPLICAS_SECONDS
            loaded = {models for models, demand in demands.items() if _is_loaded(demand)}
            self._loaded = loaded - find_conflicting(demands)
        listed = {models: self._list_candidates(now, demand) for models, demand in demands.items()}
        is_due = now >= self._demand_due
        for demand, candidates in zip(demands.values(), listed.values()):
            is_satisfied = len(candidates.seconds) >= min(candidates.spare_count, demand.prompts - 1)
            if demand.prompts > 1 and (is_due or not is_satisfied):
                self._demand_due = now + DEMAND_SECONDS if is_due else self._demand_due
                _ask_for_replicas(demand, len(candidates.seconds))
        return {models: dataclasses.replace(each, is_loaded=models in self._loaded) for models, each in listed.items()}

    def _list_candidates(self, now: float, demand: Demand) -> Candidates:
        known = [replicas.list_replicas(target) for target in demand.models]
        is_outdated = demand.prompts > 1 and now >= self._demand_due + REPLICAS_SECONDS  # a demand updates the list
        if (is_outdated or not all(known)) and now >= self._replicas_due:
            self._replicas_due = now + REPLICAS_SECONDS
            known = [replicas.list_replicas(target, refresh=True) for target in demand.models]
        household = Household(self.gpus)
        allowed = [[*each[:1], *(r for r in each[1:] if not household.withholds_replica(r.node))] for each in known]
        candidates = combine(allowed, self._usable)
        may_hide_gpus = sum(find_node(gpu) in candidates.home for gpu in self._usable) > len(candidates.home)
        if demand.prompts > 1 and may_hide_gpus and all(len(each) == 1 for each in known):
            return dataclasses.replace(candidates, planned_count=max(map(self._count_planned, demand.models)))
        return candidates

    def _count_planned(self, target: Any) -> int:
        """The list of replicas names only PCs, so it does not show that two GPUs of one PC share each step."""
        if target.part not in self._planned_counts:
            route = "/v1/deployments/" + urllib.parse.quote(target.part, safe="")
            try:
                deployment = target.cluster.client().get(route, gpus.TIMEOUT_SECONDS)
            except ClusterError:  # Only a sentence of the tab depends on it.
                deployment = {}
            self._planned_counts[target.part] = count_planned_gpus(deployment)
        return self._planned_counts[target.part]


def _list_and_announce(answer: gpus.Answer, choices: Mapping[str, bool], usage: gpus.Usage) -> tuple[GPU, ...]:
    """Also gives the names to forwards/outcome.py, for the line below a sampler, and to settings.py."""
    listed = gpus.list_gpus(answer, choices, usage)
    endpoint_state.cluster.gpu_names = frozenset(gpu.name for gpu in listed)
    endpoint_state.cluster.own_gpu_names = gpus.list_own_names(answer, listed)
    return listed


def find_conflicting(demands: Mapping[Models, Demand]) -> set[Models]:
    """Returns the workflows that replace each other's deployment, by loading one file with different settings."""
    targets = [(models, target) for models, demand in demands.items() for target in (*demand.models, *demand.parts)]
    return {models for models, a in targets for _, b in targets if a.part == b.part and a.wanted != b.wanted}


def list_blocked(demands: Mapping[Models, Demand]) -> list[Models]:
    """Returns the workflows with a model that waits for another run to end."""
    return [models for models, demand in demands.items() if any(each.is_blocked for each in demand.targets)]


def _is_loaded(demand: Demand) -> bool:
    """Asks the cluster whether a workflow's prompts would load nothing, and so evict nothing."""
    listed = (replicas.list_replicas(target, refresh=True) for target in (*demand.models, *demand.parts))
    return bool(demand.models) and all(each and each[0].is_ready for each in listed)


def _ask_for_replicas(demand: Demand, ready_count: int) -> None:
    """Asks for the other parts only after the diffusion model, which needs the memory more."""
    for target in demand.models:
        replicas.demand(target, demand.prompts, demand.forwards, any_class=not demand.has_one_class)
    for target in demand.parts:
        replicas.demand(target, min(demand.prompts, ready_count + 1), demand.prompts, any_class=False)
