# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Gives a guest's nodes the defaults of the sender's version of ComfyUI, for the inputs that a prompt omits."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Any

import execution

from ..planning import version_keys


def install(read_defaults: Callable[[str], Mapping[str, Any]]) -> None:
    """read_defaults takes a node. Call it before the tracer's hook, because ComfyUI's keys lack these inputs too."""
    original = execution.get_output_data

    @functools.wraps(original)
    async def get_output_data(
        prompt_id: str, unique_id: str, obj: Any, input_data_all: Any, *args: Any, **kwargs: Any
    ) -> Any:
        if defaults := read_defaults(unique_id):
            accepted = version_keys.list_parameters(type(obj))
            given = {name: [value] for name, value in defaults.items() if name in accepted}
            input_data_all = {**given, **input_data_all}
        return await original(prompt_id, unique_id, obj, input_data_all, *args, **kwargs)

    execution.get_output_data = get_output_data
