# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds the PCs that can sample ahead, and asks the cluster for replicas on them."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping, Sequence
from typing import Any

from .. import nodes
from ..checking.store import PC, identify_pc, open_store
from ..endpoint import state as endpoint_state
from ..errors import ClusterError
from ..forwards import replicas
from ..models import parts
from ..prompts import graph, plan

NODES_SECONDS = 5.0  # between two readings of the cluster's PCs
REPLICAS_SECONDS = 1.0  # between two attempts to list replicas
DEMAND_SECONDS = 4.0  # between two repetitions of a demand that the cluster has met; it expires after 10 s
TIMEOUT_SECONDS = 3.0

Models = frozenset[str]  # Plan.models, which identifies a workflow


@dataclasses.dataclass(frozen=True)
class Machines:
    """The PCs of one workflow."""

    home: tuple[str, ...] = ()  # those of the first replicas, which ComfyUI's own prompts use
    home_seconds: float = 0.0  # per forward
    seconds: dict[str, float] = dataclasses.field(default_factory=dict)  # per forward, by the other ready PCs
    other_classes: dict[str, str] = dataclasses.field(default_factory=dict)  # of the PCs whose rounding differs
    replica_count: int = 0  # of the other PCs, including those that still load
    spare_count: int = 0  # of the usable PCs but one; those that share each step now may get replicas later
    is_loaded: bool = False  # all its models and parts are; known only while the queue has several workflows

    @property
    def has_idle(self) -> bool:
        return 0 < len(self.home) <= self.spare_count

    @property
    def all_seconds(self) -> dict[str, float]:
        """The time of a forward by each PC that has the whole model, including the first replica's."""
        return {**self.seconds, self.home[0]: self.home_seconds} if len(self.home) == 1 else self.seconds


@dataclasses.dataclass(frozen=True)
class Household:
    """The cluster's PCs, for prompts that keep ComfyUI's own loaders on this one."""

    names: tuple[str, ...] = ()  # of all nodes
    others: tuple[str, ...] = ()  # the usable ones that are not this PC
    excluded: tuple[str, ...] = ()  # the PCs that have failed a check; they are not among the others
    pcs: tuple[PC, ...] = dataclasses.field(default=(), compare=False)  # all with a device but this PC, also if paused
    free_bytes: Mapping[str, int] = dataclasses.field(default_factory=dict, compare=False)  # of each PC's emptiest GPU
    lost_devices: Mapping[str, str] = dataclasses.field(default_factory=dict, compare=False)  # the cause, by PC

    def apply_exclusions(self) -> Household:
        """Returns it with the stored exclusions. A PC whose exclusion was lifted becomes usable with the next reading."""
        excluded = tuple(pc.name for pc in self.pcs if open_store().find_exclusion(pc))
        return dataclasses.replace(self, others=tuple(name for name in self.others if name not in excluded), excluded=excluded)

    @property
    def machines(self) -> Machines:
        """Only a job can measure a PC against ComfyUI's own model."""
        count = len(self.others)
        return Machines(seconds=dict.fromkeys(self.others, 0.0), replica_count=count, spare_count=count)

    def list_excludes(self, chosen: str) -> tuple[str, ...]:
        return tuple(name for name in self.names if name != chosen)


def read_household(listed: Sequence[dict[str, Any]]) -> Household:
    """listed are the nodes of /v1/nodes."""
    usable = find_usable(listed)
    others = (node["name"] for node in listed if node["name"] in usable and not endpoint_state.machine.is_local(node))
    pcs = sorted(identify_pc(node) for node in listed if node.get("devices") and not endpoint_state.machine.is_local(node))
    names = tuple(sorted(node["name"] for node in listed))
    free_bytes = {node["name"]: _find_free_bytes(node.get("devices") or []) for node in listed}
    lost = {node["name"]: device["lost"] for node in listed for device in node.get("devices") or [] if device.get("lost")}
    return Household(names, tuple(sorted(others)), pcs=tuple(pcs), free_bytes=free_bytes, lost_devices=lost).apply_exclusions()


def _find_free_bytes(devices: Sequence[dict[str, Any]]) -> int:
    return max((int(device.get("free") or 0) for device in devices if device.get("kind") != "cpu"), default=0)


@dataclasses.dataclass(frozen=True)
class Demand:
    """The work that waits for the cluster."""

    models: Sequence[Any]  # the cluster.Target of each diffusion model
    parts: Sequence[Any]  # those of text encoders and VAEs
    prompts: int  # that could be sampled now, including the running one
    forwards: int
    has_one_class: bool


def combine(listed: Sequence[Sequence[Any]], usable: set[str]) -> Machines:
    """Returns the PCs that have a replica of every model. listed has each model's replicas, the first one first."""
    if not listed or not all(listed):
        return Machines(spare_count=max(0, len(usable) - 1))
    home = tuple(dict.fromkeys(name for found in listed for name in found[0].nodes))
    others = [{r.node: r for r in found[1:] if r.node not in home} for found in listed]
    names = set(others[0]).intersection(*others)
    ready = [name for name in sorted(names) if all(found[name].is_ready for found in others)]
    return Machines(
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


def list_nodes() -> list[dict[str, Any]]:
    return nodes.listed(endpoint_state.cluster.client().get("/v1/nodes", TIMEOUT_SECONDS), "nodes")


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
    """Reads the cluster at a bounded rate. One thread uses it."""

    def __init__(self) -> None:
        self.household = Household()  # empty once two requests in a row have failed
        self._has_failed = False
        self._usable: set[str] = set()
        self._loaded: set[Models] = set()
        self._nodes_due = self._replicas_due = self._demand_due = self._loaded_due = -math.inf

    def read(self, now: float, demands: Mapping[Models, Demand]) -> dict[Models, Machines]:
        if now >= self._nodes_due:
            self._nodes_due = now + NODES_SECONDS
            try:
                listed = list_nodes()
                self._usable, self.household, self._has_failed = find_usable(listed), read_household(listed), False
            except ClusterError:  # a prompt that needs the cluster reports the reason
                self.household, self._has_failed = Household() if self._has_failed else self.household, True
        if len(self._usable) < 2:
            return {}
        if len(demands) < 2:
            self._loaded, self._loaded_due = set(), -math.inf
        elif now >= self._loaded_due:  # all at once, because one workflow may evict another
            self._loaded_due = now + REPLICAS_SECONDS
            self._loaded = {models for models, demand in demands.items() if _is_loaded(demand)} - find_conflicting(demands)
        found = {models: self._list_machines(now, demand) for models, demand in demands.items()}
        is_due = now >= self._demand_due
        for demand, machines in zip(demands.values(), found.values()):
            is_satisfied = len(machines.seconds) >= min(machines.spare_count, demand.prompts - 1)
            if demand.prompts > 1 and (is_due or not is_satisfied):
                self._demand_due = now + DEMAND_SECONDS if is_due else self._demand_due
                _ask_for_replicas(demand, len(machines.seconds))
        return {models: dataclasses.replace(machines, is_loaded=models in self._loaded) for models, machines in found.items()}

    def _list_machines(self, now: float, demand: Demand) -> Machines:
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
