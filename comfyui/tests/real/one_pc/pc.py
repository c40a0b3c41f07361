# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The PC den, with two RTX 3060 and 32 GB of RAM.

ComfyUI has --use-sage-attention. Its models count at the sizes of Z-Image and its text encoder.
"""

import contextlib
import itertools
import os
import pathlib
import shutil
import subprocess
import sys
import time

import process_tree
from cluster import Cluster
from gpu import every_process
from graph import Graph
from processes import wait_for
from server import ComfyUI

HERE = pathlib.Path(__file__).resolve().parent
PACK = HERE.parents[2]
GIB = 1 << 30
WEIGHT_BYTES = 19 * GIB
RAM_MIB = 31 << 10  # that Windows reports for 32 GB
WAIT_SECONDS = 300  # the pack's own limit for the start of a child
SECOND_GPU = "den/cuda:1"
stand_in = every_process.load(every_process.PC_SOURCE)


class PC:
    GPUS = ("rtx3060", "rtx3060")
    FLAGS = ("--use-sage-attention",)

    def __init__(self, checkout, distorch, folder, variables=()):
        self._numbers = itertools.count(1)
        self.base = folder / "comfyui"
        models = self.base / "models"
        packs, sizes = self.install(checkout, folder, models)
        self.gpus = stand_in.PC(folder / "gpu")
        create = [every_process.PC_SOURCE, "create", self.gpus.folder, "linux", *self.GPUS, *sizes]
        subprocess.run([sys.executable, "-I", *create], check=True)
        with contextlib.ExitStack() as stack:
            cluster = Cluster(distorch, folder / "cluster", [models])
            stack.callback(cluster.stop)
            env = {
                "DISTORCH_CONNECTION": cluster.connection("comfyui"),
                "DISTORCH_LOCAL_NODES": "den",
                "PYTHONPATH": os.pathsep.join(filter(None, [str(HERE / "libraries"), os.environ.get("PYTHONPATH")])),
                "TRITON_CACHE_DIR": str(folder / "comfyuis-kernels"),
                "SIMULATED_GPU": str(self.gpus.folder),
                **dict(variables),
            }
            packs = {"distorch": PACK, **packs}
            flags = ["--cuda-device", "0", "--preview-method", "none", *self.FLAGS]
            self.comfy = ComfyUI(pathlib.Path(sys.executable), checkout, self.base, packs, env, flags, has_gpu=True)
            stack.callback(self.comfy.stop)
            cluster.env.update(
                PATH=f"{self.gpus.folder / 'bin'}{os.pathsep}{os.environ['PATH']}",
                DISTORCH_AGENT_TORCH_PYTHON=str(self.gpus.folder / "bin/python"),
                DISTORCH_AGENT_TORCH_EXCLUDE_KERNELS="all",
                DISTORCH_KEEP_AWAKE="false",
            )
            cluster.agent("den", "1GB")
            self.comfy.wait()
            self.comfy.post("/settings", {"distorch.route": "automatic", "distorch.shareSingleImages": False})
            self.stop = stack.pop_all().close

    def install(self, checkout, folder, models):
        """Writes the model files. Returns the other node packs, and the settings of the simulated PC."""
        pack = shutil.copy(HERE / "packs/layered_models.py", folder)  # In the repository, it would be distorch's code.
        subprocess.run(
            [sys.executable, "-B", HERE / "packs/layered_models.py", checkout, models],
            check=True,
            stdout=subprocess.DEVNULL,
        )
        scale = WEIGHT_BYTES // sum(path.stat().st_size for path in models.glob("*/*") if path.stem != "shallow")
        # ComfyUI's pull request 16333 reports these sizes for Windows, and for ComfyUI without weights.
        sizes = [f"ram_mib={RAM_MIB}", "system_mib=4800", "process_mib=2450", f"weight_scale={scale}"]
        return {"layered_models.py": pack}, sizes

    def change(self, *assignments):
        stand_in.run_command(["set", str(self.gpus.folder), *assignments])
        time.sleep(every_process.SETTINGS_SECONDS)  # Each process caches the settings for so long.

    def set_switch(self, is_on):
        self.comfy.post("/settings", {"distorch.useOtherPCs": is_on})
        if is_on:
            self.wait("the second GPU is ready", lambda: self.read_status()["readiness"]["state"] == "ready")

    def read_status(self):
        return self.comfy.get("/distorch/sidebar")["lookahead"]

    def wait(self, description, condition):
        try:
            return wait_for(description, WAIT_SECONDS, condition, 0.3)
        except TimeoutError as error:
            raise TimeoutError(f"{error}, with {self.read_status()}\n{self.comfy.process.tail()}") from None

    def read_usage(self):
        """Returns the pc.Usage of ComfyUI."""
        return self.gpus.usages()[self.comfy.process.popen.pid]

    def list_children(self):
        """Returns the ids of the processes that ComfyUI has started."""
        return {child.pid for child in process_tree.list_children(self.comfy.process.popen.pid)}

    def read_child_usage(self):
        """Returns the pc.Usage of the child, or None."""
        return next((usage for usage in self.gpus.usages().values() if usage.ram and usage.gpus[1]), None)

    def make_prompt(self, patch=lambda g, model: model, seed=None, sampler="euler", file="model"):
        """Returns a prompt whose text and seed are new, unless a seed is given. It saves the latent in g.saved."""
        seed = seed or next(self._numbers)
        g = Graph()
        model = patch(g, g.add("UNETLoader", unet_name=f"{file}.safetensors", weight_dtype="default"))
        clip = g.add("CLIPLoader", clip_name="encoder.safetensors", type="flux2")
        text = g.add("CLIPTextEncode", clip=clip, text=f"fox {seed}")
        empty = g.add("EmptyFlux2LatentImage", width=64, height=64, batch_size=1)
        options = dict(seed=seed, steps=4, cfg=1.0, sampler_name=sampler, scheduler="simple", denoise=1.0)
        latent = g.add("KSampler", model=model, positive=text, negative=text, latent_image=empty, **options)
        image = g.add("VAEDecode", samples=latent, vae=g.add("VAELoader", vae_name="vae.safetensors"))
        g.add("SaveImage", images=image, filename_prefix="image")
        g.saved = g.add("SaveLatent", samples=latent, filename_prefix="latent")[0]
        return g

    def run(self, *prompts, **extra_data):
        """Queues prompts, and returns their server.Run."""
        runs = [self.comfy.queue(prompt, extra_data=extra_data) for prompt in prompts]
        for run in runs:
            assert self.comfy.finish(run).status == "success", run.error
        return runs

    def find_engine(self, run):
        """Returns "comfyui" for a job, "agent", or "" if ComfyUI has sampled a prompt itself."""
        samplers = self.comfy.get(f"/history/{run.id}")[run.id].get("distorch", {}).get("samplers") or {}
        listed = samplers.values() if isinstance(samplers, dict) else samplers
        return next((sampler["engine"] for sampler in listed if sampler["route"] != "here"), "")
