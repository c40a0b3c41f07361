# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Builds the view of the sidebar tab from the content of sidebar.py. All functions are pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from ..checks.workflow_verdict import name_gpus
from ..cluster.cluster import seconds
from ..gain import wording
from ..sentences import capitalise
from . import folds, gpu_rows
from .gpu_rows import USE_OTHER_GPUS, Content
from .view import (
    COPY_REPORT,
    SAVE_REPORT,
    Action,
    Bar,
    Button,
    Choice,
    Gain,
    Icon,
    Item,
    PackQuestion,
    Route,
    Row,
    Switch,
    Tone,
    View,
    compare_times,
    keep_if_long,
    make_details,
    shorten,
    shorten_name,
)

PREPARE_NEXT = "distorch.prepareNext"
PREPARE_NEXT_HINT = "An idle GPU computes it while you look at the last one, so Run is almost instant."
NO_GAIN = Gain("Measured gain", "", "Press Run to see the time beside that of ComfyUI alone.")
MINUTES_FROM_SECONDS = 600
MAX_HEADLINE_CHARACTERS = 60
MAX_SHARES = 3  # The gain names so many GPUs. Its details name all.


def build_view(content: Content) -> View:
    if content["state"] != "ready":
        return _build_problem_view(content)
    lookahead = content["lookahead"]
    settings = content["settings"]
    packs = lookahead.get("packs", {})
    rows = gpu_rows.build_rows(content)
    is_used = settings["uses_other_gpus"] and len(rows) > 1 and not lookahead.get("obstacle")
    prepare_next = Switch(PREPARE_NEXT, "Prepare the next image", settings["prepares_next"], PREPARE_NEXT_HINT)
    route = lookahead.get("route") if settings["uses_other_gpus"] else None
    alerts = tuple(_list_alerts(content))
    has_space = not alerts and not any(row.status.bar for row in rows)
    return View(
        pack_question=PackQuestion(tuple(packs.get("unanswered", ())), packs.get("risk", "")),
        switch=Switch(USE_OTHER_GPUS, "Use my other GPUs", settings["uses_other_gpus"]),
        alerts=alerts,
        rows=rows,
        route=_describe_route(route, has_space) if route else None,
        gain=_describe_gain(content) or (NO_GAIN if is_used else None),
        prepare_next=prepare_next if is_used or settings["prepares_next"] else None,
        check=_describe_check(content.get("workflow_check"), lookahead.get("other_pcs", []) if is_used else []),
        links=(Button("Open the dashboard", Action.OPEN_DASHBOARD), COPY_REPORT, SAVE_REPORT),
        folds=folds.build_folds(content),
        icon=_build_icon(rows, alerts),
    )


def _build_icon(rows: Sequence[Row], alerts: Sequence[Item]) -> Icon:
    """Counts the working GPUs, and adds "!" for an alert or a GPU's fault. A pause or an absent PC is no fault."""
    working = sum(row.status.code in gpu_rows.WORK for row in rows) if len(rows) > 1 else 0
    has_fault = any(each.tone is Tone.FAULT for each in alerts) or any(row.status.tone is Tone.FAULT for row in rows)
    tone = Tone.FAULT if has_fault else Tone.WARNING if alerts else Tone.BUSY if working else Tone.IDLE
    return Icon(f"{working or ''}{'!' if has_fault or alerts else ''}", tone, working)


def _build_problem_view(content: Content) -> View:
    """Without a problem, the setup screen says what to do."""
    alerts = [folds.make_notice(text, Tone.WARNING) for text in content.get("turned_off", [])]
    if problem := content.get("problem"):
        fix = f"{problem['fix']} `{problem['command']}`" if problem["command"] else problem["fix"]
        alerts.insert(0, folds.make_notice(problem["what"], Tone.WARNING, fix))
    icon = Icon() if content["state"] == "no_connection" else _build_icon((), alerts)
    return View(alerts=tuple(alerts), links=(SAVE_REPORT,), icon=icon)


def _list_alerts(content: Content) -> Iterator[Item]:
    """Yields the problems that belong to no single GPU."""
    lookahead = content["lookahead"]
    if waiting := content.get("waiting"):
        yield folds.make_notice("The running prompt waits.", Tone.WARNING, waiting)
    if not content["settings"]["uses_other_gpus"] and not lookahead.get("failures"):
        return
    if obstacle := lookahead.get("obstacle"):
        yield folds.make_notice("This ComfyUI cannot use other GPUs.", Tone.FAULT, obstacle)
    listed = {gpu["name"] for gpu in lookahead.get("gpus", [])}
    for failure in lookahead.get("failures", []):
        if listed.isdisjoint(failure["gpus"]):
            status = gpu_rows.describe_failure(failure)
            yield Item(status.text, tone=status.tone, buttons=status.buttons, details=status.details)


