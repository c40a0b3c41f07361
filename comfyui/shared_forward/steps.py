# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The parts of a shared step that ComfyUI and a child have in common. docs/design/routes.md has the rules."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import NamedTuple, TypedDict

import torch

from ..comfy_internals.host.call_cache import Call
from ..node_outputs.calls import keys
from ..node_outputs.variables.usage import Usage
from .exchange import Address
from .models import Identity

# It takes the arguments of KSAMPLER.sample: the guider, the sigmas, extra_args, and further ones.
Sample = Callable[..., torch.Tensor]


class Greeting(TypedDict):
    """A child is ready for the steps of a sampling. It answers a message of samplings.py."""

    identity: Identity  # ComfyUI compares it with that of its own models.
    runtime: str  # See describe_runtime.


class Invitation(TypedDict):
    """It precedes a group's first TokenStep. The child opens that group's exchange, and sends an empty Answer."""

    address: Address
    rank: int  # In the group. Its leader has rank 0.
    shares: list[int]


class Rows(TypedDict):
    """The arguments of one call of calc_cond_batch. The child replies with an Answer."""

    conditions: list[str | None]  # Their names in the guider.
    x: torch.Tensor
    timestep: torch.Tensor


class ObservedRows(Rows):
    """A part of a step of a patched model. Its Answer is always observed."""

    is_observed: bool  # It is True.


class Trial(Rows):
    """A step that ComfyUI has computed whole. The child computes each part alone, and replies with a Verdict."""

    parts: list[list[int]]  # Indexes into the conditions.
    outputs: list[torch.Tensor]  # ComfyUI's, one for each condition.


class TokenStep(Rows):
    """A call that all members of a group make. The child replies with a TokenAnswer."""

    group: str  # The name in its Invitation's address.
    free_bytes: int  # See Member.dividing.
    block_kinds: list[int]  # They are empty unless this step has the block check.
    max_error: float  # Of that check.


class Observed(TypedDict):
    """The variables, the code and the packs' files of a child's first model call."""

    variables: Usage
    code: dict[str, str]  # See ReplacedCode.describe.
    unused_code: list[str]  # See UnusedCode.list_unused.
    files: dict[str, tuple[int, ...]]  # Only a guest has any. See UsedFiles.read_fingerprints.


class Answer(TypedDict):
    outputs: list[torch.Tensor]  # One for each named condition.
    observed: Observed | None  # Only the answers to the first step, to ObservedRows and to a Trial have it.


class Verdict(Answer, Greeting):
    """It has no outputs. It repeats the greeting, because ComfyUI may read it during a later prompt."""

    agrees: bool


class TokenAnswer(Answer):
    """Only a group's leader has outputs, and only if each member has finished the step."""

    value_count: int  # See Member.value_count.
    refusal: str  # The text of Refused, or "".
    is_too_slow: bool  # The block check has raised TooSlow.


class _Sampler(NamedTuple):
    sample: Sample


def describe_runtime() -> str:
    """Two GPUs of one model round alike only if this is equal too."""
    return f"PyTorch {torch.__version__} with CUDA {torch.version.cuda} on {sys.platform}"


def replace_sampler(call: Call, sample: Sample) -> Call:
    """Returns a sampling whose guider prepares its model and conditions as usual, and then calls sample."""
    arguments = keys.bind(call)
    arguments.arguments["sampler"] = _Sampler(sample)
    return call._replace(args=arguments.args, kwargs=arguments.kwargs)
