# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Runs ComfyUI's sampler ar_video on the hand-written graph of a causal WAN, whose K/V caches stay on the agents.

Each forward names the state of the cache that it reads. The forward at noise level 0 commits its chunk, which makes a
new state. Commits are logged, and replayed when an agent has lost the state.
"""

from __future__ import annotations

import math
import struct
import uuid
from typing import Any

import torch

from ...cluster.endpoint.causal_loading import STATE
from ...comfy_internals.host import conversion
from ...errors import ClusterError
from .. import refuse
from ..forwards.runs import Run, gather
from ..remote import Forward, RemoteModel, Row

SAMPLER = "sample_ar_video"
OTHER_SAMPLER = "a causal model without Sampler AR Video"
HEADER = struct.Struct("<16s16s16sIII")  # causal.Header of model/causal
NO_STATE = bytes(16)
MAX_REPLAYS = 8  # for one forward
NOT_ONE_CALL = (
    "distorch: Sampler AR Video needs exactly one model call for the whole chunk in each step; remove LazyCache, "
    "context windows, further guidance, and prompts that are combined or limited to areas or steps"
)

Options = dict[str, Any]


def prepare(guider: Any, given: Options) -> Video | None:
    """Checks a sampling with ar_video and returns its state, or None for another sampler.

    given has the arguments of ComfyUI's outer_sample.
    """
    sampler, noise, options = given["sampler"], given["noise"], guider.model_options
    if getattr(getattr(sampler, "sampler_function", None), "__name__", "") != SAMPLER:
        return None
    if not hasattr(guider.model_patcher.model.diffusion_model, "init_kv_caches"):
        raise ClusterError(
            "distorch: Sampler AR Video needs a causal WAN, and this model's file is not marked as one; if it was "
            "trained as one, turn on the input causal of Load Diffusion Model (distorch), "
            "or else choose another sampler; "
            f"convert a .pt file first, {conversion.describe_command('FILE --causal')}",
            "bad_request",
        )
    _check_settings(guider.cfg, given["sigmas"].tolist())
    if "context_handler" in options:
        raise ClusterError(NOT_ONE_CALL, "bad_request")
    if noise.dim() != 5:
        raise ClusterError("distorch: Sampler AR Video needs a video latent; connect EmptyARVideoLatent", "bad_request")
    initial = _expand_initial_latent(options["transformer_options"], noise)
    return Video(noise.shape, sampler.extra_options.get("num_frame_per_block", 1), initial)


def _check_settings(cfg: float, sigmas: list[float]) -> None:
    if not math.isclose(cfg, 1):
        raise ClusterError(
            f"distorch: Sampler AR Video cannot use guidance (cfg {cfg:g}), because a causal model has no cache for "
            "the negative prompt; set cfg to 1",
            "bad_request",
        )
    if sigmas[-1] != 0 or min(sigmas[:-1], default=0) <= 0:
        raise ClusterError(
            "distorch: Sampler AR Video needs positive sigmas that end at 0, "
            f"and got {', '.join(f'{s:g}' for s in sigmas)}; "
            "connect a scheduler's whole output",
            "bad_request",
        )


def _expand_initial_latent(options: Options, noise: torch.Tensor) -> int:
    """Gives each video of a batch the start image, which the sampler does not do. Returns its latent frames."""
    initial = options.get("ar_config", {}).get("initial_latent")
    if initial is None:
        return 0
    if initial.shape[3:] != noise.shape[3:] or initial.shape[2] > noise.shape[2]:
        raise ClusterError(
            f"distorch: the start image's latent {list(initial.shape)} does not fit the video's {list(noise.shape)}; "
            "connect the LATENT of ARVideoI2V to the sampler",
            "bad_request",
        )
    options["ar_config"] = {**options["ar_config"], "initial_latent": initial.expand(len(noise), *initial.shape[1:])}
    return int(initial.shape[2])


class _Cache:
    """The agents' cache of one row of the batch."""

    def __init__(self) -> None:
        self.id, self.state = uuid.uuid4().bytes, NO_STATE
        self.commits: list[Row] = []


