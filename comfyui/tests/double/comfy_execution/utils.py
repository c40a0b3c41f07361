# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: the prompt and the node of the calling task."""

import contextvars

current_prompt_id = contextvars.ContextVar("current_prompt_id", default=None)
current_node_id = contextvars.ContextVar("current_node_id", default=None)


class CurrentNodeContext:
    def __init__(self, prompt_id, node_id):
        self._node_id = node_id

    def __enter__(self):
        self._token = current_node_id.set(self._node_id)

    def __exit__(self, *error):
        current_node_id.reset(self._token)
