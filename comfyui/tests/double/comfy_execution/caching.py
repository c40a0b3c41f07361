# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: the caches of outputs and of node instances."""

import json

import nodes

from .graph import is_link
from .utils import current_prompt_id


class CacheKeySet:
    def __init__(self, dynprompt, node_ids, is_changed_cache):
        self.dynprompt = dynprompt
        self.is_changed_cache = is_changed_cache
        self.keys = {}

    def get_data_key(self, node_id):
        return self.keys.get(node_id)


class CacheKeySetID(CacheKeySet):
    async def add_keys(self, node_ids):
        for node_id in node_ids:
            self.keys[node_id] = node_id, self.dynprompt.get_node(node_id)["class_type"]


class CacheKeySetInputSignature(CacheKeySet):
    """A key describes a node and all of its ancestors."""

    async def add_keys(self, node_ids):
        for node_id in node_ids:
            self.keys[node_id] = await self.get_node_signature(self.dynprompt, node_id)

    async def get_node_signature(self, dynprompt, node_id):
        """As in ComfyUI, a replacement of this method is not called for the ancestors."""
        return await self._describe(dynprompt, node_id)

    async def _describe(self, dynprompt, node_id):
        node = dynprompt.get_node(node_id)
        cls = nodes.NODE_CLASS_MAPPINGS[node["class_type"]]
        change = json.dumps(await self.is_changed_cache.get(node_id))
        parts = [node["class_type"], object() if "NaN" in change else change]
        if getattr(cls, "NOT_IDEMPOTENT", False):
            parts.append(node_id)
        for name, value in sorted(node["inputs"].items()):
            if is_link(value):
                parts.append((name, await self._describe(dynprompt, value[0]), value[1]))
            else:
                parts.append((name, json.dumps(value)))
        return tuple(parts)


class BasicCache:
    """Prompts in flight share the entries. Each has its own keys, which stay until a prompt begins after its end."""

    def __init__(self, key_class):
        self.key_class = key_class
        self.cache = {}
        self.subcaches = {}
        self._key_sets = {}
        self._ended = []

    @property
    def cache_key_set(self):
        return self._key_sets[current_prompt_id.get()]

    async def set_prompt(self, dynprompt, node_ids, is_changed_cache):
        while self._ended:
            self._key_sets.pop(self._ended.pop(), None)
        self._key_sets[current_prompt_id.get()] = self.key_class(dynprompt, node_ids, is_changed_cache)
        await self.cache_key_set.add_keys(node_ids)

    def end_prompt(self):
        self._ended.append(current_prompt_id.get())

    def clean_unused(self):
        used = {key for key_set in self._key_sets.values() for key in key_set.keys.values()}
        self.cache = {key: entry for key, entry in self.cache.items() if key in used}

    def get_local(self, node_id):
        return self.cache.get(self.cache_key_set.get_data_key(node_id))

    def set_local(self, node_id, value):
        self.cache[self.cache_key_set.get_data_key(node_id)] = value
