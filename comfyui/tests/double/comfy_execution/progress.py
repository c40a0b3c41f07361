# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: the receivers of progress. Each prompt starts without any."""

from .utils import current_prompt_id


class ProgressHandler:
    def __init__(self, name):
        self.name = name

    def start_handler(self, node_id, state, prompt_id):
        pass

    def update_handler(self, node_id, value, max_value, state, prompt_id, image=None):
        pass


class ProgressRegistry:
    def __init__(self, prompt_id, dynprompt):
        self.prompt_id = prompt_id
        self.dynprompt = dynprompt
        self.handlers = {}

    def start_progress(self, node_id):
        for handler in self.handlers.values():
            handler.start_handler(node_id, {}, self.prompt_id)

    def update_progress(self, node_id, value, max_value):
        for handler in self.handlers.values():
            handler.update_handler(node_id, value, max_value, {}, self.prompt_id, None)


global_progress_registry = None  # of the prompt that runs nodes
_registries = {}


def reset_progress_state(prompt_id, dynprompt):
    _registries[prompt_id] = ProgressRegistry(prompt_id, dynprompt)


def activate_progress_state(prompt_id):
    global global_progress_registry
    global_progress_registry = _registries[prompt_id]


def clear_progress_state(prompt_id):
    global global_progress_registry
    if _registries.pop(prompt_id) is global_progress_registry:
        global_progress_registry = None


def get_progress_state():
    global global_progress_registry
    registry = _registries.get(current_prompt_id.get(), global_progress_registry)
    if registry is None:
        registry = global_progress_registry = ProgressRegistry("", None)
    return registry


def add_progress_handler(handler):
    get_progress_state().handlers[handler.name] = handler
