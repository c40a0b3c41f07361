# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Reads the cluster's list of nodes, and decides which of their GPUs can take jobs."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from ...cluster.cluster import list_named
from ...cluster.endpoint import state as endpoint_state
from ...comfy_internals import boundary
from ...scheduler.gpus import GPU, NO_COMFYUI, SWITCHED_OFF, Identity
from ..protocol.gpu_choice import normalise_uuid
from .comfyui_gpus import Traits, can_open, list_matches

TIMEOUT_SECONDS = 3.0
STABLE_FIELDS = ("uuid", "kind", "model", "class", "driver", "integrated")  # A lost device is listed without them.

# These are the reasons for which a GPU is left out.
INTEGRATED = "it is an integrated GPU"
NO_GPU = "it has no GPU"
MAY_BE_OWN = "it may be ComfyUI's own GPU, because PyTorch reports no UUID that tells them apart. Update PyTorch"
# This is the reason for which a GPU of this PC has no worker.
OTHER_MAKER = "ComfyUI's PyTorch does not support that maker's GPUs. Run on can still use it"
# These are the same for another PC, by its field direct_jobs.
GUEST_OBSTACLES = {
    "not_allowed": 'its PC does not allow ComfyUI jobs. Press "Allow ComfyUI jobs" in its distorch tab',
    "no_comfyui": NO_COMFYUI,
}
NO_NODE_OUTPUTS = "this ComfyUI is too new or too old for node outputs"
BUSY_GPU = "gpu_busy"  # The code in other_use for a program that the agent does not know.
OTHER_PROGRAMS = {"comfyui": "another ComfyUI"}  # Its keys are the codes in other_use.
CONDITIONS = {
    "paused": "its PC is paused",
    "unreachable": "the coordinator cannot reach its PC",
    "gpu_unused": "its PC cannot use its GPU",
    "other_protocol": "its PC has another version of distorch",
}

Answer = Mapping[str, Any]  # Of /v1/nodes.
Node = dict[str, Any]
Device = dict[str, Any]


class Claim(NamedTuple):
    gpu: Traits
    reason: str  # A clause.
    allows_child: bool = False  # ComfyUI leaves enough of it for jobs.


class Usage(NamedTuple):
    """The GPUs that ComfyUI uses itself."""

    own: Traits | None = None  # None if it computes on the CPU.
    claims: tuple[Claim, ...] = ()  # The further ones.
    of_children: frozenset[str] = frozenset()  # See ChildReports.list_unconfirmed.
    unconfined_guests: frozenset[str] = frozenset()  # See Guests.unconfined.
    guest_pcs: frozenset[str] = frozenset()  # The other PCs whose guests are connected.


class _LocalGPU(NamedTuple):
    node: Node
    device: Device
    traits: Traits

    @property
    def name(self) -> str:
        return f"{self.node['name']}/{self.device['name']}"


def read_nodes(previous: Answer) -> Answer:
    """Returns the answer of /v1/nodes, or raises ClusterError. Lost devices are completed from a previous answer."""
    answer = endpoint_state.cluster.client().get("/v1/nodes", TIMEOUT_SECONDS)
    known = {(node["name"], d["name"]): d for node in previous.get("nodes", ()) for d in node.get("devices") or []}
    listed = list_named(answer, "nodes")
    endpoint_state.machine.note_commit(listed)
    for node in listed:
        for device in node.get("devices") or []:
            before = known.get((node["name"], device["name"]), {})
            if device.get("lost") and device.get("uuid") in (None, before.get("uuid")):
                device.update({field: before[field] for field in STABLE_FIELDS if field in before})
    return {**answer, "nodes": listed}