class Video:
    """The state of one sampling with ar_video."""

    def __init__(self, shape: torch.Size, chunk: int, initial: int) -> None:
        """shape is the whole latent's. chunk and initial count the latent frames of a chunk and of the start image."""
        self._caches, self._size = [_Cache() for _ in range(shape[0])], shape[3:]
        self._starts, self._initial = range(initial, shape[2], chunk), initial
        self.longest_chunk = max(min(chunk, shape[2] - initial), initial)
        # The window holds every frame before the last chunk, because ComfyUI's cache evicts nothing.
        self.words = {"sink": 0, "window": max([1, *self._starts[-1:]]), "caches": shape[0]}
        self.position = {"end": 0}  # in tokens. The sampler takes it for a block's cache, and rewinds it after a step.
        self.committed = 0  # latent frames
        self.context: torch.Tensor | None = None
        self.conditionings: dict[int, tuple[str, Options]] = {}  # by row
        self._loras: list[tuple[str, float]] | None = None

    def count_calls(self, steps: int) -> int:
        """Returns how often the sampler calls the model."""
        return len(self._starts) * (steps + 1) + bool(self._initial)

    def advance(self, x: torch.Tensor, start_frame: int) -> None:
        """Counts a model call. After a skipped or an extra call, ComfyUI's own cache would have the wrong tokens."""
        tokens = math.prod(math.ceil(side / 2) for side in self._size)
        expected = len(self._caches), self._size, self.committed, self.committed * tokens
        if (len(x), x.shape[3:], start_frame, self.position["end"]) != expected:
            raise ClusterError(NOT_ONE_CALL, "bad_request")
        self.position["end"] += x.shape[2] * tokens

    def compute(self, model: CausalModel, rows: list[Row], loras: list[Any], run: Run) -> list[list[torch.Tensor]]:
        """Computes one chunk for each row of the batch."""
        applied = [(digest, lora.strength) for digest, lora in loras]
        if self._loras not in (None, applied):  # ComfyUI keeps the text's keys and values from the first weights
            raise refuse.refusal(["LoRAs that change during Sampler AR Video"])
        self._loras = applied
        is_commit = not rows[0].step["timestep"].any()
        states = [uuid.uuid4().bytes if is_commit else NO_STATE for _ in rows]
        client = model.target.cluster.client()
        forwards: list[Any] = []
        for row, cache, state in zip(rows, self._caches, states):
            header = HEADER.pack(cache.id, cache.state, state, *[self.committed] * 3)
            row.step = {name: t.clone() for name, t in row.step.items()}  # a node may change them before a replay
            row.step[STATE] = torch.tensor(list(header), dtype=torch.float32)
            row.dims = {name: self.words[name] for name in ("sink", "window")}
            forwards.append(_ReplayingForward(cache, model, client, row, loras, run))
        outputs = gather(forwards, [client.threads.submit(f.run) for f in forwards], model.interrupts.stop)
        if is_commit:
            self.committed += rows[0].x.shape[2]
            for row, cache, state in zip(rows, self._caches, states):
                cache.state = state
                cache.commits.append(row)
        return outputs


class _ReplayingForward(Forward):
    """A forward that first restores its cache if an agent has lost it."""

    row: Row

    def __init__(self, cache: _Cache, *args: Any) -> None:
        super().__init__(*args)
        self._cache = cache

    def _run(self) -> list[torch.Tensor]:
        rows = [self.row]
        for _ in range(MAX_REPLAYS + 1):
            try:
                for row in rows:
                    self.row = row
                    outputs = super()._run()
                return outputs
            except ClusterError as e:
                if e.code != "missing_state":
                    self.row = rows[-1]  # the forward may be repeated after an outage
                    raise
            rows = [*self._cache.commits, rows[-1]]
            self.of.notify(["the cluster lost the video's cache, so it was rebuilt from the finished chunks"])
        raise ClusterError(
            f"the cluster lost the video's cache again after {MAX_REPLAYS} replays, "
            "probably because the deployment has fewer caches than videos; "
            "wait for its other clients, or deploy it with more caches",
            "missing_state",
        )


class CausalModel(RemoteModel):
    """The hand-written form of a causal WAN. Other samplers are recorded, because they need no memory for a cache."""

    is_causal = True

    def substitute(self, name: str) -> Any:
        return {
            "forward": self.forward,
            "init_kv_caches": lambda *args, **kwargs: [self._video.position],
            "init_crossattn_caches": lambda *args, **kwargs: [],
        }.get(name)

    @property
    def _video(self) -> Video:
        if self.run is None or self.run.video is None:
            raise refuse.refusal([OTHER_SAMPLER])
        return self.run.video

    def _call(self, x: Any, timestep: Any, context: Any, options: Options, conditions: Options) -> Any:
        """Like ComfyUI's class, it runs no wrapper such as EasyCache, and reads no condition but the first text."""
        video = self._video
        if "ar_state" not in options:
            raise refuse.refusal([OTHER_SAMPLER])
        video.advance(x, options["ar_state"]["start_frame"])
        if video.context is None:
            video.context = context.to("cpu", copy=True)
        return self._send(x, timestep, video.context, options)

    def _gather(self, rows: list[Row], loras: list[Any], run: Run) -> list[list[torch.Tensor]]:
        return self._video.compute(self, rows, loras, run)

    def conditioning(self, row: Row) -> tuple[str, Options]:
        """The text is fixed, so its megabytes need no comparison in each forward."""
        known = self._video.conditionings
        if row.index not in known:
            known[row.index] = super().conditioning(row)
        return known[row.index]

    def need(self, row: Row, least: Options) -> Options:
        """Returns the workload of the whole video, because a new plan would lose the caches."""
        video = self._video
        return {**super().need(row, least), **video.words, "frames": (video.longest_chunk - 1) * self.scale[1] + 1}
