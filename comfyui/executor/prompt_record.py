# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Gives the core the facts of a prompt's record that only ComfyUI has, and shows that record in ComfyUI."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Collection, Mapping
from typing import Any

from ..cluster import late
from ..gain import wording
from ..scheduler import events, queued, recording
from ..scheduler.records import File, Sampling
from ..scheduler.view import route_view
from ..workers.running.adapter import Execution
from .driver.dispatcher import Dispatcher
from .running import RunningPrompt


def begin(running: RunningPrompt) -> None:
    """Check with my workflow repeats each sampler on every GPU, so its samplers show their own lines."""
    if not queued.is_check(running.item.extra_data):
        running.times.recorded_nodes = running.item.plan.loaders


def show_sampling(dispatcher: Dispatcher, running: RunningPrompt, node: str, fallback_reason: str) -> None:
    """Shows the line below a node that has just returned, if it is a sampler. See Way.fallback_reason."""
    timed = running.times.nodes.get(node)
    if timed is None or timed.reports is None or node in running.first_run.reused:
        return
    gpus = tuple(dict.fromkeys(gpu for report in timed.reports for gpu in report.gpus))
    seconds = sum(report.seconds for report in timed.reports) if timed.reports else timed.seconds
    alone_seconds = timed.reports[0].alone_seconds if len(timed.reports) == 1 else None
    dispatcher.post(events.SamplerTimed(node, seconds, gpus, timed.describe_work(), alone_seconds))
    notices = list(dict.fromkeys(notice for report in timed.reports for notice in report.notices))
    if not timed.reports and fallback_reason:
        notices.append(f"computed with ComfyUI's own model: {fallback_reason}")
    if sentence := describe_sampling(dispatcher.query(lambda state: recording.find_sampling(state, node))):
        late.show("\n".join([*notices, sentence]))


def describe_sampling(sampling: Sampling | None) -> str:
    """Returns the sentence below a sampler, or "" if it has not sampled."""
    if sampling is None or sampling.seconds is None:
        return ""
    return wording.describe_origin(sampling.gpus, sampling.seconds) + (", before its turn" if sampling.is_early else "")


def end(dispatcher: Dispatcher, running: RunningPrompt, call: Execution, waiting_ids: Collection[str]) -> None:
    """Ends a prompt in the core, and adds its record to its entry in ComfyUI's history."""
    event = running.describe_end(call.is_success, waiting_ids)
    files = list_files(call.history.get("outputs", {}))
    dispatcher.post(dataclasses.replace(event, files=files, unix_time=time.time()))
    if places := dispatcher.query(lambda state: route_view.describe_history(state, running.item.id)):
        call.history["distorch"] = places


def list_files(outputs: Mapping[str, Any]) -> tuple[File, ...]:
    """Returns the saved files of a history's outputs, or else its previews. Another pack's node may show any value."""
    lists = (value for shown in outputs.values() if isinstance(shown, Mapping) for value in shown.values())
    entries = (entry for listed in lists if isinstance(listed, (list, tuple)) for entry in listed)
    named = (entry for entry in entries if isinstance(entry, dict))
    fields = (File(*(entry.get(name, "") for name in File._fields)) for entry in named)
    files = dict.fromkeys(file for file in fields if all(isinstance(field, str) for field in file) and file.filename)
    saved = tuple(file for file in files if file.type == "output")
    return saved or tuple(file for file in files if file.type == "temp")
