# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Prompts whose files only the other PC has, or that are pickles, through a real coordinator, agent and guest child."""

import os
import pathlib
import shutil
from typing import Any
from unittest import mock

import torch
from rig import OTHER_PC
from rig.comfyui import Result
from rig.scene import measure_error
from rig.workflows import MODEL, make_prompt, make_sampler, node, write_file, write_lora

from . import test_guest_queue
from .test_guest_queue import MAX_ROUNDING, UPSCALE

Prompt = dict[str, Any]


class MakesFolder:
    """Unpickling it without weights_only creates a folder."""

    def __init__(self, path: pathlib.Path) -> None:
        self.path = path

    def __reduce__(self) -> tuple[Any, ...]:
        return os.mkdir, (str(self.path),)


def write_pickle(path: pathlib.Path, value: Any) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    torch.save(value, path)


def draw_upscaler() -> dict[str, torch.Tensor]:
    return {"weight": torch.rand(12, 3, 1, 1), "bias": torch.rand(12)}


def make_upscale(name: str) -> Prompt:
    return {**UPSCALE, "model": node("UpscaleModelLoader", model_name=name)}


def make_shifted(text: str, **nodes: Any) -> Prompt:
    shifted = node("ShiftByEmbedding", model=["model", 0], latent=["latent", 0], text=text)
    return make_prompt(shifted=shifted, sampler=make_sampler(latent_image=["shifted", 0], denoise=0.5), **nodes)


def make_lenient(name: str) -> Prompt:
    lora = node("LenientLora", model=["model", 0], name=name)
    return make_prompt(lora=lora, sampler=make_sampler(model=["lora", 0]))


class Scene(test_guest_queue.GuestScene):
    def offer(self, *names: str) -> None:
        """Waits until ComfyUI has learned of some files of the other PC."""
        stored = self.rig.settings_file.parents[1] / "distorch-offered-files.json"

        def is_listed() -> bool:
            return stored.exists() and all(name in stored.read_text(encoding="utf-8") for name in names)

        self.comfyui.wait_until("the files are listed", is_listed)

    def run_alone(self, prompt: Prompt) -> Result:
        """Runs a prompt in a ComfyUI without distorch that has the other PC's files too."""
        theirs = [path for path in self.rig.other_models.rglob("*") if path.is_file()]
        copies = [self.rig.models / path.relative_to(self.rig.other_models) for path in theirs]
        for path, copy in zip(theirs, copies):
            copy.parent.mkdir(exist_ok=True)
            shutil.copy(path, copy)
        try:
            self.rig.alone.request("/free", {"free_memory": True})
            return self.rig.alone.run(prompt)
        finally:
            for copy in copies:
                copy.unlink()

    def assert_served(self, result: Result, expected: Result) -> None:
        self.assertIn("execution_success", result.messages, f"{result.messages}\n{self.comfyui.read_log()}")
        origins = {(each["engine"], *each["gpus"]) for each in result.history["distorch"]["samplers"].values()}
        self.assertEqual((origins, result.local_steps, result.select("upscale")), ({("comfyui", OTHER_PC)}, 0, []))
        self.assertLess(measure_error(result.values, expected.values), MAX_ROUNDING)

    def assert_fails(self, prompt: Prompt, pattern: str) -> None:
        messages = self.comfyui.run(prompt).messages
        self.assertRegex(messages.get("execution_error", {}).get("exception_message", "no error"), pattern)


