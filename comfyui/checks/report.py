# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Builds the file of Save a report. It copies only the fields that are named here, and redacts all free text."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import functools
import heapq
import logging
import os
import pathlib
import platform
import re
import sys
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch

from ..cluster import connection
from ..cluster.cluster import list_named
from ..cluster.endpoint import agent_errors
from ..cluster.endpoint import state as endpoint_state
from ..comfy_internals import boundary
from ..comfy_internals.host import user_settings
from ..comfy_internals.host.running_prompt import CHILD_VARIABLE
from ..errors import ClusterError
from ..executor import state as executor_state
from ..executor.driver.event_log import Segment
from ..scheduler.actions import Topic
from ..scheduler.retries import failures
from ..setup.route_table import add_route
from . import report_events, report_history, report_route, report_summary, store
from . import state as checks_state
from .report_redaction import redact

MAX_ERRORS = 40
MAX_PROMPTS = 64  # of the history, and of the queue
TIMEOUT_SECONDS = 5.0
SETTINGS = ("useOtherPCs", "shareSingleImages", "divideVideos", "prepareNext", "sampleAhead", "directJobs")
PACK = pathlib.Path(__file__).parents[1]


class Reporter(logging.Handler):
    """Keeps the pack's recent warnings, each with the prompts that it may quote."""

    def __init__(self, queue: Any, checks: Iterable[dict[str, Any]]) -> None:
        """queue is ComfyUI's PromptQueue, and checks is the live collection of ended workflow checks."""
        super().__init__()
        self._queue, self._checks = queue, checks
        self._warnings: collections.deque[tuple[float, str, list[Any]]] = collections.deque(maxlen=MAX_ERRORS)

    def emit(self, record: logging.LogRecord) -> None:
        """It avoids the queue's lock, because the caller may hold other locks.

        Failed jobs are logged as information.
        """
        topic = getattr(record, "distorch_topic", Topic.OTHER)
        if record.levelno < logging.WARNING and topic is Topic.OTHER:
            return
        try:
            error = f" ({record.exc_info[0].__name__})" if record.exc_info and record.exc_info[0] else ""
            waiting = heapq.nsmallest(MAX_PROMPTS, list(self._queue.queue), key=lambda entry: entry[0])
            latest = [entry["prompt"] for entry in list(self._queue.history.values())[-1:]]  # an idle PC repeats it
            entries = [*list(self._queue.currently_running.values()), *waiting, *latest]
            if topic is Topic.CHILD:  # It quotes no prompt, and gaps would disclose a prompt's words.
                entries = []
            text = record.getMessage()
            if topic is Topic.SETBACK:  # a node's error may quote a prompt that was never queued
                text = report_history.cut_node_error(text)
            self._warnings.append((record.created, text + error, [entry[2] for entry in entries]))
        except Exception:
            self.handleError(record)

    def describe(self) -> dict[str, Any]:
        """Returns the report, also without a cluster."""
        clean, stored = functools.partial(redact, secrets=_list_secrets()), user_settings.read() or {}
        history = list(self._queue.history.values())[-MAX_PROMPTS:]
        report = {
            "time": _format_time(time.time()),
            "comfyui": _describe_comfyui(),
            "settings": _describe_settings(stored),
            "turned_off": [clean(notice) for notice in boundary.notices.values()],
            "cluster": _describe_cluster(clean),
            **_describe_lookahead(clean, [entry["prompt"][2] for entry in history]),
            "outcomes": [_describe_outcome(outcome) for outcome in store.open_store().list_outcomes()],
            "workflow_checks": [_describe_check(check) for check in list(self._checks)],
            "warnings": [
                {"time": _format_time(at), "text": clean(text, prompts)} for at, text, prompts in list(self._warnings)
            ],
            "failed_prompts": [failure for entry in history for failure in _list_failures(entry, clean)][-MAX_ERRORS:],
        }
        return {**report, "summary": report_summary.write(report)}


def serve(server: Any) -> None:
    """Adds the route. A child that samples ahead has no use for it."""
    if getattr(server, "prompt_queue", None) is None or os.environ.get(CHILD_VARIABLE):
        return
    from aiohttp import web

    reporter = Reporter(server.prompt_queue, checks_state.results.ended)
    logging.getLogger("distorch").addHandler(reporter)

    async def read_report(_: Any) -> Any:
        return web.json_response(await asyncio.to_thread(reporter.describe))

    add_route(server, "GET /distorch/report", read_report)


def _pick(source: Mapping[str, Any], *names: str) -> dict[str, Any]:
    return {name: source[name] for name in names if name in source}


def _format_time(seconds: float) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(seconds))


def _list_secrets() -> list[str]:
    with contextlib.suppress(ClusterError):
        return [connection.find().token]
    return []


def _describe_comfyui() -> dict[str, Any]:
    found: dict[str, Any] = {"version": getattr(sys.modules.get("comfyui_version"), "__version__", "")}
    with contextlib.suppress(OSError):
        found["node_pack"] = "".join(
            re.findall(r'(?m)^version = "(.*)"', (PACK / "pyproject.toml").read_text(encoding="utf-8"))
        )
    found.update(
        system=platform.platform(),
        os=platform.system(),
        python=platform.python_version(),
        torch=str(torch.__version__),
        cpu_threads=os.cpu_count(),
    )
    found["flags"] = [argument.partition("=")[0] for argument in sys.argv if argument.startswith("--")]
    classes = list(getattr(sys.modules.get("nodes"), "NODE_CLASS_MAPPINGS", {}).values())
    modules = {str(getattr(cls, "RELATIVE_PYTHON_MODULE", "")) for cls in classes}
    found["installed_packs"] = sorted(name.partition(".")[2] for name in modules if name.startswith("custom_nodes."))
    if psutil := sys.modules.get("psutil"):
        found["ram_bytes"] = psutil.virtual_memory().total
    with contextlib.suppress(RuntimeError):  # a failed driver is a reason for a report
        gpus = map(
            torch.cuda.get_device_properties, range(torch.cuda.device_count() if torch.cuda.is_initialized() else 0)
        )
        found["gpus"] = [{"model": gpu.name, "memory": gpu.total_memory} for gpu in gpus]
    return found


