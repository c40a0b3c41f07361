# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Asks the cluster how a whole image and a queue compare with ComfyUI alone on this machine.

It is the comparison of `distorch plan` and of the dashboard's Planner.
"""

from __future__ import annotations

import urllib.parse
from typing import Any

from ..cluster.client import Client
from ..cluster.cluster import USUAL, Cluster
from ..cluster.endpoint import state as endpoint_state
from ..split_model.models import diffusion

TIMEOUT_SECONDS = 20
# The settings of a deployment that affect its speed.
SETTINGS = (
    "model",
    "with",
    "dtype",
    "storage",
    "compute",
    "precision",
    "kernels",
    "numerics",
    "objective",
    "excludes",
    "workload",
    "state_bits",
)


def for_model(cluster: Cluster, model: str) -> dict[str, Any]:
    """Returns the comparison for a model file with a new loader's settings. It is empty if there is no forecast."""
    client, file = cluster.client(), diffusion.find_unknown(cluster, model)
    if file is not None and not file.header.get("architecture"):
        return _for_recorded_file(client, file.id)
    return _request(client, "", {"model": model, "workload": USUAL, "precision": "comfyui"})


def for_deployment(client: Client, name: str, steps: int) -> dict[str, Any]:
    """Returns the comparison for a deployment's model and size. It is empty if there is no forecast.

    Its key steps has the number that was counted. That is the model's usual one for 0.
    """
    quoted = urllib.parse.quote(name, safe="")
    deployment = client.get(f"/v1/deployments/{quoted}", TIMEOUT_SECONDS)
    if deployment.get("recorded"):  # planning it needs its graphs
        return {}
    if deployment["spec"].get("allocation") or deployment["spec"].get("virtual_vram"):
        return {}  # A model that is placed by hand gets no replicas, so the planner's forecast is not its own.
    spec = {key: value for key, value in deployment["spec"].items() if key in SETTINGS}
    return _request(client, f"&deployment={quoted}&steps={steps}", spec)


def _for_recorded_file(client: Client, file_id: str) -> dict[str, Any]:
    """Returns the comparison with the first node of this machine on which ComfyUI alone can run the model."""
    endpoint_state.machine.report(client)
    for node in endpoint_state.machine.nodes:
        query = urllib.parse.urlencode({"id": file_id, "comfyui": node})
        found: dict[str, Any] = client.get(f"/v1/files/comparison?{query}", TIMEOUT_SECONDS).get("comparison") or {}
        if found.get("comfyui_alone"):
            return found
    return {}


def _request(client: Client, query: str, spec: dict[str, Any]) -> dict[str, Any]:
    endpoint_state.machine.report(client)
    plan = client.send("POST", f"/v1/plan?verdict=true{query}", spec, TIMEOUT_SECONDS)
    verdict = (plan.get("report") or {}).get("verdict") or {}
    found: dict[str, Any] = verdict.get("comparison") or {}
    steps = (verdict.get("request") or {}).get("steps", 0)
    return {**found, "steps": steps} if found.get("comfyui_node") in endpoint_state.machine.nodes else {}
