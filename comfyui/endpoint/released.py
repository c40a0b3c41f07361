# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Recognises the errors of released coordinators that have no code of their own.

This is the only module that reads the text of the cluster's errors. The texts are those of released programs, so they
must not change.
"""

from __future__ import annotations

from ..errors import ClusterError

_UNKNOWN_ROUTE = "there is no route "
_UNKNOWN_FIELD = 'unknown field "{}"'
_STOPPING = "stopped by signal"
_WITHOUT_GUIDANCE = "without_guidance"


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
