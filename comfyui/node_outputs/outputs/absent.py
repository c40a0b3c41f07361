# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Proxies for the objects among an adopted node's outputs, which cannot leave the child.

The nodes that receive such an object are usually adopted too. If ComfyUI must run one, it first runs the adopted node.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, cast

from ...scheduler.queued import Inputs, Outputs


class SkippedNode:
    """An adopted node that ComfyUI can still run, also during a later prompt."""

    def __init__(self, run: Callable[[], Awaitable[Outputs]]) -> None:
        self._run: Callable[[], Awaitable[Outputs]] | None = run
        self._outputs: Outputs = []

    async def run_once(self) -> Outputs:
        if self._run is not None:
            self._outputs = await self._run()
            self._run = None  # It holds the node's inputs.
        return self._outputs


class Absent(tuple[Any, ...]):
    """Stands for all values of one output.

    Its items are its node, its socket and that node's models. ComfyUI's cache evicts old tuples with a model first.
    """

    @property
    def node(self) -> SkippedNode:
        return cast(SkippedNode, self[0])

    @property
    def socket(self) -> int:
        return int(self[1])

    @property
    def patchers(self) -> tuple[Any, ...]:
        return self[2:]

    def __deepcopy__(self, memo: dict[int, Any]) -> Absent:
        """A pack that collects metadata may copy all outputs."""
        return self


def list_absent(inputs: Inputs) -> dict[str, Absent]:
    return {name: listed[0] for name, listed in inputs.items() if len(listed) == 1 and type(listed[0]) is Absent}


async def complete(inputs: Inputs) -> Inputs:
    """Returns a node's inputs with real values instead of proxies."""
    computed = {name: (await each.node.run_once())[each.socket] for name, each in list_absent(inputs).items()}
    return {**inputs, **computed} if computed else inputs
