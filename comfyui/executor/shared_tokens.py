# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Divides each forward by its tokens, between ComfyUI and up to three children.

A team with two groups first divides each step by its rows. All members form one group for a step without such rows.
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import itertools
import logging
import math
import time
from collections.abc import Hashable, Iterator, Sequence
from typing import Any, cast

import comfy.model_management

from ..comfy_internals.host import speed
from ..gain import wording
from ..scheduler.queued import Queued
from ..scheduler.reasons import Reason
from ..shared_forward import block_check, blocks, exchange, patches, state, steps
from ..shared_forward.block_check import BlockCheck, TooSlow
from ..shared_forward.exchange import Exchange, MemberLost
from ..shared_forward.member import Member
from ..shared_forward.tokens import Refused
from .partner_link import PartnerLink, Unusable
from .shared_steps import Outputs, Part, SharedSampling, Step, divide_step, join_parts

log = logging.getLogger("distorch")

JUDGED_STEPS = 2  # The division ends if so many consecutive steps are no faster than whole ones.
MAX_ERROR_CHARACTERS = 200
# Such a patch may depend on a query's position, and often begins only after the first step, which alone is checked.
UNKNOWN_ATTENTION = "{source} has replaced its attention with an unknown kernel, which may be sparse. Bypass that node"
FURTHER_INPUTS = frozenset({"control", "area"})  # These fields of a condition change the arguments of the blocks.


@dataclasses.dataclass
class _Group:
    """Members of the team that have opened one exchange. The first one is their leader."""

    members: Sequence[int]  # See Team.list_groups.
    name: str
    progress: exchange.Progress
    end: Exchange | None = None  # This and own are ComfyUI's, if it is the leader.
    own: Member | None = None


@dataclasses.dataclass
class _Task:
    """One group's work in a step."""

    group: _Group
    part: Part
    combination: Hashable  # See _describe_combination.
    check: BlockCheck | None = None  # It is None if that combination has passed.
    max_error: float = 0.0  # Of that check.
    value_count: int = 0  # See Member.value_count.
    outputs: Outputs = dataclasses.field(default_factory=list)


