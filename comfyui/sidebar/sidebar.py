# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The content of the sidebar tab: the queue, measured and expected times, loaded models and machines.

tab.py turns it into the view that the page draws. The browser gets only this content.
The connection line and its token stay in this process.
"""

from __future__ import annotations

import functools
import socket
from typing import Any

from ..checks import state as checks_state
from ..cluster import connection
from ..cluster.client import Client
from ..cluster.cluster import Cluster, seconds
from ..cluster.endpoint import state as endpoint_state
from ..comfy_internals import boundary
from ..comfy_internals.host import bundle, terminal_advice, user_settings
from ..errors import ClusterError, Unreachable
from ..executor import state as executor_state
from ..gain import queues, wording
from ..sentences import capitalise
from ..setup import advice
from ..split_model.forwards import outcome
from . import comparison, gpu_rows, tab

TIMEOUT_SECONDS = 10
MAX_LIMITS = 8  # problems of machines that the tab shows


def describe(cluster: Cluster) -> dict[str, Any]:
    """Returns the tab's content. Its state is ready, no_connection or error."""
    content = _describe_cluster(cluster)
    if boundary.notices:
        content["turned_off"] = boundary.list_sentences()
    content["view"] = tab.build_view(content).to_json()
    return terminal_advice.remove_commands(content) if connection.is_managed() else content


def _describe_cluster(cluster: Cluster) -> dict[str, Any]:
    if not connection.given() and not connection.is_managed():
        # The setup screen says what to do, and a PC that shares its GPU needs no connection.
        if bundle.is_set_up_in_tab():
            return {"state": "no_connection"}
        return _problem(
            "no_connection",
            "No cluster is connected.",
            "Paste a connection line into ComfyUI's settings, under distorch. "
            "If you have none, run this command on the coordinator's machine.",
            "distorch token create --client comfyui",
        )
    try:
        client = cluster.client()
        summary = client.get("/v1/summary", TIMEOUT_SECONDS)
    except ClusterError as e:
        if waiting := endpoint_state.waiter.describe():
            return _problem("error", "The queue waits for the cluster, and continues when it answers.", waiting)
        if isinstance(e, Unreachable) and connection.is_managed():  # the setup screen shows the start or the failure
            return {"state": "error"}
        return _problem("error", "The cluster cannot be read.", str(e))
    machines = summary.get("machines") or []
    for machine in machines:
        machine["local"] = endpoint_state.machine.is_local(machine)
        if connection.is_managed():
            advice.replace_fixes(machine)
    if connection.is_managed():
        _mark_starting_agent(machines)
    content: dict[str, Any] = {"state": "ready", "machines": machines, "models": summary.get("models") or []}
    content["limits"] = _describe_limits(machines)
    if waiting := endpoint_state.waiter.describe():  # the node shows only two lines of it, and may be off the screen
        content["limits"].insert(
            0, {"severity": "warning", "what": "The running prompt waits. The others stay queued.", "fix": waiting}
        )
        content["waiting"] = waiting
    content["lookahead"] = executor_state.installation.describe()
    content["settings"] = _read_switches(content["lookahead"])
    content["workflow_check"] = _summarise_workflow_check()
    if queue := content["lookahead"].pop("last_queue", None):
        content["last_queue"] = _describe_queue(queues.Summary(**queue), machines)
    if image := cluster.last_image:
        content["image"] = _describe_image(image)
        content["comparison"] = _describe_comparison(client, image, machines)
    return content


def _mark_starting_agent(machines: list[dict[str, Any]]) -> None:
    """Recognises this PC while its agent starts. It has no address then, but the setup names it after its host."""
    if any(machine["local"] for machine in machines):
        return
    own_name = socket.gethostname().partition(".")[0].lower()
    for machine in machines:
        machine["local"] = machine.get("state") == "missing" and machine["name"] == own_name


def _read_switches(lookahead: dict[str, Any]) -> dict[str, bool]:
    """Reads the stored switches, because the planning thread sees a click only later.

    While ComfyUI is writing their file, that thread's values apply.
    """
    stored = user_settings.read()
    if stored is None:
        return dict(lookahead.get("switches") or {"uses_other_gpus": False, "prepares_next": False})
    return {
        "uses_other_gpus": stored.get(gpu_rows.USE_OTHER_GPUS) is True,
        "prepares_next": stored.get(tab.PREPARE_NEXT) is True,
    }


def _summarise_workflow_check() -> dict[str, Any] | None:
    latest = checks_state.results.latest
    return latest and {field: latest.get(field) for field in ("activity", "verdict", "has_passed")}


def unload(cluster: Cluster) -> dict[str, str]:
    """Unloads the models that clients loaded, and returns a sentence about the result."""
    found = cluster.free({"unload_models": True, "free_memory": True})
    if found.get("deferred"):
        return {"text": "Models that are in use will be unloaded when their runs end."}
    return {"text": "The models are unloaded." if found.get("freed") else "No model needed unloading."}


def _problem(state: str, what: str, fix: str, command: str = "") -> dict[str, Any]:
    return {"state": state, "problem": {"what": what, "fix": fix, "command": command}}


