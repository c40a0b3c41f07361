# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Divides each forward by its tokens, between ComfyUI and up to three children."""

from __future__ import annotations

import collections
import contextlib
import logging
import math
import time
from collections.abc import Hashable, Iterator
from typing import Any

import comfy.model_management

from ..comfy_internals.host import speed
from ..gain import wording
from ..scheduler.queued import Queued
from ..scheduler.reasons import Reason
from ..shared_forward import block_check, blocks, exchange, state, steps
from ..shared_forward.block_check import BlockCheck, TooSlow
from ..shared_forward.exchange import Exchange, MemberLost
from ..shared_forward.member import Member
from ..shared_forward.tokens import Refused
from .partner_link import Unusable
from .shared_steps import Outputs, SharedSampling, Step

log = logging.getLogger("distorch")

JUDGED_STEPS = 2  # The division ends if so many consecutive steps are no faster than whole ones.
MAX_ERROR_CHARACTERS = 200
FURTHER_INPUTS = frozenset({"control", "area"})  # These fields of a condition change the arguments of the blocks.


class SharedTokens(SharedSampling):
    """After any failure, ComfyUI computes the failed step and all later ones whole."""

    def __init__(self, item: Queued, *args: Any) -> None:
        """The further arguments are those of SharedSampling."""
        super().__init__(*args)
        self.has_divided_first_call = False  # A reference keeps that call of the model.
        self._item = item
        self._call_count = 0
        self._exchange: Exchange | None = None
        self._member: Member | None = None
        self._descriptions: tuple[Hashable, ...] = ()  # See blocks.describe_blocks.
        self._whole_step_seconds = 0.0  # ComfyUI's time for the latest step alone, from the block check.
        # Of the latest steps: the seconds beyond ComfyUI's share of that time and the work before the blocks.
        self._delays = collections.deque([0.0] * JUDGED_STEPS, JUDGED_STEPS)

    def find_obstacle(self, guider: Any) -> str:
        options = getattr(guider, "model_options", guider.model_patcher.model_options)["transformer_options"]
        cause = blocks.find_obstacle(guider.model_patcher.model.diffusion_model, options)
        cause = cause or self._dispatcher.checks.explain_wrong_division(self._item)
        return Reason.TOKENS_REFUSED(cause=cause) if cause else ""

    def _end(self, cause: Unusable) -> None:
        if self._exchange is not None:
            self._exchange.close()
        self._exchange = None
        self._member = None
        super()._end(cause)

    def _compute_step(self, *args: Any, **kwargs: Any) -> Any:
        outputs = super()._compute_step(*args, **kwargs)
        self._call_count += 1
        self.has_divided_first_call |= self._call_count == 1 and self.is_divided
        return outputs

    def _compute(self, step: Step) -> Outputs:
        if not any(step.conds):
            return step.compute()
        outputs = self._try(lambda: self._divide(step))
        if outputs is None:
            self.has_replaced_partner = True
            start = time.perf_counter()
            outputs = step.compute()
            self._record_step({wording.THIS_GPU: 100}, start)
        return outputs

    def _divide(self, step: Step) -> Outputs | None:
        """Returns None if a child is not ready for this step."""
        if self._exchange is not None:
            waits = self._exchange.waited_seconds[1:]
            self._links[waits.index(max(waits))].confirm_wait(self._expect_saving(), min(self._delays))
        if not all(link.join() for link in self._links):
            return None
        start = time.perf_counter()
        with self._explaining():
            self._member = self._member or self._invite()
            check = self._prepare_check(combination := self._describe_combination(step), step)
            outputs = self._compute_together(self._member, step, check)
            self._forecast_whole_step(combination, self._member.value_count, check)
        self._saved_seconds += self._expect_saving()
        own_seconds = self._member.undivided_seconds + self._whole_step_seconds - self._expect_saving()
        delay = time.perf_counter() - start - own_seconds
        self._delays.append(delay if self.is_divided and check is None else 0.0)
        if self._exchange is not None and not self.is_divided:  # Loading says nothing about later steps.
            self._exchange.waited_seconds = [0.0] * (1 + len(self._links))
            self._dispatcher.checks.note_division(self._item)
        self.is_divided = True
        names = (wording.THIS_GPU, *(link.partner.gpu for link in self._links))
        self._record_step(dict(zip(names, self._team.list_shares())), start, self._whole_step_seconds)
        return outputs

    def _invite(self) -> Member:
        patcher = self._guider.model_patcher
        shares = list(self._team.list_shares())
        address = exchange.make_address(len(shares))
        try:
            for rank, link in enumerate(self._links, 1):
                link.send(steps.Invitation(address=address, rank=rank, shares=shares))
            self._descriptions = blocks.describe_blocks(patcher.model.diffusion_model)
            self._await_answers()
            self._exchange = Exchange(address, 0, patcher.load_device, self._on_wait)
        finally:
            exchange.unlink(address)
        return Member(patcher, self._exchange, shares)

    def _prepare_check(self, combination: Hashable, step: Step) -> BlockCheck | None:
        """Returns None if a combination has passed."""
        if state.checked_combinations.use(combination) is not None:
            return None
        max_error = block_check.MAX_ERROR
        if not self.team.is_equal:
            limit = self._dispatcher.checks.find_block_limit(self.team, self._guider.model_patcher, step.options)
            max_error = max(max_error, limit)
        return BlockCheck(block_check.number_kinds(self._descriptions), max_error)

    def _compute_together(self, member: Member, step: Step, check: BlockCheck | None) -> Outputs:
        free_bytes = int(self._guider.model_patcher.get_free_memory(step.x.device))
        kinds = list(check.kinds) if check else []
        sent = steps.TokenStep(
            conditions=step.names, x=step.x, timestep=step.timestep, free_bytes=free_bytes, block_kinds=kinds
        )
        for link in self._links:
            link.send(sent)
        with member.dividing(free_bytes, check):
            outputs = step.compute()
        self._await_answers()  # A child may still report a denied action, a failed kernel or another variable.
        if not member.value_count and not self.is_divided:
            raise Refused("none of its blocks gets enough tokens")
        return outputs

    def _forecast_whole_step(self, combination: Hashable, value_count: int, check: BlockCheck | None) -> None:
        """Scales the block check's time, because a combination covers reference images of any size. Raises TooSlow."""
        checked = state.checked_combinations
        if check is not None and value_count:
            check.judge()
            checked[combination] = check.whole_seconds / value_count
        self._whole_step_seconds = value_count * checked.get(combination, 0.0)

    def _describe_combination(self, step: Step) -> Hashable:
        """Returns the facts on which a block check depends. A text's length and a LoRA's values are not among them."""
        given = [each for listed in step.conds for each in listed or ()]
        inputs = frozenset(name for each in given for name in (*each["model_conds"], *each.keys() & FURTHER_INPUTS))
        kernel = speed.override_name(step.options["transformer_options"].get(speed.OVERRIDE))
        dtype = step.model.get_dtype(), step.model.manual_cast_dtype
        return self._descriptions, dtype, kernel, tuple(step.x.shape), len(given), inputs, self._team

    def _expect_saving(self) -> float:
        """Returns the seconds that the partners save in a step like the latest one."""
        return self._whole_step_seconds * (100 - self._team.list_shares()[0]) / 100

    def _weigh(self, further_seconds: float = 0.0) -> tuple[float, float]:
        """Returns the seconds that the partners will have saved after this step, and ComfyUI's waits for them.

        In its first step, a child loads weights and may compile kernels, so only a stall ends that wait.
        """
        waited_seconds = further_seconds + (sum(self._exchange.waited_seconds) if self._exchange else 0.0)
        return self._saved_seconds + self._expect_saving() if self.is_divided else math.inf, waited_seconds

    def _await_answers(self) -> None:
        for link in self._links:
            link.receive(*self._weigh())

    def _on_wait(self, rank: int, seconds: float) -> None:
        link = self._links[rank - 1]
        if seconds < 2 * exchange.REPORT_SECONDS:  # It has reached the previous exchange.
            link.note_progress()
        link.confirm_wait(*self._weigh(seconds))

    @contextlib.contextmanager
    def _explaining(self) -> Iterator[None]:
        """Turns each failure of a divided step into Unusable. An error of the model itself recurs in the whole step."""
        try:
            yield
        except (Unusable, comfy.model_management.InterruptProcessingException):
            raise
        except TooSlow:
            raise Unusable(Reason.TOKENS_TOO_SLOW()) from None
        except Refused as error:
            raise Unusable(Reason.TOKENS_REFUSED(cause=error)) from None
        except MemberLost as error:
            link = self._links[error.rank - 1]
            if error.has_stopped:
                link.receive(*self._weigh())  # It raises the error of that child's job.
            cause = f"{link.partner.gpu} computes it with other operations or types"
            raise Unusable(Reason.TOKENS_REFUSED(cause=cause), link.partner) from None
        except Exception as error:
            log.debug("distorch: a divided step has failed", exc_info=True)
            text = str(error).partition("\n")[0][:MAX_ERROR_CHARACTERS]
            raise Unusable(Reason.TOKENS_REFUSED(cause=f"that fails with {type(error).__name__}: {text}")) from None