class SharedTokens(SharedSampling):
    """After any failure, ComfyUI computes the failed step and all later ones whole."""

    def __init__(self, item: Queued, *args: Any) -> None:
        """The further arguments are those of SharedSampling."""
        super().__init__(*args)
        self.has_divided_first_call = False  # A reference keeps that call of the model.
        self._item = item
        self._call_count = 0
        self._groups: dict[Sequence[int], _Group] = {}  # By their members.
        self._descriptions: tuple[Hashable, ...] = ()  # See blocks.describe_blocks.
        # The following seconds are ComfyUI's in the latest step. The block check has measured the first two.
        self._whole_step_seconds = 0.0  # For all blocks without its partners.
        self._share_seconds = 0.0  # For its share of them.
        self._undivided_seconds = 0.0  # See Member.undivided_seconds.
        # Of the latest steps: the seconds beyond ComfyUI's share of that time and the work before the blocks.
        self._delays = collections.deque([0.0] * JUDGED_STEPS, JUDGED_STEPS)
        self._answer_seconds = [0.0] * (1 + len(self._links))  # ComfyUI has waited these for each member's answers.

    def find_obstacle(self, guider: Any) -> str:
        options = getattr(guider, "model_options", guider.model_patcher.model_options)["transformer_options"]
        cause = blocks.find_obstacle(guider.model_patcher.model.diffusion_model, options)
        override = options.get(speed.OVERRIDE)
        if not cause and override and not speed.override_name(override):
            cause = UNKNOWN_ATTENTION.format(source=patches.describe({(speed.OVERRIDE,): override}))
        cause = cause or self._dispatcher.checks.explain_wrong_division(self._item)
        return Reason.TOKENS_REFUSED(cause=cause) if cause else ""

    def _end(self, cause: Unusable) -> None:
        for end in self._list_ends():
            end.close()
        self._groups = {}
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
        if self._groups:
            waits = self._list_waits()[1:]
            self._links[waits.index(max(waits))].confirm_wait(self._expect_saving(), min(self._delays))
        with self._explaining():
            assigned = self._assign_rows(step)
            if not self._form_groups([members for members, _ in assigned if members not in self._groups]):
                return None
            start = time.perf_counter()
            tasks = [self._prepare_task(step, members, part) for members, part in assigned]
            self._compute_together(step, tasks)
            self._forecast_whole_step(tasks)
            outputs = join_parts(step, [task.part for task in tasks], [task.outputs for task in tasks])
        self._saved_seconds += self._expect_saving()
        delay = time.perf_counter() - start - self._undivided_seconds - self._share_seconds
        has_checked = any(task.check is not None and task.value_count for task in tasks)
        self._delays.append(delay if self.is_divided and not has_checked else 0.0)
        if not self.is_divided:  # Loading says nothing about later steps.
            self._forget_waits()
            self._dispatcher.checks.note_division(self._item)
        self.is_divided = True
        self._record_step(self._count_rows(step, tasks), start, self._whole_step_seconds)
        return outputs

    def _assign_rows(self, step: Step) -> list[tuple[Sequence[int], Part]]:
        """Returns the members and the rows of each group. ComfyUI's is first.

        A group would idle if its list of conditions needed fewer forwards, so all members then form one group.
        """
        groups = self._team.list_groups()
        given = [index for index, listed in enumerate(step.conds) if listed]
        if len(groups) > 1:
            parts = divide_step(step.model, step.conds, len(step.x), self._team.sum_shares(groups[1]))
            are_alike = len({_count_active(step.conds[index], step.timestep) for index in given}) == 1
            if parts and (are_alike or parts[0].conditions == given):
                return list(zip(groups, parts))
        return [(range(1 + len(self._links)), Part(given, slice(None)))]

    def _count_rows(self, step: Step, tasks: Sequence[_Task]) -> dict[str, float]:
        """Returns each GPU's percent of a step."""
        names = (wording.THIS_GPU, *self._team.list_gpus())
        row_count = sum(task.part.count_rows(step.x) for task in tasks)
        return {
            names[member]: 100 * task.part.count_rows(step.x) / row_count * self._find_fraction(task.group, member)
            for task in tasks
            for member in task.group.members
        }

    def _find_fraction(self, group: _Group, member: int) -> float:
        """Returns a member's fraction of its group's tokens."""
        return self._team.list_shares()[member] / self._team.sum_shares(group.members)

    def _list_links(self, members: Sequence[int]) -> list[tuple[int, PartnerLink]]:
        """Returns each child among some members, with its rank among them."""
        return [(rank, self._links[member - 1]) for rank, member in enumerate(members) if member]

    def _form_groups(self, groups: Sequence[Sequence[int]]) -> bool:
        """Returns False if a child is not ready. The memory is allocated first, while the children still prepare."""
        with contextlib.ExitStack() as stack:
            addresses = [stack.enter_context(exchange.allocating(len(members))) for members in groups]
            if not all(link.join() for link in self._links):
                return False
            for members, address in zip(groups, addresses):
                self._invite(members, address)
        return True

    def _invite(self, members: Sequence[int], address: exchange.Address) -> None:
        patcher = self._guider.model_patcher
        shares = [self._team.list_shares()[member] for member in members]
        for rank, link in self._list_links(members):
            link.send(steps.Invitation(address=address, rank=rank, shares=shares))
        self._descriptions = self._descriptions or blocks.describe_blocks(patcher.model.diffusion_model)
        for _, link in self._list_links(members):
            link.receive(*self._weigh())
        group = self._groups[members] = _Group(members, address["name"], exchange.Progress(address))
        if members[0] == 0:
            group.end = Exchange(address, 0, patcher.load_device, self._on_wait)
            group.own = Member(patcher, group.end, shares)

    def _prepare_task(self, step: Step, members: Sequence[int], part: Part) -> _Task:
        task = _Task(self._groups[members], part, (self._describe_combination(part.narrow(step)), members))
        if state.checked_combinations.use(task.combination) is None:
            task.max_error = self._find_max_error(step, members)
            task.check = BlockCheck(block_check.number_kinds(self._descriptions), task.max_error)
        return task

    def _find_max_error(self, step: Step, members: Sequence[int]) -> float:
        if not (fraction := self.team.find_unequal_fraction(members)):
            return block_check.MAX_ERROR
        limit = self._dispatcher.checks.find_block_limit(fraction, self._guider.model_patcher, step.options)
        return max(block_check.MAX_ERROR, limit)

    def _compute_together(self, step: Step, tasks: Sequence[_Task]) -> None:
        """Sets the outputs and the value count of each task."""
        free_bytes = int(self._guider.model_patcher.get_free_memory(step.x.device))
        for task in tasks:
            sent = steps.TokenStep(
                **task.part.describe(step),
                group=task.group.name,
                free_bytes=free_bytes,
                block_kinds=list(task.check.kinds) if task.check else [],
                max_error=task.max_error,
            )
            for _, link in self._list_links(task.group.members):
                link.send(sent)
        for task in tasks:
            if (own := task.group.own) is not None:
                with own.dividing(free_bytes, task.check):
                    task.outputs = task.part.compute(step)
                task.value_count = own.value_count
                self._undivided_seconds = own.undivided_seconds
            # A child may still report a denied action, a failed kernel or another variable.
            answers = self._await_answers(task.group)
            if own is None:
                task.outputs = answers[0]["outputs"]
                task.value_count = answers[0]["value_count"]
                if not task.outputs:  # The members have reached different exchanges.
                    raise self._blame_divergence(self._links[task.group.members[-1] - 1])
        if not any(task.value_count for task in tasks) and not self.is_divided:
            raise Refused("none of its blocks gets enough tokens")

    def _forecast_whole_step(self, tasks: Sequence[_Task]) -> None:
        """Scales the block check's time, because a combination covers reference images of any size. Raises TooSlow."""
        checked = state.checked_combinations
        own = tasks[0]
        if own.check is not None and own.value_count:
            own.check.judge()
            checked[own.combination] = own.check.whole_seconds / own.value_count
        value_seconds = checked.get(own.combination, 0.0)
        for task in tasks[1:]:  # Its leader has judged its check.
            if task.check is not None and task.value_count:
                checked[task.combination] = value_seconds
        self._whole_step_seconds = value_seconds * sum(task.value_count for task in tasks)
        self._share_seconds = value_seconds * own.value_count * self._find_fraction(own.group, 0)

    def _describe_combination(self, step: Step) -> Hashable:
        """Returns the facts on which a block check depends. A text's length and a LoRA's values are not among them."""
        given = [each for listed in step.conds for each in listed or ()]
        inputs = frozenset(name for each in given for name in (*each["model_conds"], *each.keys() & FURTHER_INPUTS))
        kernel = speed.override_name(step.options["transformer_options"].get(speed.OVERRIDE))
        dtype = step.model.get_dtype(), step.model.manual_cast_dtype
        return self._descriptions, dtype, kernel, tuple(step.x.shape), len(given), inputs, self._team

    def _expect_saving(self) -> float:
        """Returns the seconds that the partners save in a step like the latest one."""
        return self._whole_step_seconds - self._share_seconds

    def _weigh(self, further_seconds: float = 0.0) -> tuple[float, float]:
        """Returns the seconds that the partners will have saved after this step, and ComfyUI's waits for them.

        In its first step, a child loads weights and may compile kernels, so only a stall ends that wait.
        """
        waited_seconds = further_seconds + sum(self._list_waits())
        return self._saved_seconds + self._expect_saving() if self.is_divided else math.inf, waited_seconds

    def _list_ends(self) -> list[Exchange]:
        return [group.end for group in self._groups.values() if group.end is not None]

    def _list_waits(self) -> list[float]:
        """Returns ComfyUI's seconds of waiting for each member. In its groups, a member's rank is its number."""
        listed = (self._answer_seconds, *(end.waited_seconds for end in self._list_ends()))
        return list(map(sum, itertools.zip_longest(*listed, fillvalue=0.0)))

    def _forget_waits(self) -> None:
        for waits in (self._answer_seconds, *(end.waited_seconds for end in self._list_ends())):
            waits[:] = [0.0] * len(waits)

    def _await_answers(self, group: _Group) -> list[steps.TokenAnswer]:
        """Returns the answer of each child in a group. A wait counts for the one that the others wait for."""
        links = self._list_links(group.members)
        counts: list[int] = []
        while pending := [(rank, link) for rank, link in links if not link.has_answered()]:
            previous = counts
            counts = group.progress.count_signals()
            if counts != previous:
                for _, link in pending:
                    link.note_progress()
            _, rank, link = min((counts[rank], rank, link) for rank, link in pending)
            start = time.perf_counter()
            has_answered = link.has_answered(exchange.REPORT_SECONDS)
            self._answer_seconds[group.members[rank]] += time.perf_counter() - start
            if not has_answered:
                link.confirm_wait(*self._weigh())
        return [self._receive(link) for _, link in links]

    def _receive(self, link: PartnerLink) -> steps.TokenAnswer:
        """Raises the error of that child's step, or of its job."""
        answer = cast(steps.TokenAnswer, link.receive_answer(*self._weigh()))
        if answer["refusal"]:
            raise Refused(answer["refusal"])
        if answer["is_too_slow"]:
            raise TooSlow
        return answer

    def _blame_divergence(self, link: PartnerLink) -> Unusable:
        cause = f"{link.partner.gpu} computes it with other operations or types"
        return Unusable(Reason.TOKENS_REFUSED(cause=cause), link.partner)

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
                answer = cast(steps.TokenAnswer, link.receive_answer(*self._weigh()))  # It raises its job's error.
                if answer["refusal"]:  # ComfyUI has not refused the same call, so that GPU is the cause.
                    raise Unusable(Reason.TOKENS_REFUSED(cause=answer["refusal"]), link.partner) from None
            raise self._blame_divergence(link) from None
        except Exception as error:
            log.debug("distorch: a divided step has failed", exc_info=True)
            text = str(error).partition("\n")[0][:MAX_ERROR_CHARACTERS]
            raise Unusable(Reason.TOKENS_REFUSED(cause=f"that fails with {type(error).__name__}: {text}")) from None


def _count_active(conditions: list[dict[str, Any]], timestep: Any) -> int:
    """Returns the number of conditions whose range of timesteps includes a step, as in ComfyUI's get_area_and_mult."""
    ranges = ((each.get("timestep_end", -math.inf), each.get("timestep_start", math.inf)) for each in conditions)
    return sum(bool(end <= timestep[0] <= start) for end, start in ranges)
