# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Builds the folded sections of the tab. All functions are pure. Their input is the content of sidebar.py."""

from __future__ import annotations

import urllib.parse
from collections.abc import Iterator

from ..cluster.cluster import memory_size, seconds
from ..scheduler.options import LIST_FILE
from ..sentences import capitalise, join_gpus
from .gpu_rows import Content
from .view import (
    RETRY_WORKFLOW,
    Action,
    Bar,
    Button,
    Fold,
    Item,
    PastPrompt,
    Tone,
    compare_times,
    keep_if_long,
    make_details,
    shorten,
    shorten_name,
)

# The rows of the GPUs show the problems of these checks if a PC cannot help.
CHECKS_IN_ROWS = ("pause", "node", "port", "card")
MAX_FIX_CHARACTERS = 260  # A longer fix is folded.
MAX_UNKNOWN_ENTRIES = 10
MAX_FILE_CHARACTERS = 255
IMAGE_EXTENSIONS = (".avif", ".gif", ".jpeg", ".jpg", ".png", ".webp")  # Every browser draws these, and runs no code.
UNKNOWN_ENTRY_FIX = "Write a node's class or a pack's folder name on each line, without quotes, commas or slashes."


def build_folds(content: Content) -> tuple[Fold, ...]:
    notices = sorted(_list_notices(content), key=lambda item: item.tone is Tone.IDLE)
    tone = Tone.WARNING if notices and notices[0].tone is not Tone.IDLE else Tone.IDLE
    folds = (
        Fold("notices", "Notices", tuple(notices), str(len(notices)), tone),
        Fold("records", "Where prompts ran", (), prompts=tuple(_list_past_prompts(content))),
        Fold("times", "Times", tuple(_list_times(content))),
        Fold("memory", "Models and memory", (*_list_models(content), *map(_describe_machine, content["machines"]))),
    )
    return tuple(fold for fold in folds if fold.items or fold.prompts)


def make_notice(text: str, tone: Tone, fix: str = "", *buttons: Button) -> Item:
    """Returns a notice with a short title. The whole of a long text is folded."""
    lines = make_details(fix if len(fix) <= MAX_FIX_CHARACTERS else "")
    details = make_details(keep_if_long(text), fix if fix not in lines else "")
    return Item(shorten(text), tone=tone, lines=lines, buttons=buttons, details=details)


def _list_notices(content: Content) -> Iterator[Item]:
    lookahead = content["lookahead"]
    for machine in content["machines"]:
        for problem in machine.get("problems") or []:
            if machine["local"] or not (machine.get("condition") and problem.get("check") in CHECKS_IN_ROWS):
                tone = Tone.IDLE if problem["severity"] == "note" else Tone.WARNING
                yield make_notice(problem["text"], tone, problem.get("fix", ""))
    for text in content.get("turned_off", []):
        yield make_notice(text, Tone.WARNING)
    for text in lookahead.get("returned", []):
        yield make_notice(text, Tone.WARNING, "", RETRY_WORKFLOW)
    if setback := lookahead.get("setback"):
        yield make_notice(setback, Tone.IDLE)
    if entries := lookahead.get("unknown_entries"):
        names = ", ".join(map(shorten_name, entries[:MAX_UNKNOWN_ENTRIES]))
        more = f" and {len(entries) - MAX_UNKNOWN_ENTRIES} more" if len(entries) > MAX_UNKNOWN_ENTRIES else ""
        yield make_notice(
            f"These lines of {LIST_FILE} match no node or pack: {names}{more}", Tone.WARNING, UNKNOWN_ENTRY_FIX
        )
    packs = lookahead.get("packs", {})
    if skipped := [name for name in packs.get("skipped", []) if name not in packs["unanswered"]]:
        allow = Button("Allow these packs", Action.ALLOW_PACKS, tuple(skipped))
        yield make_notice(f"These packs run only in ComfyUI: {', '.join(skipped)}.", Tone.IDLE, packs["risk"], allow)
    for text in packs.get("failed", []):
        yield make_notice(text, Tone.IDLE)


def _list_past_prompts(content: Content) -> Iterator[PastPrompt]:
    """Yields the latest prompt first."""
    names = tuple(gpu["name"] for gpu in content["lookahead"].get("gpus", []))

    def write_sentence(clause: str) -> str:
        text = clause if clause.startswith(names) else capitalise(clause)
        return text and shorten(f"{text.removesuffix('.')}.", MAX_FIX_CHARACTERS)

    for record in reversed(content["lookahead"].get("records", [])):
        file = record["file"] or {"filename": "No file"}
        is_image = file["filename"].lower().endswith(IMAGE_EXTENSIONS)
        yield PastPrompt(
            key=f"{record['unix_time']} {record['id']}",
            unix_time=record["unix_time"],
            title=shorten(file["filename"], MAX_FILE_CHARACTERS) if record["has_succeeded"] else "Not finished",
            duration=seconds(record["work_seconds"]),
            gpus=f"On {join_gpus(list(map(shorten_name, record['gpus'])))}",
            reason=write_sentence(record["reason"]),
            warning=write_sentence(record["warning"]),
            more_files=f"+{record['file_count'] - 1}" if record["file_count"] > 1 else "",
            thumbnail=f"/view?{urllib.parse.urlencode(file, errors='replace')}" if is_image else "",
        )


def _list_times(content: Content) -> Iterator[Item]:
    if image := content.get("image"):
        yield Item(
            f"Last image: {image['headline']}", bars=compare_times(image["rows"]), lines=make_details(image["detail"])
        )
    if comparison := content.get("comparison"):
        options = (option[field] for option in comparison["options"] for field in ("text", "detail"))
        yield Item(
            comparison["title"],
            bars=compare_times(comparison["rows"]),
            lines=make_details(comparison["text"], *options),
        )


def _list_models(content: Content) -> Iterator[Item]:
    models = content["models"]
    for model in models:
        yield Item(shorten(model["title"]), shorten_name(model["state_text"]), lines=make_details(model["text"]))
    if any(model.get("cached") for model in models):
        yield Item(
            "", lines=("Unloaded models load again on their next use.",), buttons=(Button("Unload", Action.UNLOAD),)
        )


def _describe_machine(machine: Content) -> Item:
    memories = [memory for memory in machine.get("memories") or [] if memory.get("total_bytes")]
    bars = tuple(
        Bar(
            1 - each["free_bytes"] / each["total_bytes"],
            shorten_name(each["name"]),
            f"{memory_size(each['free_bytes'])} free",
        )
        for each in memories
    )
    owners = (owner for memory in memories for owner in memory["owners"] if owner.get("deployment"))
    lines = tuple(f"{shorten(owner['label'])}: {memory_size(owner['bytes'])}" for owner in owners)
    value = "this PC" if machine["local"] else "not connected" if machine.get("state") == "missing" else ""
    return Item(shorten_name(machine["name"]), value, bars=bars, lines=lines)