def list_gpus(answer: Answer, choices: Mapping[str, bool], usage: Usage) -> tuple[GPU, ...]:
    """Returns all GPUs except ComfyUI's own. choices are the user's, by GPU.key."""
    has_gpu = any(map(list_accelerators, answer["nodes"]))
    gpus = _list_local(answer, choices, usage)
    for node in answer["nodes"]:
        accelerators = list_accelerators(node)
        if endpoint_state.machine.is_local(node) or not node.get("devices"):
            continue
        if len(accelerators) == 1:
            listed = [dataclasses.replace(_describe_gpu(answer, node, accelerators[0], choices), name=node["name"])]
        elif accelerators:
            listed = [_describe_gpu(answer, node, device, choices) for device in accelerators]
        else:
            listed = [_describe_pc(answer, node, choices, has_gpu)]
        for gpu in listed:
            obstacle = _find_guest_obstacle(node, usage.own)
            is_confined = node.get("confines_guests") is True and gpu.name not in usage.unconfined_guests
            allows_all_nodes = node.get("allows_all_nodes") is True
            offer = dataclasses.replace(gpu, accepts_guests=not obstacle, direct_obstacle=obstacle)
            gpus.append(dataclasses.replace(offer, confines_guests=is_confined, allows_all_nodes=allows_all_nodes))
    own_model = usage.own.model if usage.own else ""
    gpus = [dataclasses.replace(gpu, equals_own=bool(own_model) and gpu.model == own_model) for gpu in gpus]
    return tuple(sorted(gpus, key=lambda gpu: (gpu.node, gpu.device)))


def list_all_gpus(answer: Answer) -> list[GPU]:
    """Returns the GPUs of all present PCs, including ComfyUI's own. Only their names and identities are reliable."""
    local_nodes = filter(endpoint_state.machine.is_local, answer["nodes"])
    local = (_describe_gpu(answer, node, device, {}) for node in local_nodes for device in list_accelerators(node))
    return [*local, *(gpu for gpu in list_gpus(answer, {}, Usage()) if not gpu.is_local)]


def list_own_names(answer: Answer, others: Sequence[GPU]) -> frozenset[str]:
    """Returns the spellings of ComfyUI's own GPU. others is the result of list_gpus, which leaves only that GPU out."""
    taken = {name for gpu in others for name in (gpu.key, gpu.path, gpu.node)}
    local_nodes = filter(endpoint_state.machine.is_local, answer["nodes"])
    local = ((node, device) for node in local_nodes for device in list_accelerators(node))
    names = {name for node, d in local for name in (_choose_key(node, d), f"{node['name']}/{d['name']}", node["name"])}
    return frozenset(names - taken)


def list_accelerators(node: Node) -> list[Device]:
    """A lost device may have no kind."""
    devices = node.get("devices") or []
    return [device for device in devices if (device.get("kind") or device["name"].partition(":")[0]) != "cpu"]


def identify_pc(node: Node) -> Identity:
    devices = [device for device in node.get("devices") or [] if not device.get("lost")]
    return _identify(node, [device for device in devices if device.get("kind") != "cpu"] or devices)


def _identify(node: Node, devices: Sequence[Device]) -> Identity:
    """Stored checks have this form, so it must not change."""
    models = sorted(f"{device.get('model', '')} {device.get('uuid', '')}".strip() for device in devices)
    drivers = sorted({device["driver"] for device in devices if device.get("driver")})
    classes = sorted({numerics for device in devices for numerics in device.get("class") or []})
    version = " ".join([node.get("version", ""), *classes]).strip()
    return Identity(node["name"], ", ".join(models), ", ".join(drivers), version)


def _identify_gpu(node: Node, device: Device) -> Identity:
    identity = _identify(node, [device])
    is_unique = all(_identify(node, [other]).device != identity.device for other in _list_neighbours(node, device))
    return identity if is_unique else identity._replace(device=f"{identity.device} {device['name']}")


def _list_neighbours(node: Node, device: Device) -> list[Device]:
    return [other for other in list_accelerators(node) if other["name"] != device["name"]]


def _read_traits(node: Node, device: Device) -> Traits:
    """A device without a UUID reports its name in that place."""
    uuid = device.get("uuid")
    is_unique = uuid != device["name"] and all(other.get("uuid") != uuid for other in _list_neighbours(node, device))
    plain = normalise_uuid(uuid) if is_unique else ""
    return Traits(device.get("kind", ""), device.get("model", ""), plain, bool(device.get("integrated")))


