# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Shows texts below nodes, and clears them before the next prompt.

Lookout shows why a step takes long: for example, a node of the cluster was lost, and its blocks are loaded elsewhere.
"""

from __future__ import annotations

import logging
import time
import urllib.parse

from .cluster import describe_wait
from .endpoint import state as endpoint_state
from ..errors import ClusterError, Unreachable
from ..comfy_internals.host import running_prompt

log = logging.getLogger(__name__)

LONG_SECONDS = 2.0  # no step is asked about before, whatever others took
ASK_SECONDS = 1.0


class Lookout:
    """Asks the cluster about a step, beside the forwards that it waits for."""

    def __init__(self, client, target, usual: float):
        self.client, self.target = client, target
        self.due = time.monotonic() + max(LONG_SECONDS, 2 * usual)
        self.asked = None
        self.said = ""
        self._logged = ""  # the latest reason that came from the target, which logs its own

    def look(self):
        """Shows what is known; it never waits."""
        if self.asked is not None and self.asked.done():
            self.say(self.asked.result())
            self.asked, self.due = None, time.monotonic() + ASK_SECONDS
        if self.asked is None and time.monotonic() >= self.due:
            try:
                self.asked = self.client.threads.submit(self.why)
            except RuntimeError:  # the client was closed; the forwards under way go on
                self.due = float("inf")

    def why(self) -> str:
        if self.client.uploading.locked():  # the upload shows its own progress
            return ""
        if waiting := self.target.waiting:
            self._logged = waiting
            return waiting
        try:
            d = self.client.get("/v1/deployments/" + urllib.parse.quote(self.target.part, safe=""), 5)
        except Unreachable:
            return "no coordinator of the cluster answers"
        except ClusterError as e:
            return str(e)
        may_recover = d.get("loading_detail") == d.get("message")
        if d.get("state") == "loading" and may_recover and not self.target.is_awaited:
            return str(d.get("message") or "")
        return describe_wait(d)

    def say(self, text: str):
        if text == self.said:
            return
        self.said = text
        if text and text != self._logged:
            log.info("distorch: a step takes longer: %s", text)
        show(text)

    def over(self, news: list[str], notices: list[str]):
        """Ends the step. news are its notices, which are logged. All notices of the run stay below the node."""
        for text in news:
            log.warning("distorch: %s", text)
        if self.said or news:
            show("\n".join(notices))


def show(text: str, node: str | None = None) -> str | None:
    """Shows text below a node, by default the running one, if this ComfyUI can. Returns that node."""
    server = running_prompt.find_server()
    tell, node = getattr(server, "send_progress_text", None), node or getattr(server, "last_node_id", None)
    if tell is not None and node is not None:
        tell(text or " ", node)  # ComfyUI's page ignores an empty text, so the old one would stay
        if text:
            endpoint_state.nodes_with_text.add(node)
        else:
            endpoint_state.nodes_with_text.discard(node)
    return node


def clear_texts() -> None:
    """Clears the texts of earlier prompts on every open page. ComfyUI's page would keep them below their nodes."""
    for node in endpoint_state.nodes_with_text.copy():
        show("", node)
