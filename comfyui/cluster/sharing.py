# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""One GPU for ComfyUI and an agent beside it.

machine.py finds the cluster's nodes on this machine. Before a sampling, ComfyUI unloads the weights
that occupy planned memory of such a node's GPU, and returns its loans. After the sampling, ComfyUI
borrows memory as it needs it (borrowing.py).
"""

from __future__ import annotations

import contextlib
import functools
import logging
from collections.abc import Iterator

import torch

import comfy.model_management

from .endpoint import exclusion
from .endpoint import state as endpoint_state
from ..comfy_internals.host import state as host_state
from ..comfy_internals.host import borrowing
from ..errors import ClusterError

log = logging.getLogger("distorch")

ALL = 1e30  # bytes: more than any device has


class Sharing:
    """What one sampling on a MODEL does about the local GPUs."""

    def __init__(self, target, device: torch.device):
        self.target, self.device = target, device
        self.spare_bytes = 0  # of the GPU that no plan uses; 0 if the plan may change
        self.shared = self._shared() if device.type != "cpu" else []

    def _shared(self) -> list[tuple[str, str]]:
        """(node, device) of the cluster that are the device which ComfyUI uses."""
        try:
            nodes = self.target.cluster.client().get("/v1/nodes", 5)
            used = self._used()
        except ClusterError:
            return []
        local = [n for n in nodes.get("nodes") or [] if endpoint_state.machine.is_local(n)]
        own = [(n["name"], d) for n in local if (d := same_gpu(self.device, n.get("devices") or []))]
        endpoint_state.machine.gpus = tuple(f"{node}/{d['name']}" for node, d in own)
        excludes = self.target.wanted.get("excludes", ())
        allowed = [(node, d) for node, d in own if not exclusion.is_excluded(excludes, node, d["name"])]
        # A GPU that ComfyUI has filled is listed as lost, and is in no plan until it is freed.
        shared = [(node, d) for node, d in allowed if used is None or d.get("lost") or (node, d["name"]) in used]
        if used is not None and len(shared) == 1:
            self.spare_bytes = shared[0][1].get("free") or 0
        return [(node, d["name"]) for node, d in shared]

    def _used(self) -> set | None:
        """Devices that the deployment's plan names; None where it may be placed anew."""
        if self.target.owned and not self.target.placed:
            return None
        try:
            found = self.target.cluster.deployment(self.target.part)
        except ClusterError as e:
            if e.code != "not_found":
                raise
            return None
        if found.get("state", "ready") != "ready":  # evicted, for example
            return None
        return {(s.get("node"), s.get("device")) for s in found.get("plan") or []}

    def before(self):
        if not self.shared:  # The agent still holds the models of earlier samplings, so ComfyUI keeps borrowing.
            return
        host_state.borrower.disable()
        if self.spare_bytes:
            self._unload_beyond(self.spare_bytes)
            if not self._return_loans():
                return
        comfy.model_management.free_memory(ALL, self.device)
        for failure in self._return_loans():  # it costs only speed
            log.warning("distorch: %s", failure)

    def _unload_beyond(self, limit_bytes: int):
        """Unloads ComfyUI's weights until at most limit_bytes remain, so that a text encoder can stay for the next prompt."""
        management = comfy.model_management
        held = sum(m.loaded_size() for m in management.loaded_models() if m and m.load_device == self.device)
        if held > limit_bytes:
            management.free_memory(management.get_free_memory(self.device) + held - limit_bytes, self.device)

    def _return_loans(self) -> list[str]:
        """Gives unused memory back to the agents. Returns the failures, which mean that too little is free."""
        comfy.model_management.soft_empty_cache()
        failures = []
        for node, device in self.shared:
            try:
                lend(self.target.cluster, {"node": node, "device": device, "restore": True})
            except ClusterError as e:
                failures.append(f"{node}/{device}: {e}")
        return failures

    def after(self):
        if self.shared:
            host_state.borrower.enable(borrowing.Lenders(self.device, self.shared, functools.partial(lend, self.target.cluster)))


@contextlib.contextmanager
def yielding_gpu(target) -> Iterator[None]:
    """Surrounds one forward of a part, such as a VAE or a ControlNet, as Sharing surrounds a sampling.

    During a sampling it does nothing, because unloading the sampled model would remove its weights and LoRAs.
    """
    if any(getattr(p and p.model, "current_patcher", None) for p in comfy.model_management.loaded_models()):
        yield
        return
    share = Sharing(target, comfy.model_management.get_torch_device())
    share.before()
    try:
        yield
    finally:
        share.after()


def lend(cluster, body: dict):
    cluster.client().send("POST", "/v1/lend", body, 10)


def same_gpu(device: torch.device, listed: list[dict]) -> dict | None:
    """Returns the listed device that is ComfyUI's. The two programs may number GPUs differently,
    so names are compared only where UUIDs are missing or equal.
    """
    own = gpu_uuid(device)
    uuids = [plain_uuid(d.get("uuid")) if d.get("uuid") != d.get("name") else "" for d in listed]
    if own and any(uuids):
        listed = [d for d, uuid in zip(listed, uuids) if uuid == own]
        if len(listed) == 1:
            return listed[0]
    return next((d for d in listed if d.get("name") == f"{device.type}:{device.index or 0}"), None)


def gpu_uuid(device: torch.device) -> str:
    """Returns the UUID of ComfyUI's GPU, or "" if PyTorch does not report one."""
    try:
        return plain_uuid(getattr(torch, device.type).get_device_properties(device).uuid)
    except (AttributeError, AssertionError, RuntimeError):
        return ""


def plain_uuid(uuid) -> str:
    return str(uuid or "").lower().removeprefix("gpu-")
