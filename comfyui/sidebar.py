# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The content of the sidebar tab: machines, memory, loaded models and the gain of the last image.

The browser gets only this content. The connection line and its token stay in this process.
"""

from __future__ import annotations

import functools
import urllib.parse
from typing import Any

from . import connection, outcome, sharing
from .client import Client
from .cluster import Cluster, lacks_route, seconds
from .errors import ClusterError

TIMEOUT_SECONDS = 10
# The settings of a deployment that affect its speed on one machine.
SETTINGS = ("model", "dtype", "storage", "compute", "precision", "kernels", "objective")


def describe(cluster: Cluster) -> dict[str, Any]:
    """Returns the tab's content. Its state is ready, no_connection, old_coordinator or error."""
    if not connection.given():
        return _problem(
            "no_connection",
            "No cluster is connected.",
            "Run this command on the coordinator's machine. Paste the line that it prints into ComfyUI's settings, under distorch.",
            "distorch token create --client comfyui",
        )
    try:
        client = cluster.client()
        summary = client.get("/v1/summary", TIMEOUT_SECONDS)
    except ClusterError as e:
        if lacks_route(e):
            fix = "Install this version of distorch on the coordinator's machine. Workflows run without the update."
            return _problem("old_coordinator", "The coordinator is too old for this tab.", fix)
        return _problem("error", "The cluster cannot be read.", str(e))
    machines = summary.get("machines") or []
    for machine in machines:
        machine["local"] = sharing.is_local(machine)
    content = {"state": "ready", "machines": machines, "models": summary.get("models") or []}
    if image := cluster.last_image:
        content["image"] = _describe_image(client, image, machines)
    return content


def unload(cluster: Cluster) -> dict[str, str]:
    """Unloads the models that clients loaded, and returns a sentence about the result."""
    found = cluster.free({"unload_models": True, "free_memory": True})
    if found.get("deferred"):
        return {"text": "Models that are in use will be unloaded when their runs end."}
    return {"text": "The models are unloaded." if found.get("freed") else "No model needed unloading."}


def _problem(state: str, what: str, fix: str, command: str = "") -> dict[str, Any]:
    return {"state": state, "problem": {"what": what, "fix": fix, "command": command}}


def _describe_image(client: Client, image: outcome.Image, machines: list[dict[str, Any]]) -> dict[str, Any]:
    """Compares an image's measured time with the forecast for this machine alone. If this machine is
    not in the cluster, the fastest single machine takes its place.
    """
    rows = [{"label": "Measured on the cluster", "seconds": image.seconds, "text": seconds(image.seconds)}]
    local = [m["name"] for m in machines if m["local"] and m.get("memories")]
    name = local[0] if local and image.best_machine not in local else image.best_machine
    headline = image.summary
    if name and image.workload:
        others = tuple(m["name"] for m in machines if m["name"] != name and m.get("memories"))
        who = "this machine" if name in local else name
        try:
            call = _forecast_call(client, image, others)
        except ClusterError:  # the next poll asks again
            return {"headline": headline, "detail": "", "rows": rows}
        if call is None:
            headline = f"The model does not fit on {who} alone"
        elif call > 0:
            alone = call * image.calls
            rows.append({"label": f"Forecast for {who} alone", "seconds": alone, "text": seconds(alone)})
            headline = _compare(image.seconds, alone, who)
    return {"headline": headline, "detail": image.shares, "rows": rows}


@functools.lru_cache(maxsize=1)
def _forecast_call(client: Client, image: outcome.Image, excludes: tuple[str, ...]) -> float | None:
    """Returns the forecast seconds of one model call without some machines, at the image's own size.

    It is None if the model does not fit, and 0 if the deployment is gone.
    """
    name = urllib.parse.quote(image.deployment, safe="")
    try:
        deployment = client.get(f"/v1/deployments/{name}", TIMEOUT_SECONDS)
    except ClusterError as e:
        if e.code == "not_found":
            return 0
        raise
    if deployment.get("recorded"):  # planning it needs its graphs
        return 0
    spec = {key: value for key, value in deployment["spec"].items() if key in SETTINGS}
    spec.update(workload=dict(image.workload), excludes=list(excludes))
    plan = client.send("POST", f"/v1/plan?deployment={name}", spec, TIMEOUT_SECONDS)
    if not plan.get("feasible"):
        return None
    return float(plan["forecast"]["pair_s"] / 2 if image.is_paired else plan["forecast"]["step_s"])


def _compare(measured: float, alone: float, who: str) -> str:
    if alone >= measured * (1 + outcome.SAME_SPEED):
        return f"{alone / measured:.1f} times as fast as {who} alone"
    if measured >= alone * (1 + outcome.SAME_SPEED):
        return f"Took {measured / alone:.1f} times as long as {who} alone"
    return f"As fast as {who} alone"
