# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Describes an error of the cluster for a ComfyUI user: the step that failed, the PC, and the root cause."""

from __future__ import annotations

import dataclasses
import re
from typing import Any

from ...errors import ORIGINAL, ClusterError, Unreachable

CONNECTION = "connection"
PAUSED = "paused"
PLAN = "plan"
RAM = "ram"  # the other GPUs of a PC use the RAM that this one needs
REQUEST = "request"
SUMMARIES = {
    "copy": "{node} could not copy the model",
    "load": "{node} could not load the model",
    "compute": "{node} failed while computing",
    "memory": "{node} ran out of memory while computing",
    "device": "{node} cannot use its GPU",
    RAM: "{node} has too little RAM to run the model on {device} too",
    PLAN: "the model does not fit on {node}",
    CONNECTION: "a PC or the coordinator became unavailable",
    PAUSED: "a PC is paused",
    REQUEST: "the cluster could not do it",
}
STAGES_BY_CODE = {"unavailable": CONNECTION, "deadline": CONNECTION, "paused": PAUSED, "out_of_memory": "memory"}
# Each layer that passes an error on names the deployment again.
PREFIXES = re.compile(
    r"^(?:(?:distorch, )?deployment \S+(?:, step \d+| is \w+| is not ready| fits nowhere)?: |stage \d+ of \S+: )+"
)


@dataclasses.dataclass(frozen=True)
class Fault:
    """The cause of a failed request."""

    stage: str  # a key of SUMMARIES, or a stage of a newer coordinator
    node: str  # empty if no single PC is at fault
    summary: str  # a clause, such as "attic could not copy the model"
    detail: str  # the root cause
    code: str


def describe_fault(error: ClusterError) -> Fault:
    """Returns the fault that the coordinator has reported, or else the one that the error's code implies."""
    reported = _read_reported(error)
    implied = PLAN if error.details.get("feasible") is False else STAGES_BY_CODE.get(error.code, REQUEST)
    stage = str(reported.get("stage") or implied)
    node = str(reported.get("node") or "")
    device = str(reported.get("device") or "a further GPU")
    summary = SUMMARIES.get(stage, "{node} failed").format(node=node or "the cluster", device=device)
    detail = PREFIXES.sub("", str(reported.get("cause") or error))
    return Fault(stage, node, summary, detail, error.code)


def find_fault(exception: BaseException) -> Fault | None:
    """Returns the fault behind an exception that a node has raised, or None if the pack did not raise it."""
    error = getattr(exception, ORIGINAL, exception)
    return describe_fault(error) if isinstance(error, ClusterError) else None


def is_final(error: ClusterError) -> bool:
    """Returns whether the coordinator has already retried a forward, which failed in the same way each time."""
    return _read_reported(error).get("final") is True


def _read_reported(error: ClusterError) -> dict[str, Any]:
    reported = error.details.get("fault")
    return reported if isinstance(reported, dict) else {}


def is_outage(error: ClusterError) -> bool:
    """Returns whether a PC or the coordinator is lost or paused. The error of a PC that answers is no outage."""
    return isinstance(error, Unreachable) or describe_fault(error).stage in (CONNECTION, PAUSED)
