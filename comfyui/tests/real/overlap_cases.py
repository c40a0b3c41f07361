# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Runs ComfyUI's own nodes on one agent in sequence, then on two agents, and then while one of them is killed.

Usage: overlap_cases.py COMFYUI DISTORCH FOLDER [CASE ...]. All three results must be bit-identical.
"""

import asyncio
import contextlib
import importlib
import itertools
import json
import logging
import os
import pathlib
import signal
import sys
import time
import traceback
from unittest import mock

HERE = pathlib.Path(__file__).resolve().parent
COMFYUI, DISTORCH, FOLDER = (pathlib.Path(arg).resolve() for arg in sys.argv[1:4])
SELECTED, MODELS = sys.argv[4:], FOLDER / "models"
(FOLDER / "custom_nodes").mkdir(parents=True)
sys.path[:0] = [str(COMFYUI)]  # first, because the other checks have modules named nodes and server
sys.path += [str(HERE / "classes"), str(HERE.parents[2])]
sys.argv[1:] = ["--cpu", "--use-pytorch-cross-attention", "--base-directory", str(FOLDER)]
importlib.import_module("comfy.options").enable_args_parsing()

import comfy.sample  # noqa: E402
import comfy.utils  # noqa: E402
import diffusion_cases  # noqa: E402
import execution  # noqa: E402
import harness  # noqa: E402
import nodes  # noqa: E402
import small  # noqa: E402
import spandrel.architectures.Compact  # noqa: E402
import torch  # noqa: E402
import vae_cases  # noqa: E402
from cluster import Cluster  # noqa: E402
from harness import noise  # noqa: E402

WAN_SIZES = {"dim": 128, "num_heads": 1, "ffn_dim": 2048, "num_layers": 3, "in_dim": 16, "out_dim": 16, "text_dim": 48}
WAN = diffusion_cases.Model("WAN21_T2V", WAN_SIZES, None)
SIX_WINDOWS = {"context_length": 4, "context_overlap": 1, "context_schedule": "standard_static", "dim": 2}
MANY_FORWARDS = 10_000
ATTEMPTS = 20  # of a case on two agents, until the second replica has been loaded


def run_node(name: str, **lists):
    """Runs a node as ComfyUI's executor does, once for each item of its input lists."""
    cls = nodes.NODE_CLASS_MAPPINGS[name]
    v3_data = {"hidden_inputs": {}}
    return asyncio.run(execution.get_output_data("prompt", "1", cls(), lists, v3_data=v3_data))[0]


def tiled(name: str, size: int, **inputs):
    sizes = {"tile_size": [size], "overlap": [16], "temporal_size": [64], "temporal_overlap": [8]}
    return run_node(name, **sizes, **inputs)


def latent(*shape, seed=0):
    return {"samples": noise(*shape, seed=seed)}


def with_vae(file: str, run):
    def prepare(side):
        vae = side.node("VAELoader", "DistorchLoadVAE", vae_name=file)[0]
        return lambda: run([vae])

    return (vae_cases.SD if file == "image.safetensors" else vae_cases.WAN).shrink, prepare


def upscale(side):
    model = side.node("UpscaleModelLoader", "DistorchLoadUpscaleModel", model_name="compact.safetensors")[0]
    images = [small.image(1, 48, 1400), small.image(2, 48, 900, seed=1)]
    return lambda: run_node("ImageUpscaleWithModel", upscale_model=[model], image=images)


def windows(is_recorded: bool, cfg: float, fuse_method: str):
    def prepare(side):
        inputs = {"model": WAN.file, "dtype": "f32", "virtual_vram_gb": 0.0, "allocation": ""}
        model = WAN.load(side) if is_recorded else side.node("", "DistorchLoadDiffusionModel", **inputs)[0]
        rest = {"context_stride": 1, "closed_loop": False, "fuse_method": fuse_method, "freenoise": False}
        model = small.run_node("ContextWindowsManual", model=model, **SIX_WINDOWS, **rest)
        x, conds = noise(1, 16, 19, 16, 16), (WAN._condition(1), WAN._condition(2))
        return lambda: comfy.sample.sample(model, x, 2, cfg, "euler", "simple", *conds, x * 0, disable_pbar=True)

    return WAN.shrink, prepare


