# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Shares the steps of a sampling between ComfyUI's own model and its partners. Subclasses divide each step."""

from __future__ import annotations

import abc
import json
import logging
import time
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, TypeVar

import torch
from comfy.patcher_extension import WrappersMP

from ..cluster.endpoint import state as endpoint_state
from ..comfy_internals.host import provenance
from ..comfy_internals.host.call_cache import Call
from ..node_outputs.calls import first_steps, keys, results
from ..node_outputs.calls.description import NoKey
from ..node_outputs.outputs.tracer import Tracer
from ..scheduler import events
from ..scheduler.placement.division import Team
from ..scheduler.reasons import Reason
from ..shared_forward import steps
from ..split_model.forwards.outcome import Outcome
from .driver.dispatcher import Dispatcher
from .partner_link import PartnerLink, Sampling, Unusable

log = logging.getLogger("distorch")

T = TypeVar("T")
Outputs = list[torch.Tensor]  # One for each list of conditions.
Record = Callable[[Call, first_steps.Run], Any]  # See ReferenceRecorder.handle.


class Step(NamedTuple):
    """A call of calc_cond_batch with the conditions and options that the sampling's key covers."""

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


class SharedSampling(abc.ABC):
    """The call handler of one sampler's node. Only ComfyUI's execution thread uses it."""

    def __init__(self, dispatcher: Dispatcher, call_keys: keys.Keys, tracer: Tracer, node: str, team: Team) -> None:
        self.is_divided = False  # At least one step was.
        self.has_replaced_partner = False  # ComfyUI has computed some of its partners' part.
        # ComfyUI's numbers of conditions and images, if a partner has computed the other rows of the first step.
        self.first_own_rows: tuple[int, int] | None = None
        self._dispatcher = dispatcher
        self._keys = call_keys
        self._tracer = tracer
        self._node = node
        self._team = team
        self._links: list[PartnerLink] = []
        self._call: Call
        self._outcome: Outcome
        self._guider: Any  # It has the processed conditions while the sampler runs.
        self._options: Any  # See steps.identify_options.
        self._has_ended = False  # The partners are dismissed.
        self._saved_seconds = 0.0  # ComfyUI would have needed these for its partners' part.
        self._step_count = 0

    def __deepcopy__(self, memo: dict[int, Any]) -> SharedSampling:
        """Guidance nodes copy the model's options, which hold this object's wrapper."""
        return self

    @property
    def team(self) -> Team:
        """A partner's greeting may have shown that it is not equal."""
        return self._team._replace(partners=tuple(link.partner for link in self._links) or self._team.partners)

    def handle(self, call: Call, record: Record = lambda call, run: run(call)) -> Any:
        """record surrounds the sampling only after its description, because its wrapper would count as a patch."""
        if call.method != keys.SAMPLING or self.is_divided:
            return call.run()
        self._has_ended = False
        try:
            if not self._try(lambda: self._begin(call)):
                return record(call, Call.run)
            self._outcome = Outcome()
            value = record(call, lambda recorded: steps.replace_sampler(recorded, self._sample).run())
        finally:
            self._end(Unusable(""))
            self._guider = None  # ComfyUI frees a model only after its last reference.
            del self._call
        if self.is_divided:
            self._show_outcome()
        return value

    @abc.abstractmethod
    def _compute(self, step: Step) -> Outputs:
        """Computes a step, whatever happens to the partners."""

    def _find_obstacle(self, guider: Any) -> str:
        """Returns a clause if the sampling must not be shared."""
        found = steps.find_obstacle(guider)
        return Reason.COUPLED_ROWS(patch=found) if found else ""

    def _begin(self, call: Call) -> bool:
        self._call = call
        try:
            if not (obstacle := self._find_obstacle(call.args[0])):
                self._dispatcher.post(events.SharingBegan(self._node, self._team))
                sampling = Sampling(self._node, self._team, self._keys.compute(call), results.read_rounded(call))
        except NoKey as error:
            obstacle = Reason.NO_KEY(cause=error)
        except Exception as error:  # Another pack's guider may have any attributes.
            log.debug("distorch: cannot share this sampling", exc_info=True)
            obstacle = Reason.COUPLED_ROWS(patch=f"a guider that cannot be read ({type(error).__name__})")
        if obstacle:
            raise Unusable(obstacle)
        self._links = [PartnerLink(self._dispatcher, self._tracer, sampling, each) for each in self._team.partners]
        return True

    def _end(self, cause: Unusable) -> None:
        """Dismisses the partners once. The cause has no text if they have served to the end."""
        if not self._has_ended:
            self._has_ended = True
            ended = events.SharingEnded(self.team, str(cause), cause.culprit, cause.has_other_model, cause.is_stale)
            self._dispatcher.post(ended)

    def _try(self, action: Callable[[], T]) -> T | None:
        """Returns None once the partners are unusable. That must not fail a prompt that ComfyUI can compute."""
        try:
            return None if self._has_ended else action()
        except Unusable as error:
            self._end(error)
        return None

    def _sample(self, guider: Any, sigmas: torch.Tensor, extra_args: dict[str, Any], *args: Any) -> torch.Tensor:
        """Runs the user's sampler with a wrapper that is inside all others."""
        self._guider = guider
        self._options = steps.identify_options(options := extra_args["model_options"])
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
        """The CALC_COND_BATCH wrapper. It shares only a call with the conditions and options that the key covers."""
        known = {id(listed): name for name, listed in self._guider.conds.items()}
        step = Step(executor, model, conds, x_in, timestep, model_options, [known.get(id(each)) for each in conds])
        is_covered = model is self._guider.inner_model and all(id(listed) in known for listed in conds if listed)
        is_covered = is_covered and timestep.shape == x_in.shape[:1]
        is_covered = is_covered and steps.identify_options(model_options) == self._options
        return self._compute(step) if is_covered else step.compute()

    def _record_step(self, shares: Mapping[str, int], start: float) -> None:
        """shares has each GPU's part. start is the step's, by time.perf_counter."""
        listed = [{"node_name": name, "share": share} for name, share in shares.items()]
        self._outcome.record({"shares": json.dumps(listed)}, time.perf_counter() - start)
        self._step_count += 1

    def _show_outcome(self) -> None:
        endpoint_state.cluster.last_image = self._outcome.finish("", {}, self._step_count)
        log.info("distorch: %s", self._outcome.describe())
        self._outcome.show()
