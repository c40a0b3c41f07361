# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Builds the tab's row for each GPU: what it does now, or why it is idle and the button that helps.

All functions are pure. Their input is the content of sidebar.py.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any

from ..checks import status as check_status
from ..scheduler import options
from ..scheduler.gpus import find_node
from ..scheduler.retries import failures
from ..scheduler.timing.forecast import HERE
from ..scheduler.view import health
from ..scheduler.view.activities import Kind, describe_time_left
from .view import (
    RETRY,
    RETRY_WORKFLOW,
    SAVE_REPORT,
    Action,
    Bar,
    Button,
    Row,
    Status,
    Tone,
    keep_if_long,
    make_details,
    shorten,
    shorten_name,
)

Content = Mapping[str, Any]

USE_OTHER_GPUS = "distorch.useOtherPCs"
START_EARLY = "distorch.sampleAhead"
OWN_KEY = "comfyui"
PAUSED_BY_OWNER = "owner"  # This is the subject of the coordinator's problem about a pause.
UNRESPONSIVE = "unresponsive"  # This is the state of a machine whose agent is registered but silent.
WORK = {
    Kind.CURRENT: "Computing the current prompt",
    Kind.TOGETHER: "Computing with the other GPUs",
    Kind.INVITED: "Getting ready to share the current prompt",
    Kind.QUEUED: "Computing a queued prompt",
    Kind.NEXT: "Preparing the next image",
    Kind.LOADING: "Loading the models",
    Kind.WARM_UP: "Warming up for your next queue",
    Kind.TEST: "Running a short test",
}
RESULTS = {
    Kind.FINISHED: "Has finished a queued prompt",
    Kind.PREPARED: "The next image is ready for Run",
}
# The summaries of these stages have internal terms, so they are folded.
FAILURE_TITLES = {
    failures.START: "distorch's child process cannot start on this PC.",
    failures.GPU: "distorch's child process cannot open this PC's GPU.",
    failures.PROCESS: "distorch's child process on this PC has crashed or hangs.",
    failures.CHILD_MEMORY: "The GPU has too little free memory for this workflow.",
    failures.TEST: "A short test job has failed.",
}
HOW_TO_FIX = Button("How to fix it", Action.SHOW_DETAILS)


def build_rows(content: Content) -> tuple[Row, ...]:
    """Returns ComfyUI's own GPU, the other GPUs, and the other PCs of which no GPU is listed."""
    machines = {machine["name"]: machine for machine in content["machines"]}
    gpus = content["lookahead"].get("gpus", [])
    listed = {find_node(gpu["name"]) for gpu in gpus}
    rows = [_build_gpu_row(content, gpu, machines.get(find_node(gpu["name"]), {})) for gpu in gpus]
    unlisted = (machine for name, machine in machines.items() if name not in listed and not machine["local"])
    return (_build_own_row(content), *rows, *(_build_pc_row(content, machine) for machine in unlisted))


def describe_failure(failure: Content) -> Status:
    title: str = FAILURE_TITLES.get(failure["stage"]) or failure["what"]
    for name in failure["gpus"]:  # A long name would push the cause out of the sentence.
        title = title.replace(find_node(name), shorten_name(find_node(name)))
    cause = failure["what"] if failure["what"] != shorten(title) else ""
    details = make_details(failure["fix"], cause, failure["error"], *failure["frames"])
    return Status("failed", Tone.FAULT, shorten(title), buttons=(RETRY, HOW_TO_FIX), details=details)


def _list_models(machine: Content) -> list[str]:
    return [memory["name"] for memory in machine.get("memories") or [] if memory.get("name", "RAM") != "RAM"]


def _shorten_model(model: str) -> str:
    return shorten_name(model.replace("NVIDIA ", "").replace("GeForce ", ""))


