# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Makes a child's requests to the cluster, because a child has no token and no network.

It keeps the forwards' answers.
"""

from __future__ import annotations

import json
import re
import threading
import time
from collections.abc import Callable

from ....client import Call, Client
from ....endpoint import exclusion, faults
from ....errors import ClusterError, Unreachable
from ...protocol import messages
from ...protocol.messages import BRANCH_HEADER, KEY_HEADER, UNSTORED_HEADER, WITHHOLD_HEADER

# What loading a model and computing a forward need. A node in a child must not queue work, or free memory.
ALLOWED = re.compile(
    r"(GET|HEAD) /v1(/(models|deployments|files|nodes|blobs)(/[^/]+){0,2})?"
    r"|POST /v1/(models/[^/]+/check|deployments(/[^/]+/(forward|recorded|replicas))?)"
    r"|PUT /v1/(blobs/\w+|uploads/\w+(/files/\w+)?)"
    r"|DELETE /v1/(runs|uploads)/\w+"
)

# Gets a forward's key, its answer or error, its branch, and the times of its request and its answer. It also gets the
# outages of other requests, without a key. An answer that need not be stored is empty.
Keep = Callable[[str, bytes | ClusterError, int | None, float, float], None]


def is_outage(answer: bytes | ClusterError) -> bool:
    """Returns whether a PC or the coordinator is lost or paused. The error of a PC that answers is no outage."""
    if not isinstance(answer, ClusterError):
        return False
    return isinstance(answer, Unreachable) or faults.describe_fault(answer).stage in (faults.CONNECTION, faults.PAUSED)


class Relay:
    """Serves one child. Any thread may use it."""

    def __init__(self, find_client: Callable[[], Client], reply: Callable[[messages.Reply, bytes], None]) -> None:
        self._find_client = find_client
        self._reply = reply
        self._calls: dict[int, Call] = {}

    def start(self, request: messages.Request, body: bytes, keep: Keep) -> None:
        call = Call()
        self._calls[request["call"]] = call
        threading.Thread(
            target=self._serve, args=(request, body, call, keep), name="distorch-relay", daemon=True
        ).start()

    def cancel(self, number: int | None = None) -> None:
        """Cancels one request, or all of them."""
        for known, call in list(self._calls.items()):
            if number in (None, known):
                call.cancel()

    def _serve(self, request: messages.Request, body: bytes, call: Call, keep: Keep) -> None:
        headers = dict(request["headers"])
        key = headers.pop(KEY_HEADER, "")
        branch = headers.pop(BRANCH_HEADER, None)
        begin = time.perf_counter()
        is_withheld = bool(headers.pop(WITHHOLD_HEADER, ""))
        is_unstored = bool(headers.pop(UNSTORED_HEADER, ""))
        answer: bytes | ClusterError
        try:
            answer = self._send(request, body, headers, call)
        except ClusterError as e:
            answer = e
        except Exception as e:  # the child would wait for ever
            answer = ClusterError(f"ComfyUI cannot pass on a request ({e!r})", "internal")
        finally:
            del self._calls[request["call"]]
        if (key or is_outage(answer)) and not call.cancelled.is_set():
            kept = b"" if is_unstored and not isinstance(answer, ClusterError) else answer
            keep(key, kept, None if branch is None else int(branch), begin, time.perf_counter())
        reply: messages.Reply = {"type": "reply", "call": request["call"], "error": None}
        if isinstance(answer, ClusterError):
            is_unreachable = isinstance(answer, Unreachable)
            reply["error"] = {
                "text": str(answer),
                "code": answer.code,
                "details": answer.details,
                "is_unreachable": is_unreachable,
            }
            answer = b""
        self._reply(reply, b"" if is_withheld else answer)

    def _send(self, request: messages.Request, body: bytes, headers: dict[str, str], call: Call) -> bytes:
        route = f"{request['method']} {request['path'].partition('?')[0]}"
        if not ALLOWED.fullmatch(route):
            raise ClusterError(f"a node that runs before its prompt's turn may not use {route}", "forbidden")
        if route != "POST /v1/deployments":
            return self._call(request, body, headers, call)
        fields = json.loads(body)
        with exclusion.leaving_out_failed_gpus(fields["spec"]) as spec:
            return self._call(request, json.dumps({**fields, "spec": spec}).encode(), headers, call)

    def _call(self, request: messages.Request, body: bytes, headers: dict[str, str], call: Call) -> bytes:
        client = self._find_client()
        answer: bytes = client.call(
            request["method"], request["path"], body, headers, request["timeout"], request["patience"], call
        )
        return answer