def _list_local(answer: Answer, choices: Mapping[str, bool], usage: Usage) -> list[GPU]:
    local_nodes = sorted(filter(endpoint_state.machine.is_local, answer["nodes"]), key=lambda node: node["name"])
    local = [_LocalGPU(node, d, _read_traits(node, d)) for node in local_nodes for d in list_accelerators(node)]
    traits = [each.traits for each in local]
    own = usage.own
    if own is None:
        may_be_own = [0] if len(local) == 1 else []  # The user has kept ComfyUI off the PC's only GPU.
    else:
        may_be_own = list_matches(own, traits)
    with_own_uuid = [index for index in may_be_own if own and own.uuid and traits[index].uuid == own.uuid]
    surely_own = may_be_own if len(may_be_own) == 1 else with_own_uuid
    claims = {index: claim for claim in usage.claims for index in list_matches(claim.gpu, traits)}
    own_slot_rate = min((_read_slot_rate(local[index].device) for index in surely_own), default=0.0)
    gpus = []
    for index, each in enumerate(local):
        if index in surely_own:
            continue
        child_key = each.traits.uuid or each.device["name"]
        is_own_use = child_key in usage.of_children and each.device.get("other_use") == BUSY_GPU
        obstacle = _find_direct_obstacle(each.traits, own)
        is_shared = index in claims and claims[index].allows_child and not obstacle
        device = each.device
        if (is_own_use or is_shared) and not device.get("lost"):
            device = {**device, "other_use": ""}
        gpu = dataclasses.replace(_describe_gpu(answer, each.node, device, choices), own_slot_rate=own_slot_rate)
        gpu = dataclasses.replace(gpu, is_local=True, uuid="" if obstacle else child_key, direct_obstacle=obstacle)
        uuid = each.traits.uuid
        original = next((other for other in local[:index] if uuid and other.traits.uuid == uuid), None)
        if index in claims:  # The agent takes ComfyUI's work for that of another program.
            is_on = _find_choice(each.node, each.device, choices)
            is_on = not each.traits.is_integrated if is_on is None else is_on
            absence = gpu.absence if is_shared and not gpu.holds_agents_model else claims[index].reason
            gpu = dataclasses.replace(gpu, absence=absence, is_claimed=True, is_on=is_on)
        if index in may_be_own:
            gpu = dataclasses.replace(gpu, absence=MAY_BE_OWN, is_claimed=False)
        elif original is not None:
            gpu = dataclasses.replace(gpu, absence=f"it is the same GPU as {original.name}", is_duplicate=True)
        gpus.append(gpu)
    return gpus


def _find_direct_obstacle(gpu: Traits, own: Traits | None) -> str:
    if not can_open(gpu.kind, own):
        return OTHER_MAKER
    return "" if boundary.is_on(boundary.Feature.NODE_OUTPUTS) else NO_NODE_OUTPUTS


def _find_guest_obstacle(node: Node, own: Traits | None) -> str:
    """A guest on a CPU serves only a ComfyUI without a GPU, because it cannot tell which draws a GPU would make."""
    if own is not None and not list_accelerators(node):
        return NO_GPU
    if node.get("direct_jobs") != "accepted":
        return GUEST_OBSTACLES.get(node.get("direct_jobs", ""), CONDITIONS["other_protocol"])
    return "" if boundary.is_on(boundary.Feature.NODE_OUTPUTS) else NO_NODE_OUTPUTS


def list_node_names(answer: Answer) -> tuple[str, ...]:
    """Absent nodes count too. A deployment is named after its excludes, so it would load again when a PC leaves."""
    return tuple(sorted({node["name"] for node in (*answer["nodes"], *(answer.get("absent") or ()))}))


def _list_other_nodes(answer: Answer, node: Node) -> list[str]:
    return [name for name in list_node_names(answer) if name != node["name"]]


