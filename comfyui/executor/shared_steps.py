# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Shares the steps of a sampling between ComfyUI's own model and its partners. Subclasses divide each step."""

from __future__ import annotations

import abc
import json
import logging
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar

import torch
from comfy.patcher_extension import WrappersMP

from ..cluster.endpoint import state as endpoint_state
from ..comfy_internals.host import provenance
from ..comfy_internals.host.call_cache import Call
from ..node_outputs.calls import first_steps, keys, model_state
from ..scheduler.placement.division import Division, Team, divide
from ..scheduler.placement.routes import MIN_SHARED_SPEEDUP
from ..shared_forward import patches, steps
from ..split_model.forwards.outcome import Outcome
from ..split_model.sampling import rows
from .partner_link import Partners, Unusable

log = logging.getLogger("distorch")

T = TypeVar("T")
Outputs = list[torch.Tensor]  # One for each list of conditions.
Record = Callable[[Call, first_steps.Run], Any]  # See ReferenceRecorder.handle.


class Step(NamedTuple):
    """A call of calc_cond_batch with the conditions and options with which the sampling has begun."""

    executor: Any
    model: Any
    conds: list[Any]
    x: torch.Tensor
    timestep: torch.Tensor
    options: dict[str, Any]
    names: list[str | None]  # Of the conditions, in the guider.

    def compute(self) -> Outputs:
        outputs: Outputs = self.executor(self.model, self.conds, self.x, self.timestep, self.options)
        return outputs


class Part(NamedTuple):
    """The rows of a step that one group computes."""

    conditions: list[int]  # Indexes into the step's lists of conditions.
    images: slice

    def select(self, listed: list[Any]) -> list[Any]:
        return [each if index in self.conditions else None for index, each in enumerate(listed)]

    def describe(self, step: Step) -> steps.Rows:
        images = self.images
        return steps.Rows(conditions=self.select(step.names), x=step.x[images], timestep=step.timestep[images])

    def narrow(self, step: Step) -> Step:
        return step._replace(conds=self.select(step.conds), x=step.x[self.images], timestep=step.timestep[self.images])

    def compute(self, step: Step) -> Outputs:
        """Returns one output for each of its conditions."""
        outputs = self.narrow(step).compute()
        return [outputs[index] for index in self.conditions]

    def count_rows(self, x: torch.Tensor) -> int:
        return len(self.conditions) * len(x[self.images])


def divide_step(
    model: Any, conds: list[Any], images: int, percent: int, divides_batch: bool = True
) -> tuple[Part, Part] | None:
    """Returns the part of ComfyUI's group and that of the other, which has the percent, or None if they gain little."""
    given = [index for index, listed in enumerate(conds) if listed]
    by_images = divide(images, percent) if divides_batch and rows.are_uniform(conds) else Division(0, 1.0)
    by_conditions = Division(0, 1.0) if rows.depend_on_padding(model, conds) else divide(len(given), percent)
    if rows.count_hint_rows(conds) > images:  # ComfyUI may give each condition its own hints.
        return None
    if not given or max(by_images.speedup, by_conditions.speedup) < MIN_SHARED_SPEEDUP:
        return None
    if by_images.speedup >= by_conditions.speedup:
        first = images - by_images.other_parts
        return Part(given, slice(0, first)), Part(given, slice(first, None))
    first = len(given) - by_conditions.other_parts
    return Part(given[:first], slice(None)), Part(given[first:], slice(None))


def join_parts(step: Step, parts: Sequence[Part], computed: Sequence[Outputs]) -> Outputs:
    """Returns the outputs of a whole step, given those of each part."""
    outputs = [torch.zeros_like(step.x) for _ in step.conds]
    for part, listed in zip(parts, computed, strict=True):
        for index, output in zip(part.conditions, listed, strict=True):
            outputs[index][part.images] = output
    return outputs