def _build_own_row(content: Content) -> Row:
    lookahead = content["lookahead"]
    activities = lookahead.get("activities", {})
    activity = activities.get(HERE)
    local = [machine for machine in content["machines"] if machine["local"]]
    helpers = [name for name, each in activities.items() if name != HERE and each["kind"] == Kind.CURRENT]
    if activity is None:
        status = Status(
            "idle", Tone.READY, "Idle until you press Run" if "activities" in lookahead else "Used by ComfyUI"
        )
    elif activity["kind"] == Kind.WAITING:
        helper = shorten_name(helpers[0]) if len(helpers) == 1 else "the other GPUs"
        status = Status("waiting", Tone.IDLE, f"Waiting for the result of {helper}")
    else:
        status = _describe_work(activity)
    # The coordinator adds the device's name to a model that a PC has twice.
    others = [gpu for gpu in lookahead.get("gpus", []) if gpu["is_local"]]
    taken = {name for gpu in others for name in (gpu["model"], f"{gpu['model']} ({gpu['name'].partition('/')[2]})")}
    models = [model for machine in local for model in _list_models(machine) if model not in taken]
    model = _shorten_model(models[0].partition(" (")[0]) if len(models) == 1 else ""
    details = make_details("ComfyUI itself computes on this GPU.", lookahead.get("readiness", {}).get("versions", ""))
    return Row(OWN_KEY, "This GPU", model, status, details=details)


def _build_pc_row(content: Content, machine: Content) -> Row:
    name = machine["name"]
    activity = content["lookahead"].get("activities", {}).get(name)
    status = (
        (_describe_work(activity) if activity and activity["kind"] in WORK else None)
        or _explain_pc(machine)
        or _explain_settings(content)
        or Status("connecting", Tone.IDLE, "Connecting", bar=Bar(None))
    )
    return Row(f"pc:{name}", shorten_name(name), _shorten_model(", ".join(_list_models(machine))), status)


def _build_gpu_row(content: Content, gpu: Content, machine: Content) -> Row:
    lookahead = content["lookahead"]
    name = gpu["name"]
    check: Content = next((each for each in lookahead.get("checks", []) if each["name"] == name), {})
    status = _find_status(content, gpu, machine, check)
    folded = _list_check_buttons(check)
    if name in lookahead["other_pcs"] and content["settings"]["uses_other_gpus"]:
        run_on = Button(f"Run on {shorten_name(name)}", Action.RUN_ON, (name,))
        folded.insert(0, run_on)
        if status.code in ("ready", health.NO_WORKER):
            status = dataclasses.replace(status, buttons=(run_on,))
    if gpu["is_used"] and gpu["can_retry"]:
        folded.append(Button("Try ComfyUI's code again", Action.RETRY))
    if status.tone is Tone.FAULT:
        folded.append(SAVE_REPORT)
    is_described = gpu["is_used"] and status.tone is not Tone.FAULT
    check_lines = [f"Automatic check: {check['state']}. {' '.join(check['lines'])}"] if check and is_described else []
    return Row(
        key=gpu["key"],
        name=shorten_name(name),
        model=_shorten_model(gpu["model"]) + (", this PC" if gpu["is_local"] else ""),
        status=status,
        is_on=gpu["is_on"] if content["settings"]["uses_other_gpus"] else None,
        check_state=check.get("state", ""),
        details=make_details(gpu["engine_text"] if is_described else "", *check_lines),
        folded_buttons=tuple(button for button in folded if button not in status.buttons),
    )


def _list_check_buttons(check: Content) -> list[Button]:
    return [
        Button(each["label"], Action.CHANGE_CHECK, (check["name"], each["id"])) for each in check.get("actions", [])
    ]


def _find_status(content: Content, gpu: Content, machine: Content, check: Content) -> Status:
    """Returns the first status that applies. Present work comes first, because it proves that the GPU is usable."""
    lookahead = content["lookahead"]
    activity = lookahead["activities"].get(gpu["name"])
    copy = next((each for each in lookahead["copies"] if each["node"] == find_node(gpu["name"])), None)
    if machine.get("state") == UNRESPONSIVE:  # Its job would look like work until ComfyUI gives it up.
        return _describe_frozen(machine)
    if copy and gpu["is_used"] and not (activity and activity["step"]):
        return _describe_copy(copy)
    if activity and activity["kind"] in WORK:
        return _describe_work(activity)
    return (
        _explain_pc(machine)
        or _explain_settings(content)
        or _explain_exclusion(gpu, check)
        or _explain_failure(lookahead, gpu)
        or (None if gpu["is_used"] else _make_idle("left_out", Tone.WARNING, "Not used now", gpu["reason"]))
        or (Status(activity["kind"], Tone.READY, RESULTS[Kind(activity["kind"])]) if activity else None)
        or _explain_full_gpu(machine, gpu)
        or _explain_idle(lookahead, gpu)
    )


