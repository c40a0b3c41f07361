# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""One ComfyUI with its own loaders on the PC den, and the PC attic, which starts without files."""

import contextlib
import dataclasses
import functools
import itertools
import json
import os
import pathlib
import re
import shutil
import sys
import time

import patches
import torch
from cluster import Cluster
from graph import Graph
from processes import wait_for
from report import distance
from safetensors.torch import load_file
from server import ComfyUI
from world import DEMO, FLAGS, PACK

PACKS = pathlib.Path(__file__).resolve().with_name("packs")
HOOK_ORDERS = ("Before", "After")  # ComfyUI imports one metadata pack before distorch, and one after it.
LIMIT = 1e-4  # relative L2. Rounding in float32 gives about 1e-6.
WAIT_SECONDS = 300  # the pack's own limit for the start of a worker
FILE_AGE_SECONDS = 600  # Agents wait for a newer file to be complete.
LOCAL_REASON = re.compile(
    r"ComfyUI computes this prompt itself.*|[Aa] prompt (?:continued|restarted|was sampled again).*"
)


@dataclasses.dataclass
class Result:
    tensors: dict
    graph: Graph
    outputs: dict
    is_served: bool
    engines: set  # Those of the samplers in the history: "comfyui" for a worker or ComfyUI itself, or "agent".
    log: str  # ComfyUI's, and for Run on the sidebar's note

    @property
    def reason(self):
        """Why the prompt stayed in ComfyUI or returned to it, or ""."""
        return next(iter(LOCAL_REASON.findall(self.log)), "")

    @property
    def used_models(self):
        """The classes of the models that ComfyUI has called itself, including split models."""
        return re.findall(r"a call uses (\w+)", self.log)

    @property
    def is_finite(self):
        return all(t.isfinite().all() for t in self.tensors.values())

    def measure_distance(self, other):
        distances = torch.tensor([distance(t, other.tensors[name]) for name, t in self.tensors.items()])
        return float(distances.max())  # Unlike Python's max, it keeps a NaN.


