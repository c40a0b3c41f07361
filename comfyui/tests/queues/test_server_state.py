# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Queues whose nodes need something that only ComfyUI's process has: a pack's index, an upload or a video's sound."""

import contextlib
import sqlite3

from rig import OTHER_PC
from rig.scene import Scene
from rig.workflows import find_seed, make_prompt, make_sampler, node, write_lora


class StartUps(Scene):
    HAS_TWO_GPUS = True  # No guest may run a pack's loader of LoRAs.

    def run_with_lora(self, name):
        lora = node("IndexedLora", model=["model", 0], name=name)
        prompt = make_prompt(lora=lora, sampler=make_sampler(model=["lora", 0]))
        for comfyui in (self.comfyui, self.rig.alone):
            comfyui.request("/library/upload", {})  # The pack scans its folder again.
        return self.run_and_compare([make_prompt(), prompt])[1]

    def test_a_child_builds_a_packs_index_and_follows_a_new_lora(self):
        self.reload_models_afterwards()
        self.assert_served(self.run_with_lora("style"))
        added = self.rig.models / "loras" / "added.safetensors"
        write_lora(added, seed=1)
        self.addCleanup(added.unlink)
        self.assert_served(self.run_with_lora("added"))
        with contextlib.closing(sqlite3.connect(self.comfyui.folder / "user" / "library.sqlite")) as database:
            self.assertEqual(database.execute("SELECT process FROM starts").fetchall(), [("parent",)])


class Inputs(Scene):
    def make_upload(self, class_type):
        sampler = make_sampler(denoise=0.5)
        key = str(sampler["inputs"]["seed"])
        for comfyui in (self.comfyui, self.rig.alone):
            comfyui.request("/library/upload", {key: int(key)})
        return make_prompt(latent=node(class_type, key=key), sampler=sampler)

    def run_pair(self, prompts):
        """Returns the result of the second prompt. Both are queued before the first one ends."""
        _, gate = self.rig.hold({"sampler": node("Pause", seed=0)})
        seed = find_seed(prompts[0])
        prompts = [{**prompts[0], "pause": node("Pause", seed=seed)}, prompts[1]]  # ComfyUI may skip its sampler.
        first_gate = self.comfyui.close_gate("parent", seed)
        ids = self.rig.queue_ahead(prompts)
        self.comfyui.open_gate(gate)
        self.comfyui.wait_at_gate(first_gate)
        self.rig.settle()
        self.comfyui.open_gate(first_gate)
        results = [self.comfyui.wait_for_result(prompt_id) for prompt_id in ids]
        self.assert_like_alone(prompts, results)
        return results[1]

    def assert_from_guest(self, result):
        self.assert_served(result)
        (gpu,) = self.rig.read_status()["gpus"]
        self.assertEqual(gpu["engine"], "comfyui", gpu["engine_text"])

    def test_comfyui_reads_kritas_upload_early_and_once(self):
        self.assert_from_guest(self.run_pair([self.make_upload("ETN_LoadImageCache") for _ in range(2)]))
        self.assertNotIn("ETN_LoadImageCache) failed", self.read_log())

    def test_run_on_reads_an_upload_once_before_its_job(self):
        self.comfyui.run(self.make_upload("ETN_LoadImageCache"))  # ComfyUI's cache then has the same node id.
        prompt = self.make_upload("ETN_LoadImageCache")
        result = self.comfyui.run(prompt, distorch_run_on=OTHER_PC)
        self.assert_counts(result, 0, 0)
        self.assertIn("may round differently", result.text + self.read_log())
        self.assert_like_alone([prompt], [result])

    def test_an_unknown_loader_of_uploads_gains_once_it_is_listed(self):
        self.addCleanup(self.comfyui.request, "/distorch/retry", {})
        self.assert_local(self.run_pair([make_prompt(), self.make_upload("UploadedLatent")]))
        self.assertIn("add the line UploadedLatent to distorch-lookahead.txt", self.read_log())
        listing = self.comfyui.folder / "user" / "distorch-lookahead.txt"
        listing.write_text("UploadedLatent", encoding="utf-8")
        self.addCleanup(listing.unlink)
        self.assert_served(self.run_pair([make_prompt(), self.make_upload("UploadedLatent")]))

    def test_comfyui_sends_a_videos_sound(self):
        sound = node("CopyLatent", samples=["video", 2])
        prompt = make_prompt(video=node("VHS_LoadVideo", video=7), latent=sound, sampler=make_sampler(denoise=0.5))
        self.assert_from_guest(self.run_pair([make_prompt(), prompt]))