def _make_idle(code: str, tone: Tone, text: str, reason: str, *buttons: Button) -> Status:
    return Status(code, tone, text, shorten(reason), buttons=buttons, details=make_details(keep_if_long(reason)))


def _describe_work(activity: Content) -> Status:
    kind = Kind(activity["kind"])
    step = activity["step"]
    steps = activity["steps"]
    label = f"step {step} of {steps}" if 0 < step <= steps else ""
    seconds_left = activity["seconds_left"]
    time_left = "" if seconds_left is None else describe_time_left(seconds_left)
    bar = Bar(step / steps if label else None, label, time_left)
    details = make_details(f"Prompt: {activity['label']}" if activity["label"] else "")
    return Status(kind.value, Tone.BUSY, WORK[kind], bar=bar, details=details)


def _describe_copy(copy: Content) -> Status:
    if copy["failure"]:
        failure = {"stage": failures.COPY, "what": f"{copy['failure']}.", "error": copy["error"], "frames": ()}
        return describe_failure({**failure, "gpus": [copy["node"]], "fix": health.FIXES[failures.COPY]})
    total = copy["total_bytes"]
    scale = 1e9 if total >= 1e9 else 1e6
    amount = f"{copy['copied_bytes'] / scale:.1f} of {total / scale:.1f} {'GB' if total >= 1e9 else 'MB'}"
    time_left = describe_time_left(copy["seconds_left"]) if copy["seconds_left"] else ""
    bar = Bar(copy["copied_bytes"] / total, amount, time_left)
    details = ("That PC keeps the copies for later prompts.",)
    return Status("copying", Tone.BUSY, "Copying the models to its PC", bar=bar, details=details)


def _list_problems(machine: Content, *checks: str) -> list[Content]:
    return [problem for problem in machine.get("problems") or [] if problem.get("check") in checks]


def _describe_problems(problems: list[Content]) -> tuple[str, ...]:
    return make_details(*(problem.get(field, "") for problem in problems for field in ("text", "fix")))


def _explain_pc(machine: Content) -> Status | None:
    """Returns why no GPU of a PC can help."""
    name = shorten_name(machine.get("name", ""))
    condition = machine.get("condition")
    if machine.get("state") == "missing":
        hint = f"It connects by itself while {name} is on and runs ComfyUI or distorch."
        advice = f"If it is on, or if you have just paired it, finish the steps on the screen of {name}."
        return Status("missing", Tone.WARNING, "Not connected", hint, details=(advice,))
    if machine.get("state") == UNRESPONSIVE:
        return _describe_frozen(machine)
    if machine.get("state") == "measuring":
        return Status("measuring", Tone.BUSY, "Starting, and measuring its speed", bar=Bar(None))
    if condition == "paused":
        return _explain_pause(name, _list_problems(machine, "pause"))
    if condition == "other_protocol":
        details = _describe_problems(_list_problems(machine, "protocol"))
        text, hint = f"{name} has another version of distorch.", "Update distorch on the PC with the older version."
        return Status(condition, Tone.FAULT, text, hint, buttons=(HOW_TO_FIX,), details=details)
    if condition:
        text = f"{name} cannot use its GPU." if condition == "gpu_unused" else f"This PC cannot reach {name}."
        details = _describe_problems(_list_problems(machine, "card", "node", "port"))
        return Status(condition, Tone.FAULT, text, buttons=(HOW_TO_FIX,), details=details)
    return None


def _describe_frozen(machine: Content) -> Status:
    name = shorten_name(machine["name"])
    text = f"distorch on {name} does not answer."
    advice = f"Check that {name} is awake, is on the network and has free RAM. Otherwise restart distorch there."
    details = (*_describe_problems(_list_problems(machine, "node", "port")), advice)
    return Status(UNRESPONSIVE, Tone.FAULT, text, buttons=(HOW_TO_FIX,), details=details)


def _explain_pause(name: str, problems: list[Content]) -> Status:
    cause = problems[0].get("subject") if problems else None
    details = _describe_problems(problems)
    if cause == PAUSED_BY_OWNER:
        hint = f"Go to {name}, and press Resume there."
        return Status("paused", Tone.WARNING, "Paused by its owner", hint, details=details)
    if cause:
        text = "Paused while another program uses it"
        return Status("paused_automatically", Tone.WARNING, text, "It resumes by itself.", details=details)
    return Status("paused", Tone.WARNING, "Paused", shorten(details[0]) if details else "", details=details)


