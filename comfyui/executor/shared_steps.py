# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Shares the steps of a sampling between ComfyUI's own model and a partner's child."""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import comfy.model_management
import torch
from comfy.patcher_extension import WrappersMP

from ..cluster.endpoint import state as endpoint_state
from ..comfy_internals.host import provenance
from ..comfy_internals.host.call_cache import Call
from ..gain import wording
from ..node_outputs.calls import first_steps, keys, results, surroundings
from ..node_outputs.calls.description import NoKey
from ..node_outputs.outputs import pack_files, replaced_code
from ..node_outputs.outputs.tracer import Tracer
from ..node_outputs.variables import labels
from ..scheduler import events
from ..scheduler.actions import Choice
from ..scheduler.placement.division import Division, Partner, Team, divide
from ..scheduler.placement.routes import MIN_SHARED_SPEEDUP
from ..scheduler.reasons import Reason
from ..shared_forward import steps
from ..split_model.forwards.outcome import Outcome
from ..split_model.sampling import rows
from ..workers.job_data.preparation import JobData
from ..workers.protocol import payload
from .driver.dispatcher import Dispatcher
from .job_reader import INTERRUPT_SECONDS

log = logging.getLogger("distorch")

Outputs = list[torch.Tensor]  # One for each list of conditions.
Record = Callable[[Call, first_steps.Run], Any]  # See ReferenceRecorder.handle.


class Part(NamedTuple):
    """The rows of a step that one GPU computes."""

    conditions: list[int]  # Indexes into the step's lists of conditions.
    images: slice

    def select(self, listed: list[Any]) -> list[Any]:
        return [each if index in self.conditions else None for index, each in enumerate(listed)]

    def count_rows(self, x: torch.Tensor) -> int:
        return len(self.conditions) * len(x[self.images])


def divide_step(model: Any, conds: list[Any], images: int, percent: int) -> tuple[Part, Part] | None:
    """Returns ComfyUI's part and the partner's, or None if no division is worth it."""
    given = [index for index, listed in enumerate(conds) if listed]
    by_images = divide(images, percent) if rows.are_uniform(conds) else Division(0, 1.0)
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


class Unusable(Exception):
    """Its text is a clause on why ComfyUI cannot use the partner's rows."""


