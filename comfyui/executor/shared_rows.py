# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Divides each step by its rows, which are its conditions or its images, between ComfyUI and one partner."""

from __future__ import annotations

import time

import torch

from ..gain import wording
from ..scheduler.reasons import Reason
from ..shared_forward import steps
from .partner_link import Partners, Unusable
from .shared_steps import Outputs, Part, SharedSampling, Step, divide_step, join_parts


class SharedRows(SharedSampling):
    DIVIDES_BATCH = True  # A step may be divided by its images too.

    def __init__(self, partners: Partners, keeps_rounding: bool = True) -> None:
        """With keeps_rounding, ComfyUI makes two calls if it computes the partner's rows too. That may be slower."""
        super().__init__(partners)
        self._keeps_rounding = keeps_rounding

    def _compute(self, step: Step) -> Outputs:
        parts = divide_step(step.model, step.conds, len(step.x), self._links[0].partner.percent, self.DIVIDES_BATCH)
        return step.compute() if parts is None else self._divide(step, parts)

    def _divide(self, step: Step, parts: tuple[Part, Part]) -> Outputs:
        if not self._keeps_rounding and not self._try(self._links[0].join):
            self.has_whole_steps = True
            return step.compute()
        return join_parts(step, parts, self._compute_parts(step, *parts))

    def _compute_parts(self, step: Step, own: Part, other: Part) -> tuple[Outputs, Outputs]:
        self.is_divided = True
        x = step.x
        step_start = time.perf_counter()
        sent = other.describe(step)
        is_sent = self._try(lambda: self._send(sent))
        start = time.perf_counter()
        own_outputs = own.compute(step)
        other_outputs = None
        whole_seconds = 0.0
        if is_sent:
            own_outputs[-1].flatten()[0].item()  # It waits for the GPU.
            row_seconds = (time.perf_counter() - start) / own.count_rows(x)
            whole_seconds = row_seconds * (own.count_rows(x) + other.count_rows(x))
            self._partners.saved_seconds += row_seconds * other.count_rows(x)
            other_outputs = self._try(lambda: self._receive([sent["x"]] * len(other.conditions)))
        shares = {wording.THIS_GPU: own.count_rows(x)}
        if other_outputs is None:
            self.has_replaced_partner = True
            other_outputs = other.compute(step)
            shares[wording.THIS_GPU] += other.count_rows(x)
        else:
            shares[self._links[0].partner.gpu] = other.count_rows(x)
            if not self._step_count:
                self.first_own_rows = len(own.conditions), len(x[own.images])
        self._record_step(shares, step_start, whole_seconds)
        return own_outputs, other_outputs

    def _send(self, sent: steps.Rows) -> bool:
        """Returns False if the worker is not ready for this step."""
        if has_joined := self._links[0].join():
            self._links[0].send(sent)
        return has_joined

    def _receive(self, latents: list[torch.Tensor]) -> Outputs:
        partners = self._partners
        start = time.perf_counter()
        outputs = self._links[0].receive(partners.saved_seconds, partners.waited_seconds)
        partners.waited_seconds += time.perf_counter() - start
        return self._check_shapes(outputs, latents)

    def _check_shapes(self, outputs: Outputs, latents: list[torch.Tensor]) -> Outputs:
        """latents has the input of each expected output."""
        found = [(each.shape, each.dtype) if isinstance(each, torch.Tensor) else None for each in outputs]
        if found != [(x.shape, x.dtype) for x in latents]:
            raise Unusable(Reason.ROWS_UNREADABLE(error="the rows have another shape or type"), self._links[0].partner)
        return outputs
