# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Reads the cluster's GPUs and replicas at a bounded rate, and asks for further replicas."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping, Sequence
from typing import Any

from ...errors import ClusterError
from ...forwards import replicas
from ...models import parts
from ...prompts import graph, plan
from ..core.gpus import GPU, Candidates
from ..core.workflows import Demand, Models
from . import gpus

NODES_SECONDS = 5.0  # between two readings of the cluster's PCs
REPLICAS_SECONDS = 1.0  # between two attempts to list replicas
DEMAND_SECONDS = 4.0  # between two repetitions of a demand that the cluster has met; it expires after 10 s


def combine(listed: Sequence[Sequence[Any]], usable: set[str]) -> Candidates:
    """Returns the PCs that have a replica of every model. listed has each model's replicas, the first one first."""
    if not listed or not all(listed):
        return Candidates(spare_count=max(0, len(usable) - 1))
    home = tuple(dict.fromkeys(name for found in listed for name in found[0].nodes))
    others = [{r.node: r for r in found[1:] if r.node not in home} for found in listed]
    names = set(others[0]).intersection(*others)
    ready = [name for name in sorted(names) if all(found[name].is_ready for found in others)]
    return Candidates(
        home=home,
        home_seconds=max(found[0].seconds for found in listed),
        seconds={name: max(found[name].seconds for found in others) for name in ready},
        other_classes={
            name: found[name].numerics
            for first, found in zip(listed, others)
            for name in ready
            if found[name].numerics != first[0].numerics
        },
        replica_count=len(names),
        spare_count=max(len(names), len(usable) - 1),
    )


def find_usable(listed: Sequence[dict[str, Any]]) -> set[str]:
    """Returns the PCs of /v1/nodes that have a GPU, or all PCs with a device if none has a GPU.

    A further GPU of a PC counts as a PC, with the name of its replica, such as "den/cuda:1". A PC that is paused or
    cannot help is left out.
    """
    usable: set[str] = set()
    for node in listed:
        gpus = [device["name"] for device in node.get("devices") or [] if device.get("kind") != "cpu"]
        usable.update(f"{node['name']}/{gpu}" if i else node["name"] for i, gpu in enumerate(gpus))
    usable = usable or {node["name"] for node in listed if node.get("devices")}
    unable = {node["name"] for node in listed if node.get("condition")}
    return {name for name in usable if name.partition("/")[0] not in unable}


def find_parts(prompt: graph.Prompt, cache: Any) -> list[Any]:
    """Returns the cluster.Target of each text encoder and VAE that a prompt's loaders have put into ComfyUI's cache."""
    entries = filter(None, map(cache.get_local, plan.find_cluster_loaders(prompt)))
    patchers = (getattr(value, "patcher", None) for entry in entries for values in entry.outputs for value in values)
    return [p.attachments[parts.MERGER].deployment.target for p in patchers if isinstance(p, parts.PartPatcher)]


class Survey:
    """One thread uses it."""

    def __init__(self) -> None:
        self.gpus: tuple[GPU, ...] = ()  # It is empty once two requests in a row have failed.
        self._has_failed = False
        self._choices: Mapping[str, bool] = {}
        self._usable: set[str] = set()
        self._loaded: set[Models] = set()
        self._nodes_due = -math.inf
        self._replicas_due = -math.inf
        self._demand_due = -math.inf
        self._loaded_due = -math.inf

    def read_gpus(self, now: float, choices: Mapping[str, bool]) -> None:
        if now < self._nodes_due and choices == self._choices:
            return
        self._nodes_due = now + NODES_SECONDS
        self._choices = choices
        try:
            answer = gpus.read_nodes()
        except ClusterError:  # A prompt that needs the cluster reports the reason.
            if self._has_failed:
                self.gpus = ()
            self._has_failed = True
            return
        self.gpus = gpus.list_gpus(answer, choices)
        self._usable = find_usable(answer["nodes"])
        self._has_failed = False

    def read_replicas(self, now: float, demands: Mapping[Models, Demand]) -> dict[Models, Candidates]:
        if len(self._usable) < 2:
            return {}
        if len(demands) < 2:
            self._loaded = set()
            self._loaded_due = -math.inf
        elif now >= self._loaded_due:  # all at once, because one workflow may evict another
            self._loaded_due = now + REPLICAS_SECONDS
            self._loaded = {models for models, demand in demands.items() if _is_loaded(demand)} - find_conflicting(demands)
        found = {models: self._list_candidates(now, demand) for models, demand in demands.items()}
        is_due = now >= self._demand_due
        for demand, candidates in zip(demands.values(), found.values()):
            is_satisfied = len(candidates.seconds) >= min(candidates.spare_count, demand.prompts - 1)
            if demand.prompts > 1 and (is_due or not is_satisfied):
                self._demand_due = now + DEMAND_SECONDS if is_due else self._demand_due
                _ask_for_replicas(demand, len(candidates.seconds))
        return {models: dataclasses.replace(candidates, is_loaded=models in self._loaded) for models, candidates in found.items()}

    def _list_candidates(self, now: float, demand: Demand) -> Candidates:
        known = [replicas.list_replicas(target) for target in demand.models]
        is_outdated = demand.prompts > 1 and now >= self._demand_due + REPLICAS_SECONDS  # a demand updates the list
        if (is_outdated or not all(known)) and now >= self._replicas_due:
            self._replicas_due = now + REPLICAS_SECONDS
            known = [replicas.list_replicas(target, refresh=True) for target in demand.models]
        return combine(known, self._usable)


def find_conflicting(demands: Mapping[Models, Demand]) -> set[Models]:
    """Returns the workflows that replace each other's deployment, because they load one file with different settings."""
    targets = [(models, target) for models, demand in demands.items() for target in (*demand.models, *demand.parts)]
    return {models for models, a in targets for _, b in targets if a.part == b.part and a.wanted != b.wanted}


def list_blocked(demands: Mapping[Models, Demand]) -> list[Models]:
    """Returns the workflows with a model that waits for another run to end."""
    return [models for models, demand in demands.items() if any(each.is_blocked for each in demand.targets)]


def _is_loaded(demand: Demand) -> bool:
    """Asks the cluster whether a workflow's prompts would load nothing, and so evict nothing."""
    listed = (replicas.list_replicas(target, refresh=True) for target in (*demand.models, *demand.parts))
    return bool(demand.models) and all(found and found[0].is_ready for found in listed)


def _ask_for_replicas(demand: Demand, ready_count: int) -> None:
    """Asks for the other parts only after the diffusion model, which needs the memory more."""
    for target in demand.models:
        replicas.demand(target, demand.prompts, demand.forwards, any_class=not demand.has_one_class)
    for target in demand.parts:
        replicas.demand(target, min(demand.prompts, ready_count + 1), demand.prompts, any_class=False)
