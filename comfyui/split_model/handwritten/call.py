# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The ModelCall of a hand-written graph."""

from __future__ import annotations

import concurrent.futures
import threading
from typing import TYPE_CHECKING, Any

import torch

from ...cluster import cluster
from ..forwards.model_calls import ModelCall

if TYPE_CHECKING:
    from ..forwards.runs import Run
    from ..remote import Forward, RemoteModel, Row


class HandWrittenCall(ModelCall):
    """One forward for each row of a batch.

    ComfyUI builds the rows again after a rehearsal, so they are its identity.
    """

    def __init__(self, model: RemoteModel, rows: list[Row], loras: list[Any], run: Run):
        self._model, self._rows, self._loras, self._run = model, rows, loras, run
        self._sent: list[Forward] = []
        self._futures: list[concurrent.futures.Future[list[torch.Tensor]]] = []
        self.identity: object = [(row.cond, row.index, row.dims, row.step, row.conditions) for row in rows]
        self.forwards, self.stop = len(rows), model.interrupts.stop
        self.bytes = 0

    def rehearse(self) -> list[list[torch.Tensor]]:
        """A single latent's answer may have fewer channels than its input, so one channel is left to broadcast."""
        self.bytes = sum(2 * t.nbytes for row in self._rows for t in row.step.values())
        latents = [[t for name, t in row.step.items() if name.partition(".")[0] == "x"] for row in self._rows]
        return [[torch.zeros_like(t if len(parts) > 1 else t[:, :1]) for t in parts] for parts in latents]

    def announce(self) -> None:
        self._run.least = cluster.grown(*(self._model.need(row, self._run.least) for row in self._rows))

    def send(self) -> None:
        self._sent, self._futures = self._model.start(self._rows, self._loras, self._run)

    def wait(self, stop: threading.Event | None) -> list[list[torch.Tensor]]:
        return self._model.wait(self._sent, self._futures, stop)

    def cancel(self) -> None:
        for forward in self._sent:
            forward.call.cancel()
