# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The state of one prompt that ComfyUI executes. Only ComfyUI's execution thread uses it."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

from ..node_outputs import user_prompt
from ..prompts import graph
from ..workers.running.adapter import Execution
from ..workers.running.guard import logging_errors
from .cache_sources import PromptSources
from .turn import Turn

NODE_LISTS = ("nodes", "executed", "current_outputs")  # These fields of the executor's messages list node ids.


class FollowedPrompt:
    """It is an adapter.Follower."""

    def __init__(self, call: Execution, on_switch: Callable[[FollowedPrompt, bool], None]) -> None:
        """on_switch gets False when another prompt takes over, and True when this one continues."""
        self.call = call
        self.prompt = call.prompt  # The one that ComfyUI runs. It may be rewritten.
        self.turn: Turn | None = None  # Without it, ComfyUI runs the prompt as it would alone.
        self.sources = PromptSources()
        self.has_keys = False  # In ComfyUI's cache.
        self._on_switch = on_switch
        self._overlay: user_prompt.Overlay | None = None

    def prepare(self, turn: Turn, must_stay: bool = False) -> None:
        """Lets a turn take the prompt's job and rewrite the prompt."""
        self.prompt = turn.prepare(must_stay)
        self.turn = turn

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Surrounds the executor's call."""
        with user_prompt.running(self.call.executor, self.prompt, self._drop_rewriting) as self._overlay:
            yield

    @property
    def wants_restart(self) -> bool:
        return self.turn is not None and self.turn.wants_restart

    def suspend(self) -> None:
        if self._overlay is not None:
            self._overlay.detach()
        if self.turn is not None:
            self.turn.suspend()
        self._on_switch(self, False)

    def resume(self) -> None:
        self._on_switch(self, True)
        if self.turn is not None:
            self.turn.resume()
        if self._overlay is not None:
            self._overlay.attach()

    def pass_message(self, event: str, data: Any, send: Callable[[Any], None]) -> None:
        if event == "execution_success" and self.turn is not None:
            with logging_errors():
                self.turn.finish()
        send(self._hide_copies(data))
        self.has_keys |= event == "execution_cached"
        if event == "execution_cached" and self.turn is not None:
            with logging_errors():
                self.turn.begin()

    def find_source(self, node: str) -> str:
        """Returns a node's id in the user's prompt. It differs for a copy with ComfyUI's loaders."""
        return self.prompt.keyed_as.get(node, node) if isinstance(self.prompt, graph.Rewritten) else node

    def list_owners(self, node: str) -> list[str]:
        """Returns a running node, or the nodes that may have expanded into it. Its id then begins with its parent's."""
        return [each for each in (node, node.partition(".")[0]) if each in self.prompt][:1] or list(self.prompt)

    def _hide_copies(self, data: Any) -> Any:
        """Returns a message without the nodes that the user's prompt lacks."""
        if not isinstance(self.prompt, graph.Rewritten):
            return data
        added = self.prompt.keys() - self.prompt.original.keys()
        lists = {
            name: [node for node in data[name] if node not in added]
            for name in NODE_LISTS
            if isinstance(data.get(name), list)
        }
        return {
            **data,
            **lists,
            **({"node_id": data["node_id"].partition(".")[0]} if data.get("node_id") in added else {}),
        }

    def _drop_rewriting(self, reason: str) -> None:
        self.prompt = self.call.prompt
        with logging_errors():
            if self.turn is not None:
                self.turn.drop_substitution(reason)