def parallel_steps(is_recorded: bool, cfg: float, samplers: tuple[str, ...], steps: int):
    """KSampler with a soft mask that changes in each step, and with APG, which keeps a momentum."""

    def prepare(side):
        def sample(model):
            model = small.run_node("DifferentialDiffusion", model=model)
            model = small.run_node("APG", model=model, eta=1.0, norm_threshold=5.0, momentum=0.5)
            model = side.node("", "DistorchParallelSteps", model=model)[0]
            start = {**latent(1, 16, 3, 32, 32), "noise_mask": noise(1, 32, 32).sigmoid()}
            conds = WAN._condition(1), WAN._condition(2)
            return [nodes.KSampler().sample(model, 1, steps, cfg, name, "simple", *conds, start) for name in samplers]

        model = WAN.load(side) if is_recorded else WAN.load_unpatched(side)
        if is_recorded:
            harness.assert_identical(
                sample(model), harness.flatten(sample(WAN.load(harness.Side()))), "beside a local MODEL"
            )
        return lambda: sample(model)

    return WAN.shrink, prepare


IMAGE, VIDEO = "image.safetensors", "video.safetensors"
CASES = {
    "decode-tiled": with_vae(IMAGE, lambda vae: tiled("VAEDecodeTiled", 64, vae=vae, samples=[latent(1, 4, 8, 20)])),
    "encode-tiled": with_vae(IMAGE, lambda vae: tiled("VAEEncodeTiled", 64, vae=vae, pixels=[small.image(1, 64, 160)])),
    "decode-batch": with_vae(IMAGE, lambda vae: run_node("VAEDecode", vae=vae, samples=[latent(6, 4, 8, 8)])),
    "encode-batch": with_vae(IMAGE, lambda vae: run_node("VAEEncode", vae=vae, pixels=[small.image(6, 64, 64)])),
    "decode-list": with_vae(
        IMAGE, lambda vae: run_node("VAEDecode", vae=vae, samples=[latent(1, 4, 8, 6 + i, seed=i) for i in range(6)])
    ),
    "decode-video": with_vae(
        VIDEO, lambda vae: tiled("VAEDecodeTiled", 64, vae=vae, samples=[latent(1, 16, 2, 14, 18)])
    ),
    "upscale": (contextlib.nullcontext, upscale),
    "windows": windows(False, 1.0, "pyramid"),
    "windows-guided": windows(False, 2.0, "relative"),
    "windows-recorded": windows(True, 1.0, "pyramid"),
    "steps": parallel_steps(False, 1.0, ("euler",), 8),
    "steps-guided": parallel_steps(False, 2.0, ("euler",), 4),
    "steps-samplers": parallel_steps(False, 1.0, ("ddim", "heun", "heunpp2", "dpm_2", "exp_heun_2_x0"), 3),
    "steps-recorded": parallel_steps(True, 2.0, ("euler",), 6),
}


def write_models():
    WAN.write(MODELS)
    harness.save(MODELS / "vae" / IMAGE, vae_cases.SD.build())
    harness.save(MODELS / "vae" / VIDEO, vae_cases.WAN.build())
    upscaler = spandrel.architectures.Compact.Compact(num_feat=16, num_conv=4, upscale=2)
    harness.save(MODELS / "upscale_models" / "compact.safetensors", upscaler.state_dict())


