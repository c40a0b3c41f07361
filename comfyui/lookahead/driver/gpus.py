# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Reads the cluster's list of nodes, and decides which of their GPUs can take jobs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import comfy.model_management

from ... import nodes, sharing
from ...endpoint import state as endpoint_state
from ..core.gpus import GPU, Identity

TIMEOUT_SECONDS = 3.0
OLD_COORDINATOR = "the coordinator is too old to use single GPUs of a PC. Update distorch"

Node = dict[str, Any]  # An entry of /v1/nodes.
Device = dict[str, Any]


def read_nodes() -> dict[str, Any]:
    """Returns the answer of /v1/nodes. It raises ClusterError."""
    answer = endpoint_state.cluster.client().get("/v1/nodes", TIMEOUT_SECONDS)
    return {**answer, "nodes": nodes.listed(answer, "nodes")}


def list_gpus(answer: Mapping[str, Any], choices: Mapping[str, bool]) -> tuple[GPU, ...]:
    """Returns all GPUs except ComfyUI's own. choices are the user's, by GPU.key."""
    listed: Sequence[Node] = sorted(answer["nodes"], key=lambda node: node["name"])
    has_gpu = any(map(_list_accelerators, listed))
    gpus = []
    for node in listed:
        other_nodes = tuple(other["name"] for other in listed if other is not node)
        if endpoint_state.machine.is_local(node):
            gpus += _list_local(node, other_nodes, choices, answer.get("excludes_devices", False))
        elif len(_list_accelerators(node)) > 1 and answer.get("excludes_devices"):
            gpus += [_describe_device(node, device, other_nodes, choices, False) for device in _list_accelerators(node)]
        elif node.get("devices"):
            gpus.append(_describe_pc(node, other_nodes, choices, has_gpu))
    return tuple(gpus)


def identify_pc(node: Node) -> Identity:
    devices = [device for device in node.get("devices") or [] if not device.get("lost")]
    return _identify(node["name"], node, [device for device in devices if device.get("kind") != "cpu"] or devices)


def _identify(name: str, node: Node, devices: Sequence[Device]) -> Identity:
    models = sorted(f"{device.get('model', '')} {device.get('uuid', '')}".strip() for device in devices)
    drivers = sorted({device["driver"] for device in devices if device.get("driver")})
    classes = sorted({numerics for device in devices for numerics in device.get("class") or []})
    return Identity(name, ", ".join(models), ", ".join(drivers), " ".join([node.get("version", ""), *classes]).strip())


def _list_accelerators(node: Node) -> list[Device]:
    return [device for device in node.get("devices") or [] if device.get("kind") != "cpu"]


def _list_local(node: Node, other_nodes: tuple[str, ...], choices: Mapping[str, bool], can_exclude: bool) -> list[GPU]:
    devices = _list_accelerators(node)
    own_device = comfy.model_management.get_torch_device() if devices else None
    own = sharing.same_gpu(own_device, devices) if own_device else None
    others = (device for device in devices if own is None or device["name"] != own["name"])
    obstacle = "" if can_exclude else OLD_COORDINATOR
    return [_describe_device(node, device, other_nodes, choices, True, obstacle) for device in others]


def _describe_device(
    node: Node,
    device: Device,
    other_nodes: tuple[str, ...],
    choices: Mapping[str, bool],
    is_local: bool,
    obstacle: str = "",
) -> GPU:
    name = f"{node['name']}/{device['name']}"
    neighbours = (f"{node['name']}/{other['name']}" for other in _list_accelerators(node) if other is not device)
    key = _choose_key(node, device)
    default_absence = _find_default_absence(device)
    return GPU(
        name=name,
        identity=_identify(name, node, [device]),
        excludes=(*other_nodes, *neighbours),
        absence=obstacle or _find_absence(node, device, choices.get(key), default_absence),
        key=key,
        device=device["name"],
        model=device.get("model", ""),
        is_local=is_local,
        is_on=choices.get(key, not default_absence),
        memory_bytes=int(device.get("memory") or 0),
        free_bytes=int(device.get("free") or 0),
        lost_cause=device.get("lost", ""),
        former_identity=None if is_local else identify_pc(node),
    )


def _describe_pc(node: Node, other_nodes: tuple[str, ...], choices: Mapping[str, bool], cluster_has_gpu: bool) -> GPU:
    """Describes a PC with one GPU. With an older coordinator, all GPUs of a PC count as one."""
    accelerators = _list_accelerators(node)
    device = max(accelerators or node["devices"], key=lambda each: each.get("free") or 0)
    key = _choose_key(node, device) if len(accelerators) == 1 else node["name"]
    default_absence = _find_default_absence(device)
    obstacle = "it has no GPU" if cluster_has_gpu and not accelerators else ""
    return GPU(
        name=node["name"],
        identity=identify_pc(node),
        excludes=other_nodes,
        absence=obstacle or _find_absence(node, device if len(accelerators) == 1 else {}, choices.get(key), default_absence),
        key=key,
        device=device.get("name", ""),
        model=device.get("model", ""),
        is_on=choices.get(key, not default_absence),
        memory_bytes=int(device.get("memory") or 0),
        free_bytes=int(device.get("free") or 0) if accelerators else 0,
        lost_cause=next((each["lost"] for each in node["devices"] if each.get("lost")), ""),
    )


def _choose_key(node: Node, device: Device) -> str:
    """A device without a UUID of its own reports its name in that place."""
    uuid = device.get("uuid", "")
    return f"{node['name']}/{uuid or device['name']}"


def _find_default_absence(device: Device) -> str:
    """Returns why a GPU is not taken unless the user has switched it on, or ""."""
    if device.get("integrated"):
        return "it is an integrated GPU"
    return "a game or another ComfyUI is using it" if device.get("other_use") else ""


def _find_absence(node: Node, device: Device, choice: bool | None, default_absence: str) -> str:
    if choice is False:
        return "it is switched off"
    if device.get("lost"):
        return f"it cannot be opened ({device['lost']})"
    if node.get("condition"):
        return "its PC is paused or cannot help now"
    return "" if choice else default_absence
