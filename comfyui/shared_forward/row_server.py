# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Computes some rows of each step of a sampling that ComfyUI runs."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NoReturn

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


def serve(
    call: Call,
    key: keys.Key,
    exchange: Callable[[steps.Greeting | steps.Answer], steps.Rows],
    check: Callable[[], None],
    variables: VariableWatch,
    code: ReplacedCode,
    unused: UnusedCode,
    read_files: Callable[[], Stamps],
    warms_up: bool,
) -> NoReturn:
    """Answers until ComfyUI cancels the job.

    exchange sends an answer, and returns the next rows. check raises an error if an answer must not be used.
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
        def compute(rows: steps.Rows) -> list[torch.Tensor]:
            conds = [None if name is None else guider.conds[name] for name in rows["conditions"]]
            x = rows["x"].to(noise.device)
            timestep = rows["timestep"].to(noise.device)
            outputs = comfy.samplers.calc_cond_batch(
                guider.inner_model, conds, x, timestep, extra_args["model_options"]
            )
            return [output.cpu() for output, listed in zip(outputs, conds) if listed is not None]

        if warms_up:  # Dynamic VRAM loads the weights in the first forward, for which no step should wait.
            compute({"conditions": list(guider.conds)[:1], "x": noise, "timestep": sigmas[0].expand(len(noise))})
        read_files()  # That caches the digests, for which no step should wait either.
        rows = exchange(greeting)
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

    steps.replace_sampler(call, answer_forever).run()
    raise RuntimeError("this sampling has no steps")
