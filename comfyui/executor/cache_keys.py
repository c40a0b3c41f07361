# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Makes a rewritten prompt look like the user's own to ComfyUI's cache."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import execution
from comfy_execution.caching import CacheKeySetInputSignature
from comfy_execution.graph import DynamicPrompt

from ..prompts.graph import Rewritten


def install(choose_key: Callable[[str, Any], Any]) -> None:
    """Gives the nodes of a rewritten prompt the keys that it names.

    choose_key may replace a node's key in the user's prompt.
    """
    stock = CacheKeySetInputSignature.get_node_signature

    @functools.wraps(stock)
    async def get_node_signature(self: Any, dynprompt: Any, node_id: str) -> Any:
        prompt = dynprompt.original_prompt
        if isinstance(prompt, Rewritten) and node_id in prompt.cache_keys:
            return prompt.cache_keys[node_id]
        if isinstance(prompt, Rewritten) and node_id in prompt.keyed_as:
            original = DynamicPrompt(prompt.original)
            keys = type(self)(original, (), _OriginalChanges(prompt, self.is_changed_cache))
            node = prompt.keyed_as[node_id]
            return choose_key(node, await stock(keys, original, node))
        return choose_key(node_id, await stock(self, dynprompt, node_id))

    CacheKeySetInputSignature.get_node_signature = get_node_signature  # type: ignore[method-assign]


class _OriginalChanges:
    """The values of IS_CHANGED in the user's prompt. No node is asked twice, because its answer may be a counter."""

    def __init__(self, prompt: Rewritten, rewritten: Any) -> None:
        self._prompt = prompt
        self._rewritten = rewritten

    async def get(self, node: str) -> Any:
        original = self._prompt.original
        if original[node]["class_type"] == self._prompt[node]["class_type"]:
            return await self._rewritten.get(node)
        return await execution.IsChangedCache("", DynamicPrompt(original), None).get(node)
