# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The arithmetic of the step-parallel sampler. It knows neither ComfyUI nor the cluster.

ComfyUI's own sampler runs, with a denoiser that evaluates the model calls after the first step in pairs. The second
input of a pair is extrapolated with the latest derivative. The pairs are fixed, so the output does not depend on
whether the two calls overlap. model/parallelsteps has the same algorithm for `distorch run`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import torch

PAIR = 2  # model calls that are evaluated together


class Point(NamedTuple):
    """The input of one model call."""

    x: torch.Tensor
    sigma: torch.Tensor  # the noise level of each row


class Schedule(NamedTuple):
    """The model calls of one sampling."""

    sigmas: list[torch.Tensor]  # of each call
    first_step_calls: int

    def starts_pair(self, call: int) -> bool:
        """A second-order sampler pairs the two calls of one step. Calls of adjacent steps may have equal inputs."""
        return self.first_step_calls <= call < len(self.sigmas) - 1 and (call - self.first_step_calls) % PAIR == 0

    @property
    def has_pairs(self) -> bool:
        return self.starts_pair(self.first_step_calls)


class Denoiser:
    """Replaces the calls of a sampler's model, and keeps its attributes."""

    def __init__(self, model: Any, denoise: Callable[..., torch.Tensor]):
        self._model, self._denoise = model, denoise

    def __getattr__(self, name: str) -> Any:
        return getattr(self._model, name)

    def __call__(self, x: torch.Tensor, sigma: torch.Tensor, **extra_args: Any) -> torch.Tensor:
        return self._denoise(Point(x, sigma), extra_args)


def find_schedule(sample: Callable, model: Any, x: torch.Tensor, sigmas: torch.Tensor) -> Schedule:
    """Lists a sampler's calls by running it without the model, on one value for each row."""
    levels: list[torch.Tensor] = []
    first_calls: list[int] = []  # of each step, which reports its progress after that call

    def note(point: Point, _: Any) -> torch.Tensor:
        levels.append(point.sigma)
        return point.x

    tiny = x.new_zeros(x.shape[0], 1)
    sample(Denoiser(model, note), tiny, sigmas, callback=lambda _: first_calls.append(len(levels) - 1), disable=True)
    return Schedule(levels, first_calls[1] if len(first_calls) > 1 else len(levels))


class Pairs:
    """The state of one sampling."""

    def __init__(self, schedule: Schedule, evaluate: Callable[[list[Point], Any], list[torch.Tensor]]):
        """evaluate returns the model's denoised latents for one or two points, given the sampler's extra_args."""
        self._schedule, self._evaluate = schedule, evaluate
        self._calls = 0
        self._derivative = torch.empty(0)  # at the latest evaluated point

    def denoise(self, point: Point, extra_args: Any) -> torch.Tensor:
        """Answers the sampler's next model call."""
        call, self._calls = self._calls, self._calls + 1
        if self._schedule.starts_pair(call - 1):
            return point.x - self._derivative * _per_row(point.sigma, point.x)
        points = [point]
        if self._schedule.starts_pair(call):
            sigma = self._schedule.sigmas[call + 1]
            points.append(Point(point.x + self._derivative * _per_row(sigma - point.sigma, point.x), sigma))
        denoised = self._evaluate(points, extra_args)
        self._derivative = (points[-1].x - denoised[-1]) / _per_row(points[-1].sigma, point.x)
        return denoised[0]


def _per_row(values: torch.Tensor, x: torch.Tensor) -> torch.Tensor:
    return values.reshape(-1, *[1] * (x.ndim - 1))