class Household:
    """Two equal agents. Between two cases, only one agent runs."""

    def __init__(self, cluster: Cluster):
        self.cluster, self.answers, self.on_answer = cluster, [], None
        engine = {"DISTORCH_AGENT_ENGINE": "torch", "DISTORCH_AGENT_TORCH_PYTHON": sys.executable}
        cluster.env.update(engine, DISTORCH_AGENT_TORCH_EXCLUDE_KERNELS="all")
        self.pairs = ((f"a{n}", f"b{n}") for n in itertools.count())
        self.start_new_agents(1)
        os.environ["DISTORCH_CONNECTION"] = cluster.connection("overlap")
        self.pack = importlib.import_module("comfyui")
        # Small models repay no replica, and on loopback the planner would use both agents for each forward.
        demand, spec = self.pack.split_model.forwards.replicas.demand, self.pack.cluster.cluster.Target._spec
        self.pack.split_model.forwards.replicas.demand = lambda target, ready, _, **rest: demand(
            target, ready, MANY_FORWARDS, **rest
        )
        self.pack.cluster.cluster.Target._spec = lambda *args: {**spec(*args), "split": "layers"}

    def start_new_agents(self, count: int):
        """Replaces the agents. Restarted ones would count as flapping."""
        for name in list(self.cluster.agents):
            self.cluster.stop_agent(name)
        self.first, self.second = next(self.pairs)
        for name in (self.first, self.second)[:count]:
            self.cluster.agent(name, "2GB")

    def observe(self, run) -> list[torch.Tensor]:
        """Returns the tensors of a run, and keeps the metadata of its answers."""
        take, self.answers = self.pack.split_model.forwards.runs.Run.take, []

        def keep(of, metadata, seconds):
            now = time.monotonic()
            self.answers.append({**metadata, "sent": now - seconds, "received": now})
            if self.on_answer is not None:
                self.on_answer()
            return take(of, metadata, seconds)

        with mock.patch.object(self.pack.split_model.forwards.runs.Run, "take", keep):
            return harness.flatten(run())

    def list_replicas(self) -> set[tuple[str, ...]]:
        """Returns the agents that computed each forward of the last run."""
        return {tuple(share["node_name"] for share in json.loads(a["shares"])) for a in self.answers}

    def measure_overlap(self) -> float:
        """Returns the largest computing time of two forwards divided by their wall time. Above 1, they ran at once."""

        def measure(*pair):
            computing = sum(stage["compute_seconds"] for a in pair for stage in json.loads(a["timing"])["stages"])
            return computing / (max(a["received"] for a in pair) - min(a["sent"] for a in pair))

        return max(map(measure, self.answers, self.answers[1:]))

    def kill_once(self):
        self.on_answer = None
        if (agent := self.cluster.agents.pop(self.second, None)) is not None:  # several threads may get here
            agent.kill()

    def check(self, prepare, has_sizes: bool, min_overlap: float) -> str:
        """has_sizes is set for a list of images of different sizes, which may need a new plan."""
        self.cluster.undeploy_all()
        self.cluster.stop_agent(self.second)  # a failed case may have left it running
        run, deferred = prepare(harness.Side(self.pack)), self.pack.split_model.deferred
        with mock.patch.object(deferred.pacing, "has_capacity", return_value=False):
            want, calls = self.observe(run), len(self.answers)
        assert all(t.isfinite().all() and t.std() > 0 for t in want), "the result is constant or not finite"
        self.cluster.undeploy_all()
        self.start_new_agents(2)
        harness.assert_identical(self.observe(run), want, "in a new deployment")
        assert has_sizes or len({a["epoch"] for a in self.answers}) == 1, "a later tile or window needed a new plan"
        for _ in range(ATTEMPTS):
            harness.assert_identical(self.observe(run), want, "on two agents")
            assert len(self.answers) == calls, f"{len(self.answers)} forwards instead of {calls}"
            overlap = self.measure_overlap()
            if self.list_replicas() == {(self.first,), (self.second,)} and overlap > min_overlap:
                break
        else:
            raise AssertionError(f"the forwards ran on {self.list_replicas()} with an overlap of {overlap:.2f}")
        assert len({a["class"] for a in self.answers}) == 1, "the forwards have several numerics classes"
        self.on_answer = self.kill_once
        harness.assert_identical(self.observe(run), want, "after an agent was killed")
        assert self.second not in self.cluster.agents, "no agent was killed"
        return f"{calls} forwards, overlap {overlap:.2f}"


def main() -> int:
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))  # so that the cluster is stopped
    logging.disable(logging.WARNING)
    comfy.utils.PROGRESS_BAR_ENABLED = False
    small.load_extra_nodes()
    for name in ("context_windows", "differential_diffusion", "apg"):
        asyncio.run(nodes.load_custom_node(str(COMFYUI / "comfy_extras" / f"nodes_{name}.py")))
    write_models()
    cluster, failed = Cluster(DISTORCH, FOLDER / "cluster", [MODELS]), 0
    try:
        household = Household(cluster)
        for name in SELECTED or CASES:
            (shrink, prepare), began = CASES[name], time.monotonic()
            try:
                with shrink(), torch.inference_mode():
                    min_overlap = 1.0 if name.startswith("steps") else 0.0
                    outcome = f"equal, {household.check(prepare, name.endswith('-list'), min_overlap)}"
            except Exception:
                outcome, failed = f"FAILED\n{traceback.format_exc()}", failed + 1
            print(f"{name:20} {time.monotonic() - began:5.1f} s  {outcome}", flush=True)
    finally:
        cluster.stop()
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