class OfferedFiles(Scene):
    @classmethod
    def setUpClass(cls) -> None:
        super().setUpClass()
        folder = cls.rig.other_models
        cls.trace = cls.rig.folder / "unpickled"
        write_file(folder / "embeddings" / "ink.safetensors", {"emb_params": torch.ones(2)})
        write_pickle(folder / "embeddings" / "chalk.pt", {"emb_params": -torch.ones(2)})
        write_pickle(folder / "upscale_models" / "sharp.pth", draw_upscaler())
        write_pickle(folder / "upscale_models" / "harmful.pth", {"weight": MakesFolder(cls.trace)})
        write_pickle(folder / "upscale_models" / "disguised.safetensors", draw_upscaler())
        write_lora(folder / "loras" / "theirs.safetensors", seed=3)
        (folder / "diffusion_models").mkdir()
        shutil.copy(cls.rig.models / "diffusion_models" / MODEL, folder / "diffusion_models" / "large.safetensors")

    def setUp(self) -> None:
        self.offer("ink", "chalk", "sharp", "harmful", "disguised", "theirs", "large")
        self.comfyui.request("/distorch/retry", {})

    def test_a_queue_uses_the_other_pcs_model_and_embeddings(self) -> None:
        loader = node("UNETLoader", unet_name="large.safetensors", weight_dtype="default")
        prompts = [make_shifted(f"embedding:{name}", loader=loader) for name in ("ink", "chalk", "ink")]
        prompts += [make_prompt(loader=loader), prompts[0]]
        results = list(map(self.comfyui.wait_for_result, list(map(self.comfyui.submit, prompts))))
        for prompt, result in zip(prompts, results):
            self.assert_served(result, self.run_alone(prompt))

    def test_a_local_model_gets_the_other_pcs_embedding(self) -> None:
        prompt = make_shifted("embedding:ink")
        self.assert_served(self.comfyui.run(prompt), self.run_alone(prompt))

    def test_an_embedding_may_follow_a_space_but_needs_its_case(self) -> None:
        prompt = make_shifted("embedding: ink")
        self.assert_served(self.comfyui.run(prompt), self.run_alone(prompt))
        self.assert_fails(make_shifted("embedding:Ink"), f"^No PC has Ink, but ink.safetensors is on {OTHER_PC}")

    def test_a_replaced_pickle_is_loaded_again(self) -> None:
        prompt = make_upscale("sharp.pth")
        for _ in range(2):
            write_pickle(self.rig.other_models / "upscale_models" / "sharp.pth", draw_upscaler())
            self.assert_served(self.comfyui.run(prompt), self.run_alone(prompt))

    def test_a_pickle_runs_no_code_and_needs_its_ending(self) -> None:
        for name in ("disguised.safetensors", "harmful.pth"):
            self.assert_fails(make_upscale(name), f"^{name} is only on {OTHER_PC}, and cannot be used there because")
        self.assertFalse(self.trace.exists())
        write_pickle(self.rig.other_models / "upscale_models" / "harmful.pth", draw_upscaler())
        repaired = make_upscale("harmful.pth")
        self.assert_served(self.comfyui.run(repaired), self.run_alone(repaired))

    def test_a_packs_node_needs_the_consent(self) -> None:
        self.assert_fails(make_lenient("theirs.safetensors"), "^theirs.safetensors is only .*Allow all installed nodes")

    def test_a_menu_decides_which_kind_of_file_a_name_means(self) -> None:
        for name in ("theirs.safetensors", "sharp.pth"):
            write_file(namesake := self.rig.models / "embeddings" / name, {"emb_params": torch.ones(2)})
            self.addCleanup(namesake.unlink)
        write_lora(lora := self.rig.models / "loras" / "ink.safetensors", seed=4)
        self.addCleanup(lora.unlink)
        self.assert_fails(make_lenient("theirs.safetensors"), "^theirs.safetensors in models/loras is only on")
        self.assert_fails(make_upscale("sharp.pth"), "^sharp.pth in models/upscale_models is only on")
        self.assertIn("execution_success", self.comfyui.run(make_lenient("ink.safetensors")).messages)

    def test_a_name_that_no_job_has_is_not_omitted(self) -> None:
        prompt = make_shifted(["words", 0], words=node("Joined", first="embed", second="ding:ink"))
        self.assert_fails(prompt, f"^ink is only on {OTHER_PC}")

    def test_a_file_that_no_pc_has_is_skipped_as_in_comfyui_alone(self) -> None:
        loader = node("UNETLoader", unet_name="large.safetensors", weight_dtype="default")
        prompt = make_shifted("embedding:absent", loader=loader)
        self.assert_served(self.comfyui.run(prompt), self.run_alone(prompt))


class OfferedFilesOfPacks(Scene):
    @classmethod
    def setUpClass(cls) -> None:
        cls.enterClassContext(mock.patch.dict(os.environ, DISTORCH_AGENT_DIRECT_JOBS_ALL_NODES="true"))
        super().setUpClass()

    def test_a_packs_node_uses_the_other_pcs_lora(self) -> None:
        write_lora(self.rig.other_models / "loras" / "theirs.safetensors", seed=3)
        self.offer("theirs")
        prompt = make_lenient("theirs.safetensors")
        self.assert_served(self.comfyui.run(prompt), self.run_alone(prompt))


class ConvertedFiles(Scene):
    def run_chosen(self, prompt: Prompt) -> Result:
        return self.comfyui.run(prompt, distorch_run_on=OTHER_PC)

    def test_a_guest_gets_each_version_of_an_upscaler(self) -> None:
        for seed in range(2):
            write_pickle(self.rig.models / "upscale_models" / "own.pth", draw_upscaler())
            prompt = {**make_upscale("own.pth"), "photo": node("Photo", seed=seed)}
            self.assert_served(self.run_chosen(prompt), self.run_alone(prompt))

    def test_each_file_keeps_its_name(self) -> None:
        folder = self.rig.models / "upscale_models"
        write_file(folder / "twin.safetensors", draw_upscaler())
        shutil.copy(folder / "twin.safetensors", folder / "twin_shuffle.safetensors")
        write_pickle(folder / "own_shuffle.pth", draw_upscaler())
        for name in ("twin.safetensors", "twin_shuffle.safetensors", "own_shuffle.pth"):
            self.assert_served(self.run_chosen(make_upscale(name)), self.run_alone(make_upscale(name)))

    def test_a_guest_gets_an_embedding(self) -> None:
        write_pickle(self.rig.models / "embeddings" / "own.pt", {"emb_params": torch.ones(2)})
        prompt = make_shifted("embedding:own")
        self.assert_served(self.run_chosen(prompt), self.run_alone(prompt))