def _describe_limits(machines: list[dict[str, Any]]) -> list[dict[str, str]]:
    """Returns the problems of all machines, worst first."""
    problems = [problem for machine in machines for problem in machine.get("problems") or []]
    missing = [machine["name"] for machine in machines if machine.get("state") == "missing"]
    if connection.is_managed() and not any(machine["local"] for machine in machines if machine["name"] not in missing):
        missing = []  # this PC is one of them, and the setup screen shows its start or failure
    for name in missing:
        fix = f"Switch {name} on and start distorch there. If it is running, run `distorch doctor` on both PCs."
        if connection.is_managed():
            fix = f"Switch {name} on, and start ComfyUI or distorch there. If it runs, finish the steps on its screen."
        problems.append({"severity": "note", "text": f"{name} is missing.", "fix": fix})
    problems.sort(key=lambda problem: {"broken": 0, "note": 2}.get(problem["severity"], 1))
    return [{"severity": p["severity"], "what": p["text"], "fix": p.get("fix", "")} for p in problems[:MAX_LIMITS]]


def _make_row(label: str, time: float) -> dict[str, Any]:
    return {"label": label, "time": time, "text": seconds(time)}


def _compare_times(measured: float, alone: float | None) -> list[dict[str, Any]]:
    return [_make_row("With distorch", measured), _make_row("ComfyUI alone, at its best", alone)] if alone else []


def _describe_image(image: outcome.Image) -> dict[str, Any]:
    """Returns the line after the last image in parts. Its rows are measured seconds."""
    sentences = [image.shares, *map(capitalise, image.notes.split("; "))]
    estimate = None if image.alone_seconds else image.estimated_alone_seconds
    if estimate:
        advice = "To measure it, run the workflow once with the route This GPU only"
        sentences.append(f"The time of ComfyUI alone is estimated from this GPU's part of each step. {advice}")
    elif not image.alone_seconds and not image.is_ahead:
        advice = "Run the workflow once with ComfyUI's own loaders, and with the route This GPU only"
        sentences.append(f"No comparison: {queues.UNMEASURED}. {advice}")
    return {
        "headline": f"Sampling took {wording.describe_duration(image.total_seconds, image.alone_seconds)}",
        "detail": " ".join(f"{sentence}." for sentence in sentences if sentence),
        "rows": _compare_times(image.total_seconds, image.alone_seconds),
        "estimated_alone_seconds": estimate,
    }


def _describe_queue(queue: queues.Summary, machines: list[dict[str, Any]]) -> dict[str, Any]:
    """Returns the last finished queue with the fields of an image, and with each GPU's number of prompts."""
    local = {machine["name"] for machine in machines if machine["local"]}
    own = {queues.COMFYUI, *local.difference(endpoint_state.cluster.gpu_names)}  # An agent names it after its PC.
    counts: dict[str, float] = {}
    for name, count in queue.shares.items():
        label = wording.THIS_GPU if name in own else name
        counts[label] = counts.get(label, 0.0) + count
    total = sum(counts.values())
    shares = ", ".join(
        f"{name} sampled {round(count, 1):g} ({100 * count / total:.0f} %)" for name, count in counts.items()
    )
    shares = capitalise(shares) if shares.startswith(wording.THIS_GPU) else shares
    return {
        "headline": f"{queue.prompts} prompts took {wording.describe_duration(queue.seconds, queue.alone_seconds)}",
        "detail": f"{shares}." + (f" No comparison: {queue.obstacle}." if queue.obstacle else ""),
        "rows": _compare_times(queue.seconds, queue.alone_seconds),
        "prompts": queue.prompts,
        "seconds": queue.seconds,
        "shares": counts,
        "own_label": wording.THIS_GPU,
    }


def _describe_comparison(client: Client, image: outcome.Image, machines: list[dict[str, Any]]) -> dict[str, Any]:
    """Returns the forecast for a whole image and a queue of the last image's model. It is empty if there is none."""
    usable = [m for m in machines if m.get("state") == "ready" and not m.get("condition")]
    ready = tuple(m["name"] for m in usable)
    gpu_count = sum(memory.get("name") != "RAM" for m in usable for memory in m.get("memories") or [])
    if not image.deployment or len(ready) < 2 and gpu_count < 2:
        return {}
    try:
        found = _request_comparison(
            client, image.deployment, image.steps, (tuple(sorted(image.workload.items())), ready)
        )
    except ClusterError:  # the next poll asks again
        return {}
    if not found.get("comfyui_alone"):
        return {}
    rows = [
        _make_row("One image", found["distorch"]["image_seconds"]),
        _make_row("Each image of a queue", found["distorch"]["queue_image_seconds"]),
        _make_row("ComfyUI alone", found["comfyui_alone"]["image_seconds"]),
    ]
    options = []
    for method in found.get("approximations") or []:
        detail = f"{method['enable']} {method['compare']}"
        if connection.is_managed():
            detail = terminal_advice.remove_alternatives(detail)
        options.append({"text": method["text"], "detail": detail.replace("`", "")})
    steps = f", at {found['steps']} step{'s' * (found['steps'] != 1)}" if found["steps"] else ""
    return {"title": f"Expected for this model{steps}", "text": found["text"], "rows": rows, "options": options}


@functools.lru_cache(maxsize=1)
def _request_comparison(client: Client, deployment: str, steps: int, _inputs: object) -> dict[str, Any]:
    """Caches the comparison until the image's size, its steps or the machines change.

    The comparison takes several searches.
    """
    try:
        return comparison.for_deployment(client, deployment, steps)
    except ClusterError as e:
        if e.code == "not_found":
            return {}
        raise
