# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Computes some rows or some tokens of each step of a sampling that ComfyUI runs."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any, NoReturn

import comfy.model_management
import comfy.samplers
import torch

from ..comfy_internals.host.call_cache import Call
from ..comfy_internals.host.file_stamps import Stamps
from ..node_outputs.calls import keys, results
from ..node_outputs.must_stay import MustStay
from ..node_outputs.outputs.replaced_code import ReplacedCode
from ..node_outputs.outputs.unused_code import UnusedCode
from ..node_outputs.variables.watch import VariableWatch
from . import steps
from .block_check import BlockCheck
from .exchange import Exchange, MemberLost
from .member import Member

Compute = Callable[[Any], list[torch.Tensor]]  # It takes steps.Rows.


def serve(
    call: Call,
    key: keys.Key,
    exchange: Callable[[steps.Greeting | steps.Answer], Any],
    check: Callable[[], None],
    variables: VariableWatch,
    code: ReplacedCode,
    unused: UnusedCode,
    read_files: Callable[[], Stamps],
    warms_up: bool,
    is_guest: bool,
) -> NoReturn:
    """Answers until ComfyUI cancels the job.

    exchange sends an answer, and returns the next message. check raises an error if an answer must not be used.
    """
    greeting = steps.Greeting(
        key=key.whole,
        runtime=steps.describe_runtime(),
        surroundings=key.surroundings,
        rounded=results.read_rounded(call),
    )

    def answer_forever(
        guider: Any, sigmas: torch.Tensor, extra_args: Any, _: Any, noise: torch.Tensor, *__: Any
    ) -> Any:
        def compute_on_gpu(rows: steps.Rows) -> list[torch.Tensor]:
            conds = [None if name is None else guider.conds[name] for name in rows["conditions"]]
            x = rows["x"].to(noise.device)
            timestep = rows["timestep"].to(noise.device)
            outputs = comfy.samplers.calc_cond_batch(
                guider.inner_model, conds, x, timestep, extra_args["model_options"]
            )
            return [output for output, listed in zip(outputs, conds) if listed is not None]

        def compute_rows(rows: steps.Rows) -> list[torch.Tensor]:
            return [output.cpu() for output in compute_on_gpu(rows)]

        compute: Compute = compute_rows
        if warms_up:  # Dynamic VRAM loads the weights in the first forward, for which no step should wait.
            compute({"conditions": list(guider.conds)[:1], "x": noise, "timestep": sigmas[0].expand(len(noise))})
        read_files()  # That caches the digests, for which no step should wait either.
        rows = exchange(greeting)
        if "address" in rows and not is_guest:
            compute = _accept(rows, guider.model_patcher, compute_on_gpu, stack)
            rows = exchange(steps.Answer(outputs=[], observed=None))
        with variables.watching(None, ()) as observation:
            outputs = compute(rows)
        if observation.obstacle:
            raise MustStay(observation.obstacle)
        observed = steps.Observed(
            variables=observation.usage, code=code.describe(), unused_code=unused.list_unused(), files=read_files()
        )
        answer = steps.Answer(outputs=outputs, observed=observed)
        while True:
            check()
            results.check_finite(answer["outputs"])
            answer = steps.Answer(outputs=compute(exchange(answer)), observed=None)

    with contextlib.ExitStack() as stack:
        steps.replace_sampler(call, answer_forever).run()
    raise RuntimeError("this sampling has no steps")


def _accept(invitation: steps.Invitation, patcher: Any, compute: Compute, stack: contextlib.ExitStack) -> Compute:
    """Opens the exchange until the stack ends. Returns a function that computes this member's tokens of a step."""

    def check_cancelled(*_: Any) -> None:
        comfy.model_management.throw_exception_if_processing_interrupted()

    exchange = Exchange(invitation["address"], invitation["rank"], patcher.load_device, check_cancelled)
    stack.callback(exchange.close)
    member = Member(patcher, exchange, invitation["shares"])

    def compute_tokens(step: steps.TokenStep) -> list[torch.Tensor]:
        check = BlockCheck(step["block_kinds"]) if step["block_kinds"] else None
        with contextlib.suppress(MemberLost), member.dividing(step["free_bytes"], check):  # ComfyUI notices that too.
            compute(step)
        return []

    return compute_tokens
