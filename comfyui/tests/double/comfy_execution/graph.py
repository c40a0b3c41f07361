# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: the prompt as the executor holds it, and the outputs that its nodes get."""


class DynamicPrompt:
    def __init__(self, original_prompt):
        self.original_prompt = original_prompt

    def get_node(self, node_id):
        return self.original_prompt[node_id]

    def has_node(self, node_id):
        return node_id in self.original_prompt

    def all_node_ids(self):
        return set(self.original_prompt)

    def get_real_node_id(self, node_id):
        return node_id

    def get_display_node_id(self, node_id):
        return node_id

    def get_original_prompt(self):
        return self.original_prompt


class ExecutionList:
    """It keeps the outputs that the prompt has used, because a node may change the cache."""

    def __init__(self, dynprompt, output_cache, output_link_callback=None):
        self.dynprompt = dynprompt
        self.output_cache = output_cache
        self.staged_node_id = None
        self.entries = {}
        self.planned = {}  # As in ComfyUI, an eviction after "execution_cached" does not make a node run again.

    def get_cache(self, from_node_id, to_node_id):
        held = self.entries.get(from_node_id) or self.planned.get(from_node_id)
        return held or self.output_cache.get_local(from_node_id)


class ExecutionBlocker:
    def __init__(self, message):
        self.message = message


def is_link(value):
    return isinstance(value, list) and [type(part) for part in value] == [str, int]


def get_input_info(class_def, input_name, valid_inputs=None):
    """Returns an input's type, section and options. All are None for an input that the class does not declare."""
    for section, inputs in (valid_inputs or class_def.INPUT_TYPES()).items():
        if input_name in inputs:
            kind, *options = inputs[input_name]
            return kind, section, options[0] if options and isinstance(options[0], dict) else {}
    return None, None, None