class Household:
    """Runs prompts that a function builds. It takes a Graph, and returns the links of a latent and an image."""

    def __init__(self, checkout, distorch, folder, other_packs=(), has_guest=False):
        """With has_guest, attic starts guest children from the same ComfyUI."""
        self._has_guest = has_guest
        self._folder = folder
        self._numbers = itertools.count()
        self._versions = {}  # of the installed files
        self._flag = ""
        with contextlib.ExitStack() as stack:
            self.cluster = Cluster(distorch, folder / "cluster", [folder / "comfyui" / "models"])
            stack.callback(self.cluster.stop)
            self.comfy = self._start_comfyui(checkout, other_packs)
            stack.callback(lambda: self.comfy.stop())
            self.comfy.wait()
            self._write_models()
            self._start_agents()
            self.stop = stack.pop_all().close

    def _start_comfyui(self, checkout, other_packs):
        paths = {}
        for order in HOOK_ORDERS:
            (self._folder / order).mkdir()
            (self._folder / order / f"{order}.py").symlink_to(PACKS / "metadata.py")
            paths[order] = {"custom_nodes": str(self._folder / order), "is_default": order == "Before"}
        config = self._folder / "paths.yaml"
        config.write_text(json.dumps(paths), encoding="utf-8")
        packs = {"distorch": PACK, "small_models.py": PACKS / "small_models.py", **dict(other_packs)}
        env = {"DISTORCH_CONNECTION": self.cluster.connection("comfyui"), "DISTORCH_LOCAL_NODES": "den"}
        flags = [*FLAGS, "--force-fp32", "--cache-lru", "300", "--preview-method", "none"]
        flags += ["--extra-model-paths-config", config]
        start = functools.partial(ComfyUI, pathlib.Path(sys.executable), checkout, self._folder / "comfyui")
        self._start_again = lambda variables: start({}, {**env, **variables}, flags)
        return start(packs, env, flags)

    def restart_comfyui(self, variables):
        """Keeps its folders. variables are added to its environment."""
        self.comfy.stop()
        self.comfy = self._start_again(variables)
        self.comfy.wait()

    def _write_models(self):
        for version in (0, 1):
            self._write_version(self._folder / f"version{version}", version)
        for path in (self._folder / "version0").glob("*/*"):
            self.replace(f"{path.parent.name}/{path.stem}")

    def _write_version(self, folder, seed):
        self._run_node("WriteSmallModels", folder=str(folder), demo=str(DEMO / "demo.safetensors"), seed=seed)

    def _start_agents(self):
        self.cluster.agent("den", "1GB")
        (self._folder / "attic-models").mkdir()
        self.cluster.models = str(self._folder / "attic-models")
        self._start_attic()
        self.comfy.post("/settings", {"distorch.route": "automatic", "distorch.shareSingleImages": False})
        self._configure(is_on=True)
        wait_for("the other PC", WAIT_SECONDS, lambda: self._read_status().get("other_pcs") == ["attic"], 0.2)
        self._configure(is_on=False)

    def _start_attic(self):
        self.cluster.env = {**self.cluster.env, **patches.TORCH}
        if self._has_guest:
            program = self.comfy.base / "custom_nodes/distorch/lookahead/child/program.py"
            command = [sys.executable, "-B", str(program), "--guest", str(self.comfy.base / "user/distorch-guest.json")]
            self.cluster.env["DISTORCH_AGENT_DIRECT_JOBS_COMMAND"] = json.dumps(command)
            self.cluster.env["DISTORCH_AGENT_DIRECT_JOBS_CLIENTS"] = "comfyui"
            self.cluster.env["OMP_NUM_THREADS"] = "1"  # As in ComfyUI. Encoding a flat image amplifies any rounding.
        self.cluster.agent("attic", "2GB")

    def _run_node(self, class_type, **inputs):
        run = self.comfy.run({"1": {"class_type": class_type, "inputs": {**inputs, "tag": next(self._numbers)}}})
        assert run.status == "success", run.error

    def _configure(self, is_on):
        self.comfy.post("/settings", {"distorch.useOtherPCs": is_on, "distorch.prepareNext": is_on})

    def _read_status(self):
        return self.comfy.get("/distorch/sidebar")["lookahead"]

    def replace(self, file, is_complete=True):
        """Renames the other version of a file, such as "vae/ae", into its place."""
        version = self._versions[file] = 1 - self._versions.get(file, 1)
        path = self.comfy.base / "models" / f"{file}.safetensors"
        path.parent.mkdir(exist_ok=True)
        part = shutil.copyfile(self._folder / f"version{version}" / f"{file}.safetensors", self._folder / "part")
        if not is_complete:
            os.truncate(part, part.stat().st_size // 2)
        os.utime(part, (time.time() - FILE_AGE_SECONDS,) * 2)
        part.replace(path)

    def set_flag(self, flag):
        """Sets one switch of ComfyUI's command line, or none for "". All models are then loaded again."""
        if flag != self._flag:
            for name in filter(None, (self._flag, flag)):
                self._run_node("SetFlag", name=name, value=name == flag)
            self._flag = flag
            self.empty_cache()

    def empty_cache(self):
        self.comfy.post("/free", {"free_memory": True})
        self._run_node("SetFlag", name="cpu", value=True)  # ComfyUI has freed its cache by the end of a prompt.

    def make_prompt(self, build):
        """Returns a prompt with a new tag. As an undeclared input, it keeps a node out of ComfyUI's cache."""
        g = Graph()
        g.tag = next(self._numbers)
        latent, image = build(g)
        g.add("SaveResult", latent=latent, image=image, name=str(g.tag))
        return g

    def _run(self, g, log_start=None, **extra):
        log_start = self.comfy.process.log.stat().st_size if log_start is None else log_start
        return self._finish(g, self.comfy.queue(g, **extra), log_start, bool(extra))

    def _finish(self, g, run, log_start, is_chosen=False):
        log = self.comfy.process.log
        run = self.comfy.finish(run)
        assert run.status == "success", f"the prompt fails: {run.error}"
        with open(log, "rb") as file:
            file.seek(log_start)
            text = file.read().decode(errors="replace")
        assert "sampling ahead failed" not in text, text
        shown = "\n".join(run.texts)
        is_served = bool(re.search("Made on attic in", shown)) and "own model" not in shown
        if is_chosen and not is_served:  # A sentence is logged only once in a queue.
            text += self._read_status()["note"]
        samplers = self.comfy.get(f"/history/{run.id}")[run.id].get("distorch", {}).get("samplers", {})
        engines = {sampler["engine"] for sampler in samplers.values()}
        tensors = load_file(self.comfy.base / "output" / str(g.tag))
        return Result(tensors, g, run.outputs, is_served, engines, text)

    def run_alone(self, build):
        return self._run(self.make_prompt(build))

    def run_on_attic(self, build):
        return self._run(self.make_prompt(build), extra_data={"distorch_run_on": "attic"})

    def run_prepared(self, build, before_turn=lambda: None):
        """Runs a prompt after the guest has sampled it as the next image. An earlier prompt must have run on attic."""
        g = self.make_prompt(build)
        log_start = self.comfy.process.log.stat().st_size
        self._configure(is_on=True)
        try:
            assert self.comfy.post("/distorch/next", {"prompt": g}) == {"accepted": True}
            self._wait_for_job()
            before_turn()
            return self._run(g, log_start)
        finally:
            self.comfy.post("/distorch/next", {})
            self._configure(is_on=False)

    def run_queue(self, builds):
        """Returns the results of some prompts that are queued at once. Each has the log of the whole queue."""
        prompts = list(map(self.make_prompt, builds))
        log_start = self.comfy.process.log.stat().st_size
        self._configure(is_on=True)
        try:
            runs = [self.comfy.queue(g) for g in prompts]
            return [self._finish(g, run, log_start) for g, run in zip(prompts, runs)]
        finally:
            self._configure(is_on=False)

    def _wait_for_job(self):
        def is_done():
            status = self._read_status()
            assert "because its job on attic" not in status["note"], status["note"]
            return any(entry.get("is_next") and entry["state"] == "done" for entry in status["prompts"])

        try:
            wait_for("the job of the next image", WAIT_SECONDS, is_done, 0.1)
        except TimeoutError as e:
            raise TimeoutError(f"{e}, with {self._read_status()}") from None