def _explain_settings(content: Content) -> Status | None:
    if not content["settings"]["uses_other_gpus"]:
        button = Button("Turn on", Action.TURN_ON, (USE_OTHER_GPUS,))
        text = "Used only by distorch's own loaders" if content["models"] else "Not used: the switch above is off"
        return Status("switch_off", Tone.IDLE, text, buttons=(button,))
    if content["lookahead"].get("obstacle"):
        return Status("blocked", Tone.IDLE, "Idle because of the problem above")
    return None


def _explain_exclusion(gpu: Content, check: Content) -> Status | None:
    if not gpu["is_on"]:
        button = Button("Turn on", Action.USE_GPU, (gpu["key"],))
        return _make_idle("off", Tone.IDLE, "Switched off", "" if gpu["is_declined"] else gpu["reason"], button)
    if check.get("state") == check_status.EXCLUDED:
        text = "Not used: its results differed from ComfyUI's in a check."
        buttons = tuple(reversed(_list_check_buttons(check)))
        return Status("excluded", Tone.FAULT, text, buttons=buttons, details=make_details(*check["lines"]))
    return None


def _explain_failure(lookahead: Content, gpu: Content) -> Status | None:
    for failure in lookahead["failures"]:
        if gpu["name"] in failure["gpus"]:
            return describe_failure(failure)
    if gpu["is_used"] and any(not failure["gpus"] for failure in lookahead["failures"]):
        return Status("blocked", Tone.IDLE, "Idle because of the problem above")
    return None


def _explain_full_gpu(machine: Content, gpu: Content) -> Status | None:
    if not gpu["is_full"]:
        return None
    details = _describe_problems(_list_problems(machine, "full_gpu")) or (health.FIXES["memory"],)
    return Status("full", Tone.WARNING, "Other programs fill its memory.", buttons=(HOW_TO_FIX,), details=details)


def _needs_agents(route: Content | None) -> bool:
    """Returns whether the agents would compute the next prompt together."""
    upcoming = route and route["next"]
    is_together = upcoming and upcoming["route"] == "together" and not upcoming.get("shares_steps")
    return bool(route and route["choice"] == options.ALL_TOGETHER or is_together)


def _explain_idle(lookahead: Content, gpu: Content) -> Status:
    """Returns the status of a usable GPU without work."""
    idleness = lookahead["idleness"]
    if not idleness["starts_early"]:
        button = Button("Turn on", Action.TURN_ON, (START_EARLY,))
        return Status(
            "setting_off", Tone.IDLE, 'Idle: the setting "Start queued prompts early" is off', buttons=(button,)
        )
    route = lookahead["route"]
    if route and route["choice"] == options.THIS_GPU:
        button = Button("Choose Automatic", Action.CHOOSE_AUTOMATIC, (route["model"] if route["is_for_model"] else "",))
        return Status("route_here", Tone.IDLE, 'Idle: the route is "This GPU only"', buttons=(button,))
    if gpu["worker_obstacle"] and not _needs_agents(route):
        return _make_idle(health.NO_WORKER, Tone.WARNING, "Takes no queued prompts", gpu["worker_obstacle"])
    if idleness["has_returned"]:
        return Status("returned", Tone.WARNING, "Idle: it made this workflow slower", buttons=(RETRY_WORKFLOW,))
    if idleness["reason"]:
        return _make_idle("unneeded", Tone.IDLE, "Idle during this queue", idleness["reason"])
    readiness = next((each for each in lookahead["readiness"]["pcs"] if each["name"] == gpu["name"]), None)
    if readiness is None or readiness["state"] in (health.READY, health.NO_WORKER):
        if _needs_agents(route) and not gpu["has_tested_agent"]:
            return Status("untested", Tone.IDLE, "Not tested yet", "Its test did not cover the next prompt's route.")
        return Status("ready", Tone.READY, "Idle and ready")
    if readiness["state"] == health.WAITING and readiness["is_starting"]:
        return Status("starting", Tone.BUSY, "Getting ready", bar=Bar(None), details=make_details(readiness["text"]))
    return _make_idle("untested", Tone.IDLE, "Not tested yet", readiness["text"])
