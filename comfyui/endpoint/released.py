# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Recognises the errors of released coordinators that have no code of their own.

This is the only module that reads the text of the cluster's errors. The texts are those of released programs, so they
must not change.
"""

from __future__ import annotations

import re

from ..errors import ClusterError

_UNKNOWN_ROUTE = "there is no route "
_UNKNOWN_FIELD = 'unknown field "{}"'
_STOPPING = "stopped by signal"
_WITHOUT_GUIDANCE = "without_guidance"
_LOST_STAGE = "is gone|cannot be reached|has been silent|did not answer|ended the session|the inputs could not be sent"
_FAULTS = {
    "compute": re.compile(rf"stage \d+ on node (\S+) \([^)]*\): (?!{_LOST_STAGE})(.+)", re.DOTALL),
    "copy": re.compile(r"([\w.-]+) (?:cannot be used )?\(no-file: [^;]*could not copy it: (.+?)(?:; that is tried|$)"),
    "device": re.compile(r"node (\S+) lost device \S+: (.+?)(?:; without that: |$)"),
    "load": re.compile(
        r"\b(?!is )([\w.-]+)(?: | cannot be used \(| \(|: )failed: (.+?)(?:; without that: |\)[,;]|\)?$)"
    ),
}


def is_unknown_route(e: ClusterError) -> bool:
    """Reports whether a coordinator lacks the route of a request."""
    return str(e).startswith(_UNKNOWN_ROUTE)


def rejects_field(e: ClusterError, *names: str) -> bool:
    """Reports whether a coordinator is older than one of these fields of a request."""
    return any(_UNKNOWN_FIELD.format(name) in str(e) for name in names)


def is_stopping(code: str, message: str) -> bool:
    """Reports whether a coordinator gave its orderly shutdown as an internal error."""
    return code == "internal" and message.startswith(_STOPPING)


def cannot_disable_guidance(e: ClusterError) -> bool:
    """Reports whether a coordinator or an agent is older than the dimension without_guidance."""
    return _WITHOUT_GUIDANCE in str(e)


def read_fault(e: ClusterError) -> dict[str, str]:
    """Returns the stage, node and cause in the error of a coordinator that sends no details.fault, or nothing."""
    if e.code not in ("unavailable", "conflict"):
        return {}
    for stage, pattern in _FAULTS.items():
        if match := pattern.search(str(e)):
            return {"stage": stage, "node": match[1], "cause": match[2]}
    return {}