class SharedSampling:
    """The call handler of one sampler's node. Only ComfyUI's execution thread uses it."""

    def __init__(
        self, dispatcher: Dispatcher, call_keys: keys.Keys, tracer: Tracer, node: str, partner: Partner
    ) -> None:
        self.partner = partner
        self.is_divided = False  # At least one step was.
        self.has_replaced_partner = False  # ComfyUI has computed some of the partner's rows.
        # ComfyUI's numbers of conditions and images, if the partner has computed the other rows of the first step.
        self.first_own_rows: tuple[int, int] | None = None
        self._dispatcher = dispatcher
        self._keys = call_keys
        self._tracer = tracer
        self._node = node
        self._call: Call
        self._key: keys.Key
        self._rounded: dict[str, list[torch.Tensor]]  # From before the sampler has begun.
        self._outcome: Outcome
        self._guider: Any  # It has the processed conditions while the sampler runs.
        self._options: Any  # See steps.identify_options.
        self._job: JobData | None = None
        self._has_joined = False  # The child's greeting has matched.
        self._obstacle = ""
        self._saved_seconds = 0.0  # ComfyUI would have needed these for the rows that it has sent.
        self._waited_seconds = 0.0
        self._step_count = 0

    @property
    def team(self) -> Team:
        return Team((self.partner,))

    def __deepcopy__(self, memo: dict[int, Any]) -> SharedSampling:
        """Guidance nodes copy the model's options, which hold this object's wrapper."""
        return self

    def handle(self, call: Call, record: Record = lambda call, run: run(call)) -> Any:
        """record surrounds the sampling only after its description, because its wrapper would count as a patch."""
        if call.method != keys.SAMPLING or self.is_divided:
            return call.run()
        try:
            self._obstacle = self._describe(call)
            if self._obstacle:
                return record(call, Call.run)
            self._outcome = Outcome()
            value = record(call, lambda recorded: steps.replace_sampler(recorded, self._sample).run())
        finally:
            self._dispatcher.post(events.SharingEnded(self.team, self._obstacle))
        if self.is_divided:
            self._show_outcome()
        return value

    def _describe(self, call: Call) -> str:
        """Returns a clause if the sampling must not be shared."""
        self._call = call
        try:
            if found := steps.find_obstacle(call.args[0]):
                return Reason.COUPLED_ROWS(patch=found)
            self._dispatcher.post(events.SharingBegan(self._node, self.team))
            self._key = self._keys.compute(call)
            self._rounded = results.read_rounded(call)
        except NoKey as error:
            return Reason.NO_KEY(cause=error)
        except Exception as error:  # Another pack's guider may have any attributes.
            log.debug("distorch: cannot share this sampling", exc_info=True)
            return Reason.COUPLED_ROWS(patch=f"a guider that cannot be read ({type(error).__name__})")
        return ""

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
        is_covered = model is self._guider.inner_model and all(id(listed) in known for listed in conds if listed)
        is_covered = is_covered and timestep.shape == x_in.shape[:1]
        is_covered = is_covered and steps.identify_options(model_options) == self._options
        parts = divide_step(model, conds, len(x_in), self.partner.percent) if is_covered else None
        if parts is None:
            return executor(model, conds, x_in, timestep, model_options)

        def compute(part: Part) -> Outputs:
            outputs = executor(model, part.select(conds), x_in[part.images], timestep[part.images], model_options)
            return [outputs[index] for index in part.conditions]

        names = parts[1].select([known.get(id(listed)) for listed in conds])
        sent = steps.Rows(conditions=names, x=x_in[parts[1].images], timestep=timestep[parts[1].images])
        outputs = [torch.zeros_like(x_in) for _ in conds]
        for part, computed in zip(parts, self._compute_parts(compute, *parts, sent, x_in)):
            for index, output in zip(part.conditions, computed):
                outputs[index][part.images] = output
        return outputs

    def _compute_parts(
        self, compute: Callable[[Part], Outputs], own: Part, other: Part, sent: steps.Rows, x_in: torch.Tensor
    ) -> tuple[Outputs, Outputs]:
        self.is_divided = True
        step_start = time.perf_counter()
        is_sent = self._try(lambda: self._send(sent))
        start = time.perf_counter()
        own_outputs = compute(own)
        other_outputs = None
        if is_sent:
            own_outputs[-1].flatten()[0].item()  # It waits for the GPU.
            self._saved_seconds += (time.perf_counter() - start) * other.count_rows(x_in) / own.count_rows(x_in)
            other_outputs = self._try(lambda: self._receive(sent["x"], len(other.conditions)))
        shares = {wording.THIS_GPU: own.count_rows(x_in)}
        if other_outputs is None:
            self.has_replaced_partner = True
            other_outputs = compute(other)
            shares[wording.THIS_GPU] += other.count_rows(x_in)
        else:
            shares[self.partner.gpu] = other.count_rows(x_in)
            if not self._step_count:
                self.first_own_rows = len(own.conditions), len(x_in[own.images])
        listed = [{"node_name": name, "share": count} for name, count in shares.items()]
        self._outcome.record({"shares": json.dumps(listed)}, time.perf_counter() - step_start)
        self._step_count += 1
        return own_outputs, other_outputs

    def _try(self, exchange: Callable[[], Any]) -> Any:
        """Returns None once the partner has failed. That must not fail a prompt that ComfyUI can compute."""
        if self._obstacle:
            return None
        try:
            return exchange()
        except comfy.model_management.InterruptProcessingException:
            raise
        except Unusable as error:
            self._obstacle = str(error)
        except Exception as error:  # Another PC may send anything.
            log.debug("distorch: cannot use the rows of %s", self.partner.gpu, exc_info=True)
            self._obstacle = Reason.ROWS_UNREADABLE(error=repr(error))
        self._dispatcher.post(events.SharingEnded(self.team, self._obstacle))
        return None

    def _send(self, sent: steps.Rows) -> bool:
        """Returns False if the child is not ready for this step."""
        if not self._has_joined:
            if (answer := self._await_answer(None)) is None:
                return False
            self._compare(greeting := payload.decode(answer))
            if greeting["runtime"] != steps.describe_runtime():
                self.partner = self.partner._replace(is_equal=False)
            self._has_joined = True
        assert self._job is not None
        self._job.rows.send(payload.encode(sent, "the rows of a step"))
        self._dispatcher.post(events.JobActive(self._job.job.id))  # The child's silence begins only now.
        return True

    def _compare(self, greeting: steps.Greeting) -> None:
        """Raises Unusable unless the child has the same model, conditions and code."""
        if greeting["key"] != self._key.whole:
            obstacle = Reason.OTHER_SAMPLING(difference="another model or conditioning")
            self._dispatcher.post(events.SharingEnded(self.team, obstacle, has_other_model=True))
            raise Unusable(obstacle)
        difference = surroundings.find_difference(self._key.surroundings, greeting["surroundings"])
        if difference := difference or results.find_other_rounded(self._rounded, greeting["rounded"]):
            raise Unusable(Reason.OTHER_SAMPLING(difference=difference))

    def _receive(self, x: torch.Tensor, count: int) -> Outputs:
        start = time.perf_counter()
        answer = self._await_answer(start - self._waited_seconds)
        self._waited_seconds += time.perf_counter() - start
        decoded: steps.Answer = payload.decode(answer or b"")
        if decoded["observed"] is not None:
            self._compare_observed(decoded["observed"])
        outputs = decoded["outputs"]
        if [(output.shape, output.dtype) for output in outputs] != [(x.shape, x.dtype)] * count:
            raise ValueError("the rows have another shape or type")
        return outputs

    def _compare_observed(self, observed: steps.Observed) -> None:
        """Raises Unusable. The key covers only the code of the sampling, but a pack may have loaded the model."""
        assert self._job is not None
        for label, cause in replaced_code.explain_differences(self._tracer.code.describe(), observed["code"]).items():
            is_unused = replaced_code.is_function(label) and label in observed["unused_code"]
            if not is_unused and label not in surroundings.CALLERS:  # The key covers the arguments that those pass on.
                obstacle = Reason.OTHER_SAMPLING(difference=f"used {cause}")
                if replaced_code.is_function(label):  # Only an earlier job may have used it.
                    self._dispatcher.post(events.SharingEnded(self.team, obstacle, is_stale=True))
                raise Unusable(obstacle)
        if found := pack_files.find_mismatch(observed["files"], labels.list_installed_packs()):
            obstacle = Reason.OTHER_SAMPLING(difference=f"looked for {found.describe(self.partner.gpu)}")
            self._dispatcher.post(events.SharingEnded(self.team, obstacle, is_stale=True))
            raise Unusable(obstacle)
        used = observed["variables"]
        if label := used["changed"] or self._tracer.variables.find_difference(used, None, self._job.job.is_guest):
            raise Unusable(Reason.OTHER_SAMPLING(difference=f"another value of the variable {labels.show(label)}"))

    def _await_answer(self, waiting_since: float | None) -> bytes | None:
        """Returns None if the core lets a step begin without the child. waiting_since is None before the first rows."""
        seconds = 0.0
        while (answer := self._job.rows.await_answer(seconds) if self._job else None) is None:
            comfy.model_management.throw_exception_if_processing_interrupted()
            question = events.RowsMissing(self._node, self.team, self.partner)
            if waiting_since is not None:
                question = events.RowsMissing(
                    self._node, self.team, self.partner, self._saved_seconds, time.perf_counter() - waiting_since
                )
            decision = self._dispatcher.decide(question, 0.0 if self._job else INTERRUPT_SECONDS)
            self._job = self._dispatcher.effects.jobs.get(decision.job.id) if decision.job else None
            if decision.choice is not Choice.WAIT and waiting_since is None:
                return self._job.rows.await_answer(0.0) if self._job else None
            if decision.choice is not Choice.WAIT:
                raise Unusable(decision.reason)
            seconds = INTERRUPT_SECONDS
        return answer

    def _show_outcome(self) -> None:
        endpoint_state.cluster.last_image = self._outcome.finish("", {}, self._step_count)
        log.info("distorch: %s", self._outcome.describe())
        self._outcome.show()