def _describe_route(route: Content, has_space: bool) -> Route:
    """has_space is false while an alert or a progress bar takes the space of the comparison."""
    menu = {name: route[name] for name in ("choice", "model", "is_for_model")}
    menu["asks_about_videos"] = route.get("asks_about_videos", False)
    menu["offers_together"] = route.get("offers_together", False)
    choices = tuple(Choice(choice["value"], shorten(choice["label"])) for choice in route["choices"])
    upcoming = route["next"]
    if upcoming is None:
        return Route(**menu, choices=choices, title="Next prompt", reason="Open a workflow to see where it will run.")
    files = (f"{file['name']} is on {', '.join(file['pcs']) or 'another PC'}." for file in upcoming["files"])
    bars = _compare_route_times(upcoming["times"])
    return Route(
        **menu,
        choices=choices,
        title="Next prompt" if upcoming["is_preview"] else "Last prompt, new seed",
        is_preview=upcoming["is_preview"],
        place=upcoming["route"],
        headline=shorten(upcoming["headline"], MAX_HEADLINE_CHARACTERS),
        reason=shorten(upcoming["reason"]),
        warning=shorten(upcoming["warning"]),
        comparison=tuple(f"{bar.label}: {bar.value}" for bar in bars) if has_space else (),
        times=bars,
        details=make_details(keep_if_long(upcoming["reason"]), keep_if_long(upcoming["warning"]), *files),
    )


def _compare_route_times(times: list[Content]) -> tuple[Bar, ...]:
    """All times have one unit, which keeps them comparable."""
    is_in_minutes = any(time["seconds"] >= MINUTES_FROM_SECONDS for time in times)
    rows = []
    for time in times:
        count = time["seconds"] / 60 if is_in_minutes else time["seconds"]
        number = f"{count:.{2 if count < 1 else 1 if count < 10 else 0}f}"
        text = f"{number} {'min' if is_in_minutes else 's'}, {'measured' if time['is_measured'] else 'expected'}"
        rows.append({"label": time["label"], "time": time["seconds"], "text": text})
    return compare_times(rows)


def _describe_gain(content: Content) -> Gain | None:
    """Returns the last queue, or else the last image."""
    queue = content.get("last_queue")
    measured = queue or content.get("image")
    if not measured:
        return None
    times = [row["time"] for row in measured["rows"]]
    ratio = wording.describe_ratio(*times) if times else ""
    duration = measured["headline"].removesuffix(f", {ratio}")
    counts = list(queue["shares"].items()) if queue else []
    shares = ", ".join(f"{round(count, 1):g} on {shorten_name(name)}" for name, count in counts[:MAX_SHARES])
    shares += ", …" if len(counts) > MAX_SHARES else ""
    if ratio:
        text = f"{duration}: {shares}." if shares else f"{duration}."
    elif estimate := measured.get("estimated_alone_seconds"):
        text = f"ComfyUI alone needs about {seconds(estimate)}."
    else:
        text = f"{shares}. No comparison with ComfyUI alone." if shares else "No comparison with ComfyUI alone."
    return Gain(
        title="Last queue" if queue else "Last image",
        headline=capitalise(ratio) or duration,
        text=shorten(text),
        is_queue=bool(queue),
        times=compare_times(measured["rows"]),
        details=make_details(measured["detail"]),
    )


def _describe_check(result: Content | None, names: list[str]) -> Item | None:
    """result is the latest one of Check with my workflow, and names are the usable GPUs."""
    start = Button("Check with my workflow", Action.START_CHECK)
    if result is None:
        gpus = name_gpus(list(map(shorten_name, names)))
        question = f"Does your workflow give the same image on {gpus}, and how fast?"
        return Item(question, buttons=(start,)) if names else None
    if result["activity"]:
        return Item("Checking your workflow", tone=Tone.BUSY, bars=(Bar(None),), lines=(shorten(result["activity"]),))
    tone = Tone.READY if result["has_passed"] else Tone.WARNING
    return Item(shorten(result["verdict"], 200), tone=tone, buttons=(start, Button("Last result", Action.SHOW_CHECK)))