def _describe_gpu(answer: Answer, node: Node, device: Device, choices: Mapping[str, bool]) -> GPU:
    neighbours = sorted(f"{node['name']}/{other['name']}" for other in _list_neighbours(node, device))
    choice = _find_choice(node, device, choices)
    default_absence = _find_default_absence(node, device)
    absence = _find_obstacle(node, device) or ("" if choice else default_absence)
    return GPU(
        name=f"{node['name']}/{device['name']}",
        identity=_identify_gpu(node, device),
        excludes=(*_list_other_nodes(answer, node), *neighbours),
        absence=SWITCHED_OFF if choice is False else absence,
        key=_choose_key(node, device),
        device=device["name"],
        model=device.get("model", ""),
        is_on=not default_absence if choice is None else choice,
        memory_bytes=int(device.get("memory") or 0),
        free_bytes=int(device.get("free") or 0),
        slot_rate=_read_slot_rate(device),
        pinnable_bytes=node.get("pinnable_bytes"),
        is_full=bool(device.get("full")),
        lost_cause=_find_lost_cause(device),
    )


def _read_slot_rate(device: Device) -> float:
    return float(device.get("slot_bytes_per_second") or 0)


def _describe_pc(answer: Answer, node: Node, choices: Mapping[str, bool], cluster_has_gpu: bool) -> GPU:
    """Describes a PC without a GPU."""
    device = max(node["devices"], key=lambda each: (not each.get("lost"), each.get("memory") or 0))
    is_on = choices.get(node["name"], True)
    absence = _find_obstacle(node, device) or (NO_GPU if cluster_has_gpu else "")
    return GPU(
        name=node["name"],
        identity=identify_pc(node),
        excludes=tuple(_list_other_nodes(answer, node)),
        absence=absence if is_on else SWITCHED_OFF,
        key=node["name"],
        device=device["name"],
        model=device.get("model", ""),
        is_on=is_on,
        memory_bytes=int(device.get("memory") or 0),
        free_bytes=int(device.get("free") or 0),
        lost_cause=_find_lost_cause(device),
    )


def _choose_key(node: Node, device: Device) -> str:
    """A GPU's number is used only if neither its UUID nor its model identifies it."""
    traits = _read_traits(node, device)
    has_unique_model = all(other.get("model") != traits.model for other in _list_neighbours(node, device))
    label = device["uuid"] if traits.uuid else traits.model if traits.model and has_unique_model else device["name"]
    return f"{node['name']}/{label}"


def _find_choice(node: Node, device: Device, choices: Mapping[str, bool]) -> bool | None:
    """The GPU's key wins over its name, which a user may type into the setting.

    A GPU stays switched off when its key changes with an update of PyTorch or of the coordinator.
    """
    former_keys = (f"{node['name']}/{device.get('model')}", node["name"])
    was_off = any(choices.get(key) is False for key in former_keys)
    typed = choices.get(f"{node['name']}/{device['name']}")
    if typed is None and not _list_neighbours(node, device):
        typed = choices.get(node["name"])
    return choices.get(_choose_key(node, device), False if was_off and typed is None else typed)


def _name_other_program(device: Device) -> str:
    return OTHER_PROGRAMS.get(device["other_use"], "a game or another program")


def _find_default_absence(node: Node, device: Device) -> str:
    """Returns why a GPU is not taken unless the user has switched it on, or "". That does not end a pause."""
    if device.get("integrated"):
        return INTEGRATED
    if device.get("other_use") and not _find_obstacle(node, device):
        return f"{_name_other_program(device)} has used it in the last minutes"
    return ""


def _find_lost_cause(device: Device) -> str:
    """A paused GPU is listed as lost too, but has no fault."""
    return "" if device.get("other_use") else str(device.get("lost", ""))


def _find_obstacle(node: Node, device: Device) -> str:
    """Returns why the cluster cannot use a device now, or ""."""
    if cause := _find_lost_cause(device):
        return f"it cannot be opened ({cause})"
    if device.get("lost"):
        return f"it is paused while {_name_other_program(device)} uses it"
    if condition := node.get("condition"):
        return CONDITIONS.get(condition, f"its PC cannot help now ({condition})")
    return ""