def _describe_settings(stored: Mapping[str, Any]) -> dict[str, Any]:
    switches = {name: value for name in SETTINGS if isinstance(value := stored.get(f"distorch.{name}"), bool)}
    return {**switches, **report_route.describe_settings(stored)}


def _describe_lookahead(clean: Callable[..., str], prompts: list[dict[str, Any]]) -> dict[str, Any]:
    status = executor_state.installation.describe()
    content: dict[str, Any] = {"readiness": {**status["readiness"], "text": clean(status["readiness"]["text"])}}
    content["readiness"]["pcs"] = [_pick(pc, "name", "state") for pc in status["readiness"]["pcs"]]
    content["gpus"] = [_pick(gpu, "name", "model", "is_local") for gpu in status.get("gpus", [])]
    if upcoming := (status.get("route") or {}).get("next"):
        content["route"] = report_route.describe_next(upcoming, prompts, clean)
    if (hooks := executor_state.installation.hooks) is None:
        return content
    now, records, entries = hooks.dispatcher.read_history()
    offset = time.time() - now
    return {
        **content,
        "records": [
            {"time": _format_time(offset + r.time), **report_history.describe_record(r, clean)} for r in records
        ],
        "failures": [
            {"time": _format_time(offset + e.time), **report_history.describe_failure(e, clean)} for e in entries
        ],
        "last_queue": _pick(status.get("last_queue", {}), "prompts", "seconds", "alone_seconds", "shares"),
        "event_log": _describe_event_log(hooks.dispatcher.read_event_log()),
    }


def _describe_event_log(segments: Iterable[Segment]) -> list[dict[str, Any]]:
    try:
        return report_events.describe(segments)
    except Exception:  # The core's state may be the reason for this report.
        logging.getLogger("distorch").exception("distorch: cannot add the scheduler's events to the report")
        return []


def _describe_agent_error(entry: dict[str, Any], clean: Callable[..., str]) -> dict[str, Any]:
    return {
        **_pick(entry, "time", "node", "level", "count"),
        "text": clean(entry["text"], keeps_quotes=True),
        "traceback": list(failures.list_frames(entry.get("traceback", ""))),
    }


def _describe_cluster(clean: Callable[..., str]) -> dict[str, Any]:
    found: dict[str, Any] = {}
    try:
        client = endpoint_state.cluster.client()
        found["version"] = client.get("/v1", TIMEOUT_SECONDS).get("version")
        found["pcs"] = [
            _describe_pc(node, clean) for node in list_named(client.get("/v1/nodes", TIMEOUT_SECONDS), "nodes")
        ]
        listed = client.get("/v1/summary", TIMEOUT_SECONDS).get("machines") or []
        found["states"] = {pc["name"]: pc.get("state") for pc in listed}
        found["problems"] = [clean(problem["text"]) for pc in listed for problem in pc.get("problems") or []]
        found["agent_errors"] = [
            _describe_agent_error(entry, clean) for entry in agent_errors.list_agent_errors(client, TIMEOUT_SECONDS)
        ]
    except ClusterError as e:
        found["error"] = clean(str(e))
    return found


def _describe_pc(node: dict[str, Any], clean: Callable[..., str]) -> dict[str, Any]:
    fields = "name", "kind", "model", "driver", "memory", "free", "class", "emulated_dtypes"
    devices = [
        {**_pick(device, *fields), "lost": clean(device.get("lost", ""))} for device in node.get("devices") or []
    ]
    return {
        **_pick(node, "name", "version", "condition", "link"),
        "runs_comfyui": endpoint_state.machine.is_local(node),
        "devices": devices,
    }


def _describe_outcome(outcome: store.Outcome) -> dict[str, Any]:
    # A GPU's UUID identifies its owner.
    pc = outcome.pc._replace(device=re.sub(r" (GPU-)?[0-9a-f-]{32,}", "", outcome.pc.device))
    return {
        "time": _format_time(outcome.time),
        "pc": pc._asdict(),
        **_pick(vars(outcome), "model", "source", "has_passed", "error", "is_overridden"),
    }


def _describe_check(check: dict[str, Any]) -> dict[str, Any]:
    """The texts of its problems are among the warnings, which are redacted."""
    rows = [
        {**_pick(row, "name", "times", "pcs", "text", "error"), "has_failed": bool(row["problem"])}
        for row in check["rows"]
    ]
    return {
        "time": _format_time(check["time"]),
        "models": check["models"],
        "is_complete": not check["problem"],
        "rows": rows,
    }


def _list_failures(entry: dict[str, Any], clean: Callable[..., str]) -> list[dict[str, Any]]:
    """Returns the errors of an entry of ComfyUI's history. Only the pack's own errors keep their text."""
    found = []
    for event, data in (entry.get("status") or {}).get("messages") or []:
        if event == "execution_error":
            is_own = f"{PACK}{os.sep}" in "".join(data.get("traceback", [])[-1:])
            text = clean(data.get("exception_message", ""), [entry["prompt"][2]]) if is_own else ""
            kind = data.get("exception_type", "").rpartition(".")[2]  # a pack's module is named by its path
            found.append(
                {
                    "time": _format_time(data.get("timestamp", 0) / 1000),
                    "node": data.get("node_type"),
                    "type": kind,
                    "text": text,
                }
            )
    return found
