# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Gives a worker's only GPU to each node that chooses a GPU by its number, as ComfyUI-MultiGPU's loaders do."""

from __future__ import annotations

import functools
from typing import Any

import execution

from ..hardware import workflow_devices


def install() -> None:
    """Call it before the other hooks of get_output_data, so that all keys have the user's choice."""
    original = execution.get_output_data

    @functools.wraps(original)
    async def get_output_data(
        prompt_id: str, unique_id: str, obj: Any, input_data_all: Any, *args: Any, **kwargs: Any
    ) -> Any:
        inputs = dict(input_data_all)
        for name, listed in input_data_all.items():
            if workflow_devices.DEVICE_INPUT.search(name):
                inputs[name] = list(map(workflow_devices.choose_first_gpu, listed))
        return await original(prompt_id, unique_id, obj, inputs, *args, **kwargs)

    execution.get_output_data = get_output_data