class SharedSampling(abc.ABC):
    """One sampling of a node with partners. Only ComfyUI's execution thread uses it."""

    def __init__(self, partners: Partners) -> None:
        self.is_divided = False  # At least one step was.
        self.has_replaced_partner = False  # ComfyUI has computed some of its partners' part.
        self.has_whole_steps = False  # A later Run may divide them, which changes the rounding.
        # ComfyUI's numbers of conditions and images, if a partner has computed the other rows of the first step.
        self.first_own_rows: tuple[int, int] | None = None
        self._partners = partners
        self._dispatcher = partners.dispatcher
        self._team = partners.planned_team
        self._links = partners.links
        self._call: Call
        self._is_unchanged: Callable[[], bool] = lambda: True
        self._outcome = Outcome()
        self._guider: Any  # It has the processed conditions while the sampler runs.
        self._options: Any  # See patches.identify_options.
        self._conditions: Any  # See _identify_conditions.
        self._saved_seconds = 0.0  # ComfyUI would have needed these for its partners' part.
        self._step_count = 0

    def __deepcopy__(self, memo: dict[int, Any]) -> SharedSampling:
        """Guidance nodes copy the model's options, which hold this object's wrapper."""
        return self

    @property
    def team(self) -> Team:
        return self._partners.team

    def run(self, call: Call, record: Record, is_unchanged: Callable[[], bool]) -> Any:
        """Returns the sampling's value. The partners must have been offered it.

        is_unchanged tells before each step whether the models are still those of the partners.
        """
        self._call = call
        self._is_unchanged = is_unchanged
        try:
            value = record(call, lambda recorded: steps.replace_sampler(recorded, self._sample).run())
        finally:
            self._end(Unusable(""))
            self._guider = self._conditions = None  # ComfyUI frees a model only after its last reference.
            del self._call, self._is_unchanged
        if self.is_divided:
            self._show_outcome()
        return value

    def find_obstacle(self, guider: Any) -> str:
        """Returns a clause if this kind of division cannot work with a sampling."""
        return ""

    @abc.abstractmethod
    def _compute(self, step: Step) -> Outputs:
        """Computes a step, whatever happens to the partners."""

    def _end(self, cause: Unusable) -> None:
        """Dismisses the partners, unless the cause has no text, because they have served to the end."""
        if str(cause):
            self._partners.dismiss(cause)

    def _try(self, action: Callable[[], T]) -> T | None:
        """Returns None once the partners are unusable. That must not fail a prompt that ComfyUI can compute."""
        try:
            return None if self._partners.has_left else action()
        except Unusable as error:
            self._end(error)
        return None

    def _sample(self, guider: Any, sigmas: torch.Tensor, extra_args: dict[str, Any], *args: Any) -> torch.Tensor:
        """Runs the user's sampler with a wrapper that is inside all others."""
        self._guider = guider
        self._options = patches.identify_options(options := extra_args["model_options"])
        self._conditions = _identify_conditions(guider.conds)
        inner = options["transformer_options"]
        wrappers = inner.get("wrappers", {})
        own = {**wrappers.get(WrappersMP.CALC_COND_BATCH, {}), provenance.SHARING_WRAPPER: [self._compute_step]}
        options = {
            **options,
            "transformer_options": {**inner, "wrappers": {**wrappers, WrappersMP.CALC_COND_BATCH: own}},
        }
        sampler = keys.bind(self._call).arguments["sampler"]
        latent: torch.Tensor = sampler.sample(guider, sigmas, {**extra_args, "model_options": options}, *args)
        return latent

    def _compute_step(
        self,
        executor: Any,
        model: Any,
        conds: list[Any],
        x_in: torch.Tensor,
        timestep: torch.Tensor,
        model_options: Any,
    ) -> Any:
        """The CALC_COND_BATCH wrapper. It shares only a call with the conditions and options that the partners have."""
        known = {id(listed): name for name, listed in self._guider.conds.items()}
        step = Step(executor, model, conds, x_in, timestep, model_options, [known.get(id(each)) for each in conds])
        is_covered = model is self._guider.inner_model and all(id(listed) in known for listed in conds if listed)
        is_covered = is_covered and timestep.shape == x_in.shape[:1]
        is_covered = is_covered and patches.identify_options(model_options) == self._options
        is_covered = is_covered and _identify_conditions(self._guider.conds) == self._conditions
        return self._compute(step) if is_covered and self._is_unchanged() else step.compute()

    def _record_step(self, shares: Mapping[str, float], start: float, whole_seconds: float = 0.0) -> None:
        """shares has each GPU's part. start is by time.perf_counter. whole_seconds estimates ComfyUI's time alone."""
        listed = [{"node_name": name, "share": share} for name, share in shares.items()]
        seconds = time.perf_counter() - start
        self._outcome.record({"shares": json.dumps(listed)}, seconds)
        if whole_seconds:
            self._outcome.note_saving(whole_seconds - seconds)
        self._step_count += 1

    def _show_outcome(self) -> None:
        endpoint_state.cluster.last_image = self._outcome.finish("", {}, self._step_count)
        log.info("distorch: %s", self._outcome.describe())
        self._outcome.show()


def _identify_conditions(conds: Mapping[str, Any]) -> Any:
    """Returns something that stays equal until a guidance function replaces a part of a condition."""

    def identify(condition: Mapping[str, Any]) -> Any:
        inputs = [getattr(each, "cond", each) for each in condition.get("model_conds", {}).values()]
        return model_state.identify([*condition.values(), *inputs])

    return {name: list(map(identify, listed or ())) for name, listed in conds.items()}
