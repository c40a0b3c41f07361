# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Computes some rows or some tokens of each step of the samplings that one of ComfyUI's nodes runs."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any, NoReturn

import comfy.model_management
import comfy.samplers
import torch

from ..comfy_internals.host.file_stamps import Stamps
from ..node_outputs.calls import results
from ..node_outputs.must_stay import MustStay
from ..node_outputs.outputs.replaced_code import ReplacedCode
from ..node_outputs.outputs.unused_code import UnusedCode
from ..node_outputs.variables.watch import VariableWatch
from . import row_proofs, samplings, steps
from .block_check import BlockCheck, TooSlow
from .exchange import Exchange, MemberLost
from .member import Member
from .models import Models
from .tokens import Refused

Compute = Callable[[steps.Rows], list[torch.Tensor]]  # Its outputs are on the GPU.
Respond = Callable[[Any], steps.Answer]  # It takes a message with a step.


class StepServer:
    """It serves one job. Only the thread that executes nodes uses it."""

    def __init__(
        self,
        models: Models,
        exchange: Callable[[steps.Greeting | steps.Answer | None], Any],
        check: Callable[[], None],
        variables: VariableWatch,
        code: ReplacedCode,
        unused: UnusedCode,
        read_files: Callable[[], Stamps],
        warms_up: bool,
        is_guest: bool,
    ) -> None:
        """exchange sends an answer, and returns the next message. check raises an error if an answer is unusable."""
        self._models = models
        self._exchange = exchange
        self._check = check
        self._variables = variables
        self._code = code
        self._unused = unused
        self._read_files = read_files
        self._warms_up = warms_up
        self._is_guest = is_guest
        self._message: Any = None  # The latest one from ComfyUI.

    def serve(self) -> NoReturn:
        """Answers until ComfyUI cancels the job."""
        self._read_files()  # That caches the digests, for which no step should wait.
        self._message = self._exchange(None)
        while True:
            sampling = self._message
            steps.replace_sampler(samplings.unpack(sampling, self._models), self._serve_steps).run()
            if self._message is sampling:
                raise RuntimeError("this sampling has no steps")

    def _serve_steps(
        self, guider: Any, sigmas: torch.Tensor, extra_args: Any, _: Any, noise: torch.Tensor, *__: Any
    ) -> torch.Tensor:
        """Takes the place of a sampler. It returns when the next sampling arrives."""

        def compute(rows: steps.Rows) -> list[torch.Tensor]:
            conds = [None if name is None else guider.conds[name] for name in rows["conditions"]]
            x = rows["x"].to(noise.device)
            timestep = rows["timestep"].to(noise.device)
            outputs = comfy.samplers.calc_cond_batch(
                guider.inner_model, conds, x, timestep, extra_args["model_options"]
            )
            return [output for output, listed in zip(outputs, conds) if listed is not None]

        members: dict[str, Member] = {}  # By TokenStep.group.
        greeting = steps.Greeting(identity=self._models.identity, runtime=steps.describe_runtime())

        def respond(message: Any) -> steps.Answer:
            if "group" in message:
                return _compute_tokens(members[message["group"]], compute, message)
            if "parts" in message:
                agrees = _try_parts(compute, message, guider.inner_model)
                return steps.Verdict(outputs=[], observed=None, agrees=agrees, **greeting)
            return steps.Answer(outputs=[output.cpu() for output in compute(message)], observed=None)

        if self._warms_up:  # Dynamic VRAM loads the weights in the first forward, for which no step should wait.
            self._warms_up = False
            respond({"conditions": list(guider.conds)[:1], "x": noise, "timestep": sigmas[0].expand(len(noise))})
        self._message = self._exchange(greeting)
        with contextlib.ExitStack() as stack:
            is_first = True
            while "arguments" not in self._message:
                if "address" in self._message and not self._is_guest:
                    members[self._message["address"]["name"]] = _accept(self._message, guider.model_patcher, stack)
                    answer = steps.Answer(outputs=[], observed=None)
                else:
                    is_observed = is_first or "parts" in self._message or "is_observed" in self._message
                    answer = self._answer(respond, is_observed)
                    is_first = False
                self._message = self._exchange(answer)
        return noise

    def _answer(self, respond: Respond, is_observed: bool) -> steps.Answer:
        answer = self._observe(respond) if is_observed else respond(self._message)
        self._check()
        results.check_finite(answer["outputs"])
        return answer

    def _observe(self, respond: Respond) -> steps.Answer:
        with self._variables.watching(None, ()) as observation:
            answer = respond(self._message)
        if observation.obstacle:
            raise MustStay(observation.obstacle)
        answer["observed"] = steps.Observed(
            variables=observation.usage,
            code=self._code.describe(),
            unused_code=self._unused.list_unused(),
            files=self._read_files(),
        )
        return answer


def _try_parts(compute: Compute, trial: steps.Trial, model: Any) -> bool:
    """Returns whether each part alone gives the outputs of ComfyUI's whole step."""
    names = trial["conditions"]
    alone: dict[int, torch.Tensor] = {}
    for part in trial["parts"]:
        selected = [name if index in part else None for index, name in enumerate(names)]
        outputs = compute(steps.Rows(conditions=selected, x=trial["x"], timestep=trial["timestep"]))
        alone.update(zip(part, outputs, strict=True))
    results.check_finite(alone)
    return row_proofs.judge_step(trial["x"], trial["outputs"], alone, model.manual_cast_dtype or model.get_dtype())


def _accept(invitation: steps.Invitation, patcher: Any, stack: contextlib.ExitStack) -> Member:
    """Opens a group's exchange until the stack ends."""

    def check_cancelled(*_: Any) -> None:
        comfy.model_management.throw_exception_if_processing_interrupted()

    exchange = Exchange(invitation["address"], invitation["rank"], patcher.load_device, check_cancelled)
    stack.callback(exchange.close)
    return Member(patcher, exchange, invitation["shares"])


def _compute_tokens(member: Member, compute: Compute, step: steps.TokenStep) -> steps.TokenAnswer:
    """A refusal is an answer instead of a failed job, because the workflow may be its cause."""
    answer = steps.TokenAnswer(outputs=[], observed=None, value_count=0, refusal="", is_too_slow=False)
    check = BlockCheck(step["block_kinds"], step["max_error"]) if step["block_kinds"] else None
    try:
        with member.dividing(step["free_bytes"], check):
            outputs = compute(step)
        if member.is_leader:
            if check is not None and member.value_count:
                check.judge()
            answer["outputs"] = [output.cpu() for output in outputs]
        answer["value_count"] = member.value_count
    except Refused as error:
        answer["refusal"] = str(error)
    except TooSlow:
        answer["is_too_slow"] = True
    except MemberLost:  # ComfyUI notices that too.
        pass
    return answer
