# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The PC den, whose ComfyUI the user works with, and the PC attic, which allows den's jobs."""

import contextlib
import functools
import itertools
import json
import os
import pathlib
import shutil
import subprocess
import sys
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy
from cluster import Cluster
from gpu import every_process
from node_outputs import pc
from node_outputs.workflows import Workflow
from one_pc.pc import HERE, PACK, WAIT_SECONDS
from processes import wait_for
from served.household import PACKS as SERVED_PACKS
from server import ComfyUI
from world import DEMO

UNEQUAL_GPU = "rtx3090"

Build = Callable[[Workflow], Any]


class Result(NamedTuple):
    values: Any  # It is None after an error.
    error: str
    samplers: list[dict[str, Any]]  # Those in the history's field distorch.


class PC:
    """One PC's ComfyUI."""

    _numbers = itertools.count(1)
    _ask_defaults = pc.PC._ask_defaults

    def __init__(
        self, checkout: pathlib.Path, folder: pathlib.Path, gpu: str, env: dict[str, str], packs: Sequence[Any]
    ) -> None:
        """gpu names the model of its simulated GPU, or is empty."""
        has_gpu = bool(gpu)
        folder.mkdir()
        self.checkout = checkout
        self.base = folder / "comfyui"
        self.models = self.base / "models"
        self.gpu = folder / "gpu"
        libraries = os.pathsep.join(filter(None, [str(HERE / "libraries"), os.environ.get("PYTHONPATH")]))
        self.gpu_env = {"SIMULATED_GPU": str(self.gpu), "PYTHONPATH": libraries} if has_gpu else {}
        if has_gpu:
            create = [every_process.PC_SOURCE, "create", self.gpu, "linux", gpu]
            subprocess.run([sys.executable, "-I", *create], check=True)
        for pack in packs:
            shutil.copytree(pack, self.base / "custom_nodes" / pack.name, ignore=shutil.ignore_patterns(".git"))
        # In the repository, these packs would count as distorch's code.
        sources = (*pc.PACKS.glob("*.py"), SERVED_PACKS / "small_models.py")
        linked = {"distorch": PACK, **{path.name: shutil.copy(path, folder) for path in sources}}
        python = pathlib.Path(sys.executable)
        # All simulated GPUs round alike, so another attention kernel stands for the rounding of another model.
        flags = ["--preview-method", "none", *(["--use-split-cross-attention"] if gpu == UNEQUAL_GPU else [])]
        self.comfy = ComfyUI(python, checkout, self.base, linked, {**self.gpu_env, **env}, flags, has_gpu)
        self._read_defaults = functools.cache(self._ask_defaults)

    def write_models(self) -> None:
        inputs = {"demo": str(DEMO / "demo.safetensors")}
        run = self.comfy.run({"1": {"class_type": "WriteModels", "inputs": inputs}})
        assert run.status == "success", run.error

    def run_queue(self, build: Build, seeds: Sequence[int], tag: str = "", **extra_data: Any) -> list[Result]:
        """A new tag loads all models again."""
        prompts = [Workflow(self._read_defaults, tag, seed) for seed in seeds]
        names = [str(next(self._numbers)) for _ in seeds]
        for g, name in zip(prompts, names):
            g.add("Keep", value=build(g), name=name)
        results = []
        for run, name in zip([self.comfy.queue(g, extra_data=extra_data) for g in prompts], names):
            error = self.comfy.finish(run).error.get("exception_message", "")
            samplers = self.comfy.get(f"/history/{run.id}")[run.id].get("distorch", {}).get("samplers", {})
            values = None if error else numpy.load(self.base / "output" / f"{name}.npy")
            results.append(Result(values, error, list(samplers.values())))
        return results

    def run(self, build: Build, seed: int = 1, **extra_data: Any) -> Result:
        return self.run_queue(build, [seed], **extra_data)[0]


class Home:
    def __init__(
        self,
        options: Any,
        name: str,
        checkouts: Sequence[pathlib.Path],
        gpus: Sequence[str],
        packs: Sequence[Any] = (),
        dens_packs: Sequence[Any] = (),
    ) -> None:
        """checkouts and gpus are those of den and attic. Call start_agents next, and stop at the end."""
        folder = options.folder / name
        folder.mkdir()
        with contextlib.ExitStack() as stack:
            self.cluster = Cluster(options.distorch, folder / "cluster", [])
            stack.callback(self.cluster.stop)
            self._env = self.cluster.env
            env = {"DISTORCH_CONNECTION": self.cluster.connection("comfyui"), "DISTORCH_LOCAL_NODES": "den"}
            env["DISTORCH_WAIT_MINUTES"] = "5"
            self.den = PC(checkouts[0], folder / "den", gpus[0], env, [*packs, *dens_packs])
            stack.callback(self.den.comfy.stop)
            self.attic = self._make_attic(stack, checkouts[1], folder / "attic", gpus[1], packs)
            self.den.comfy.wait()
            self.stop = stack.pop_all().close

    def _make_attic(
        self, stack: contextlib.ExitStack, checkout: pathlib.Path, folder: pathlib.Path, gpu: str, packs: Sequence[Any]
    ) -> Any:
        attic = PC(checkout, folder, gpu, {}, packs)
        stack.callback(attic.comfy.stop)
        attic.comfy.wait()
        return attic

    def start_agents(self) -> None:
        self._start_agent("den", self.den, {})
        self.start_attic()
        settings = {"distorch.useOtherPCs": True, "distorch.route": "automatic", "distorch.shareSingleImages": False}
        self.den.comfy.post("/settings", settings)
        self.wait("attic is listed", lambda: self.read_status().get("other_pcs") == ["attic"])

    def start_attic(self) -> None:
        program = self.attic.base / "custom_nodes/distorch/lookahead/child/program.py"
        command = [sys.executable, str(program), "--guest", str(self.attic.base / "user/distorch-guest.json")]
        consent = {"COMMAND": json.dumps(command), "CLIENTS": "comfyui", "ALL_NODES": "true"}
        variables = {f"DISTORCH_AGENT_DIRECT_JOBS_{name}": value for name, value in consent.items()}
        self._start_agent("attic", self.attic, variables)

    def _start_agent(self, name: str, own: PC, variables: dict[str, str]) -> None:
        self.cluster.models = str(own.models)
        self.cluster.env = {**self._env, **variables, **own.gpu_env, "DISTORCH_KEEP_AWAKE": "false"}
        if own.gpu_env:
            self.cluster.env.update(
                PATH=f"{own.gpu / 'bin'}{os.pathsep}{os.environ['PATH']}",
                DISTORCH_AGENT_TORCH_PYTHON=str(own.gpu / "bin/python"),
                DISTORCH_AGENT_TORCH_EXCLUDE_KERNELS="all",
                OMP_NUM_THREADS="1",
            )
        self.cluster.agent(name, "2GB")

    def read_status(self) -> dict[str, Any]:
        return self.den.comfy.get("/distorch/sidebar")["lookahead"]

    def wait(self, description: str, condition: Callable[[], Any]) -> None:
        try:
            wait_for(description, WAIT_SECONDS, condition, 0.3)
        except TimeoutError as error:
            raise TimeoutError(f"{error}, with {self.read_status()}\n{self.den.comfy.process.tail()}") from None
