# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Records which nodes have had each model, for the automatic check. Only ComfyUI's execution thread uses it."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterator

from ..prompts.plan import NodeClass
from ..scheduler.queued import Inputs, Outputs, Queued
from .model_changes import Histories

log = logging.getLogger("distorch")


@contextlib.contextmanager
def _logging_errors() -> Iterator[None]:
    try:
        yield
    except Exception:
        log.exception("distorch: cannot follow a model for a check; the prompt continues")


class Observer:
    """Implements the interface of that name in executor/hooks.py."""

    def __init__(self, histories: Histories, classify: Callable[[str], NodeClass]) -> None:
        self._classify = classify
        self._histories = histories

    def note_inputs(self, item: Queued, node: str, inputs: Inputs) -> None:
        with _logging_errors():
            if node in item.prompt:
                name = item.prompt[node]["class_type"]
                self._histories.note_use(name, self._classify(name), inputs)

    def note_outputs(self, inputs: Inputs, outputs: Outputs) -> None:
        with _logging_errors():
            self._histories.note_outputs(inputs, outputs)
