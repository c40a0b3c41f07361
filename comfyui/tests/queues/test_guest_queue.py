# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A queue on another PC's own ComfyUI, through a real coordinator, agent and guest child.

That PC's device draws other noise than this one's, and its CPU's noise differs in the last bit.
"""

import contextlib
import fractions
import json
import os
import pathlib
import shutil
import signal
import sys
import unittest
from unittest import mock

import torch
from PIL import Image
from rig import OTHER_PC, SWITCH_ON, Rig
from rig.scene import SharedRig, measure_error
from rig.workflows import LORA, STEPS, make_prompt, make_sampler, node, write_file, write_lora

MAX_ROUNDING = 1e-5
IGNORED_RULES = b'sys.modules["distorch_confinement.linux"]._enforce = lambda ruleset: True\n'
SURVEY_SECONDS = 30.0  # ComfyUI reads the list of GPUs again within this time.
UPSCALE = {
    "model": node("UpscaleModelLoader", model_name="twice.safetensors"),
    "photo": node("Photo", seed=1),
    "upscale": node("ImageUpscaleWithModel", upscale_model=["model", 0], image=["photo", 0]),
    "save": node("SaveImage", images=["upscale", 0], filename_prefix="image"),
}


def make_guest_prompt(text="a circle", **nodes):
    """Its text comes from a node pack, which only this PC may run."""
    lora = node("LoraLoaderModelOnly", model=["model", 0], lora_name=LORA, strength_model=0.7)
    sampler = make_sampler(model=["lora", 0], sampler_name="euler_ancestral")
    return make_prompt(**{"lora": lora, "sampler": sampler, "text": node("Text", text=text), **nodes})


def read_oom_scores(folder):
    """Returns the oom_score_adj of each guest child whose setup is in a folder."""
    scores = []
    for process in pathlib.Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # It has ended meanwhile.
            if b"--guest\0" + bytes(folder) in (process / "cmdline").read_bytes():
                scores.append(int((process / "oom_score_adj").read_bytes()))
    return scores


class GuestScene(SharedRig):
    PACKS = ()
    IS_SHARED = False  # The tests leave the other PC and the models as they have found them.

    @classmethod
    def start_rig(cls):
        return super().start_rig() if cls.IS_SHARED else cls.enterClassContext(contextlib.closing(Rig(cls.PACKS)))

    def setUp(self):
        self.rig.warm_up(make_guest_prompt())

    def read_engine(self):
        return self.rig.read_status()["gpus"][0]["engine_text"]

    def count_forwards(self):
        return sum(event["kind"] == "forward" for event in self.comfyui.read_events())

    def write_upscaler(self):
        weights = {"weight": torch.rand(12, 3, 1, 1), "bias": torch.rand(12)}
        write_file(self.rig.models / "upscale_models" / "twice.safetensors", weights)

    def serve(self, prompt):
        """Requires ComfyUI's own image from a queue, without a split model. Returns whether a guest has made it."""
        before = self.count_forwards()
        _, result = self.rig.run_queue([make_guest_prompt(), prompt])
        self.assertEqual(self.count_forwards(), before)
        self.assertLess(measure_error(result.values, self.rig.alone.run(prompt).values), MAX_ROUNDING)
        return result.local_steps == 0 and f"on {OTHER_PC}" in result.text

    def count_guests(self):
        return pathlib.Path(self.rig.cluster.dir, OTHER_PC + ".log").read_bytes().count(b"guest child started")

    def restart_with(self, source, content):
        self.rig.lose_other_pc()
        source.write_bytes(content)
        self.rig.restart_other_pc()


class GuestQueue(GuestScene):
    IS_SHARED = True

    def test_a_guest_runs_an_unlisted_class_of_comfyui(self):
        sampler = make_sampler(model=["patch", 0])
        prompt = make_guest_prompt(patch=node("LaterPatch", model=["lora", 0]), sampler=sampler)
        self.assertEqual(self.serve(prompt), sys.platform == "linux", self.read_engine())

    @unittest.skipUnless(sys.platform == "linux", "only Linux has this score")
    def test_linux_ends_a_guest_before_the_owners_programs(self):
        self.assertEqual(set(read_oom_scores(self.rig.folder)), {1000})

    def test_a_guest_sends_heartbeats_through_its_agent(self):
        count = self.rig.settle()["guest_messages"]
        self.comfyui.wait_until("a heartbeat has arrived", lambda: self.rig.read_state()["guest_messages"] > count)


class GuestOutputs(GuestScene):
    IS_SHARED = True

    def setUp(self):
        self.comfyui.request("/distorch/retry", {})
        super().setUp()

    def run_chosen(self, prompt):
        return self.comfyui.run(prompt, distorch_run_on=OTHER_PC)

    def test_a_guest_serves_a_queue_with_node_outputs(self):
        self.assertTrue(self.serve(make_guest_prompt("a square")), self.read_engine())
        self.assertTrue(any(event["kind"] == "hash" for event in self.comfyui.read_events()), "no node was compared")

    def test_a_latent_that_the_guests_cpu_has_resized_matches(self):
        resized = node("LatentUpscaleBy", samples=["sampler", 0], scale_by=1.5)
        second = make_sampler(model=["lora", 0], latent_image=["resized", 0], denoise=0.5)
        save = node("SaveLatent", samples=["second", 0], filename_prefix="image")
        show = node("SaveLatent", samples=["resized", 0], filename_prefix="resized")
        for shown in ({}, {"show": show}):
            prompt = make_guest_prompt(resized=resized, second=second, save=save, **shown)
            before = self.count_forwards()
            result = self.run_chosen(prompt)
            self.assertEqual((result.local_steps, self.count_forwards()), (0, before), self.comfyui.read_log())
        self.assertLess(measure_error(result.values, self.rig.alone.run(prompt).values), MAX_ROUNDING)

    def test_a_guest_serves_a_lone_upscale(self):
        self.write_upscaler()
        result = self.run_chosen(UPSCALE)
        self.assertIn(f"on {OTHER_PC}", result.text, self.comfyui.read_log())
        self.assertEqual(result.select("upscale"), [])
        self.assertTrue(result.values.equal(self.rig.alone.run(UPSCALE).values))

    def test_outputs_of_other_data_are_not_used(self):
        prompt = {**make_guest_prompt(), "text": node("FickleText", text="a circle")}
        result = self.run_chosen(prompt)
        self.assertEqual(result.local_steps, STEPS)
        self.assertTrue(result.values.equal(self.rig.alone.run(prompt).values))
        self.assertIn("(KSampler), which had other inputs", self.rig.read_status()["note"])


class GuestPrecision(GuestScene):
    IS_SHARED = True

    def test_one_jobs_fp16_accumulation_does_not_reach_the_next(self):
        self.write_upscaler()
        self.comfyui.request("/probe/torch-settings", {"allow_fp16_accumulation": "True"})
        self.assertIn(f"on {OTHER_PC}", self.comfyui.run(UPSCALE, distorch_run_on=OTHER_PC).text)
        self.comfyui.request("/probe/torch-settings", {"allow_fp16_accumulation": "False"})
        prompt = make_guest_prompt("a square")
        before = self.count_forwards()
        result = self.comfyui.run(prompt, distorch_run_on=OTHER_PC)
        self.assertEqual((result.local_steps, self.count_forwards()), (0, before), self.comfyui.read_log())
        self.assertLess(measure_error(result.values, self.rig.alone.run(prompt).values), MAX_ROUNDING)


class GuestAndAgent(GuestScene):
    def test_a_guest_ends_for_all_together_and_a_new_one_serves_the_next_queue(self):
        self.assertTrue(self.serve(make_guest_prompt("a square")), self.read_engine())
        before = self.count_guests()
        self.rig.write_settings({**SWITCH_ON, "distorch.route": "together"})
        self.assertEqual(self.comfyui.run(make_guest_prompt()).local_steps, 0)
        self.assertEqual(self.rig.settle()["stages"], {OTHER_PC: "AGENT"})
        self.rig.write_settings(SWITCH_ON)
        self.assertTrue(self.serve(make_guest_prompt("a ring")), self.read_engine())
        self.assertEqual(self.count_guests(), before + 1)


@unittest.skipUnless(sys.platform == "linux", "only Linux confines native reads")
class GuestReads(GuestScene):
    def run_patch(self, path):
        """Returns the events of the guest's patch, which opens a file with a native call."""
        patch = node("LaterPatch", model=["lora", 0], text=str(path))
        prompt = make_guest_prompt(patch=patch, sampler=make_sampler(model=["patch", 0]))
        self.comfyui.run(prompt, distorch_run_on=OTHER_PC)
        events = (event for event in self.comfyui.read_child_events() if event["kind"] == "opened")
        return [event["has_opened"] for event in events if event["path"] == str(path)]

    def test_a_job_reads_none_of_the_owners_files(self):
        (image := self.comfyui.output / "private.png").write_bytes(b"private")
        (preview := self.rig.models / "loras" / "preview.png").write_bytes(b"private")
        key = pathlib.Path(self.rig.cluster.dir, OTHER_PC, "node.key")
        for path in (image, preview, self.rig.settings_file, key):
            self.assertTrue(path.is_file(), path)
            self.assertEqual(self.run_patch(path), [False], path)
        self.assertEqual(self.run_patch(self.rig.root / "nodes.py"), [True])

    def test_the_running_guest_reads_a_new_model_in_the_owners_output_folder(self):
        before = self.count_guests()
        write_lora(saved := self.comfyui.output / "loras" / "saved.safetensors", seed=2)
        (self.rig.models / "loras" / saved.name).symlink_to(saved)
        lora = node("LoraLoaderModelOnly", model=["model", 0], lora_name=saved.name, strength_model=0.7)
        self.assertTrue(self.serve(make_guest_prompt(lora=lora)), self.read_engine())
        self.assertEqual(self.count_guests(), before)

    def test_an_embedding_reaches_the_guest(self):
        write_file(self.rig.models / "embeddings" / "ink.safetensors", {"emb_params": torch.ones(2)})
        shifted = node("ShiftByEmbedding", model=["lora", 0], latent=["latent", 0], text="embedding:ink")
        sampler = make_sampler(model=["lora", 0], latent_image=["shifted", 0], denoise=0.5)
        self.assertTrue(self.serve(make_guest_prompt(shifted=shifted, sampler=sampler)), self.read_engine())

    def test_a_failed_self_test_refuses_an_unlisted_class_without_a_failure(self):
        pack = self.rig.root / "custom_nodes" / "probe.py"
        original = pack.read_bytes()
        self.addCleanup(self.restart_with, pack, original)
        self.restart_with(pack, original + IGNORED_RULES)
        self.assertTrue(self.serve(make_guest_prompt()), self.read_engine())
        self.rig.plan(SURVEY_SECONDS)
        failures = self.rig.read_status()["failures"]
        self.assertEqual(self.run_patch(self.rig.root / "main.py"), [])
        self.assertIn("(LaterPatch) only on Linux", self.read_engine())
        self.assertEqual(self.rig.read_status()["failures"], failures)


class GuestWithAllNodes(GuestScene):
    PACKS = (pathlib.Path(__file__).parent / "packs" / "optional_settings",)

    @classmethod
    def setUpClass(cls):
        cls.enterClassContext(mock.patch.dict(os.environ, DISTORCH_AGENT_DIRECT_JOBS_ALL_NODES="true"))
        super().setUpClass()

    def test_a_guest_runs_a_packs_sampler(self):
        adapter = node("Adapter", model=["lora", 0], image=["photo", 0], habit="")
        sampler = make_sampler("AdaptedSampler", model=["adapter", 0])
        prompt = make_guest_prompt(photo=node("Photo", seed=1), adapter=adapter, sampler=sampler)
        self.assertTrue(self.serve(prompt), self.read_engine())

    def test_a_samplers_preview_reaches_the_history_with_the_users_workflow(self):
        prompt = make_guest_prompt(sampler=make_sampler("PreviewingSampler", model=["lora", 0], saves=False))
        before = self.count_forwards()
        result = self.comfyui.run(prompt, distorch_run_on=OTHER_PC, extra_pnginfo={"note": "mine"})
        self.assertEqual((result.local_steps, self.count_forwards()), (0, before), self.comfyui.read_log())
        ui = result.history["outputs"]["sampler"]
        self.assertEqual((ui["text"], [entry["type"] for entry in ui["previews"]]), (["sampled"], ["temp"]))
        (path,) = self.comfyui.folder.rglob(ui["previews"][0]["filename"])
        levels = (255 * result.values[0, 0, :3].movedim(0, -1).sigmoid()).byte()
        with Image.open(path) as image:
            self.assertEqual(list(image.tobytes()), levels.flatten().tolist())
            self.assertEqual((json.loads(image.info["prompt"]).keys(), image.info["note"]), (prompt.keys(), '"mine"'))

    def test_a_sampler_that_saves_a_file_runs_in_comfyui(self):
        self.addCleanup(self.comfyui.request, "/distorch/retry", {})
        prompt = make_guest_prompt(sampler=make_sampler("PreviewingSampler", model=["lora", 0], saves=True))
        self.comfyui.run(prompt, distorch_run_on=OTHER_PC)
        self.assertEqual(len(list(self.comfyui.output.glob("silent*"))), 1, self.comfyui.read_log())

    def test_a_file_that_a_guests_pack_lacks_must_be_missing_here_too(self):
        self.assertTrue(self.serve(make_guest_prompt(sampler=make_sampler("OptionalSampler", model=["lora", 0]))))
        settings = self.rig.root / "custom_nodes" / "optional_settings" / "settings"
        settings.mkdir()
        self.addCleanup(shutil.rmtree, settings)
        (settings / "config.json").touch()
        # Both PCs have one folder here. This node does not look again, as if its pack had kept the answer.
        prompt = make_guest_prompt(sampler=make_sampler("ListingSampler", model=["lora", 0]))
        self.assertEqual(self.comfyui.run(prompt, distorch_run_on=OTHER_PC).local_steps, STEPS)
        cause = f"optional_settings/settings/config.json, which {OTHER_PC} lacks"
        self.comfyui.wait_until("the log names the file", lambda: cause in self.comfyui.read_log())
        self.comfyui.request("/distorch/retry", {})

    def test_a_guest_runs_a_node_whose_class_lists_a_folder(self):
        prompt = make_guest_prompt(sampler=make_sampler("ListingSampler", model=["lora", 0]))
        self.assertTrue(self.serve(prompt), self.read_engine())


class GuestWithOwnModels(GuestScene):
    PACKS = (pathlib.Path(__file__).parent / "packs" / "preprocessors",)

    @classmethod
    def setUpClass(cls):
        cls.enterClassContext(mock.patch.dict(os.environ, DISTORCH_AGENT_DIRECT_JOBS_ALL_NODES="true"))
        super().setUpClass()
        ckpts = cls.rig.root / "custom_nodes" / "preprocessors" / "ckpts"
        for path in (ckpts / "common.pth", ckpts / "rare.pth", cls.rig.models / "upscale_models" / "face.pt"):
            path.parent.mkdir(exist_ok=True)
            torch.save({"shift": fractions.Fraction(2)}, path)

    def make_prompt(self, version):
        depth = node("Depth", samples=["latent", 0], version=version)
        sampler = make_sampler(model=["lora", 0], latent_image=["depth", 0], denoise=0.5)
        return make_guest_prompt(depth=depth, sampler=sampler)

    def run_chosen(self, prompt):
        result = self.comfyui.run(prompt, distorch_run_on=OTHER_PC)
        self.assertLess(measure_error(result.values, self.rig.alone.run(prompt).values), MAX_ROUNDING)
        return result

    def test_a_guest_runs_a_preprocessor_and_a_detector_with_its_own_files(self):
        prompt = self.make_prompt("common")
        prompt["kept"] = node("SaveLatent", samples=["sampler", 0], filename_prefix="kept")
        prompt["detect"] = node("Detect", samples=["kept", 0], model_name="face.pt")
        prompt["save"] = node("SaveLatent", samples=["detect", 0], filename_prefix="image")
        result = self.run_chosen(prompt)
        computed_here = result.select("depth") + result.select("detect")
        self.assertEqual((result.local_steps, computed_here), (0, []), self.comfyui.read_log())
        self.assertEqual(len(list(self.comfyui.output.glob("kept*"))), 1)

    def test_a_guest_that_lacks_a_preprocessors_model_still_samples(self):
        self.addCleanup(self.comfyui.request, "/distorch/retry", {})
        self.run_chosen(self.make_prompt("rare"))
        cause = "needs preprocessors/ckpts/attic/rare.pth, which that PC lacks. Copy it there"
        self.comfyui.wait_until("the log names the file", lambda: cause in self.comfyui.read_log())
        self.assertEqual(self.run_chosen(self.make_prompt("rare")).local_steps, 0, self.comfyui.read_log())


class GuestWithUnverifiedReads(GuestScene):
    """Each test leaves a guest that refuses all packs' nodes."""

    @classmethod
    def setUpClass(cls):
        cls.enterClassContext(mock.patch.dict(os.environ, DISTORCH_AGENT_DIRECT_JOBS_ALL_NODES="true"))
        super().setUpClass()

    def test_a_node_that_reads_a_file_of_that_pc_gives_comfyuis_image(self):
        (self.rig.root / "custom_nodes" / "settings.txt").write_text("abc", encoding="utf-8")
        for count, name in enumerate(("ConfiguredSampler", "LaterConfiguredSampler"), 1):
            prompt = make_guest_prompt(sampler=make_sampler(name, model=["lora", 0]))
            result = self.comfyui.run(prompt, distorch_run_on=OTHER_PC)
            self.assertLess(measure_error(result.values, self.rig.alone.run(prompt).values), MAX_ROUNDING)
            self.assertGreaterEqual(self.comfyui.read_log().count("may depend on settings.txt, which is not"), count)

    def test_a_guest_stops_at_a_node_that_reads_its_own_menus(self):
        prompt = make_guest_prompt(sampler=make_sampler("PickingSampler", model=["lora", 0]))
        self.comfyui.run(prompt, distorch_run_on=OTHER_PC)
        self.assertIn("may depend on the folder loras, which is not", self.comfyui.read_log())

    def test_a_guest_stops_at_a_search_for_a_model_that_the_job_does_not_name(self):
        prompt = make_guest_prompt(sampler=make_sampler("SearchingSampler", model=["lora", 0]))
        self.comfyui.run(prompt, distorch_run_on=OTHER_PC)
        self.assertIn("may depend on optional.safetensors, which is not", self.comfyui.read_log())


class GuestChanges(GuestScene):
    def test_a_starting_guest_sends_heartbeats(self):
        source = self.rig.root / "main.py"
        original = source.read_bytes()
        self.restart_with(source, b"while True:\n    pass\n")
        prompt_id = self.comfyui.submit(make_guest_prompt("a cross"), distorch_run_on=OTHER_PC)
        self.addCleanup(self.comfyui.wait_for_result, prompt_id)
        self.addCleanup(self.restart_with, source, original)
        self.comfyui.wait_until("a heartbeat has arrived", lambda: any(self.rig.plan(0.1)["starting_guests"].values()))

    def test_run_on_uses_the_guest(self):
        before = self.count_forwards()
        result = self.comfyui.run(make_guest_prompt("a ring"), distorch_run_on=OTHER_PC)
        self.assertIn(f"Made on {OTHER_PC} in", result.text)
        self.assertEqual((result.local_steps, self.count_forwards()), (0, before))

    def test_a_replaced_file_is_loaded_again(self):
        write_lora(self.rig.models / "loras" / LORA, seed=1)
        self.rig.warm_up(make_guest_prompt())
        self.rig.alone.request("/free", {"free_memory": True})
        self.assertTrue(self.serve(make_guest_prompt()), self.read_engine())

    @unittest.skipUnless(sys.platform == "linux", "only Linux can suspend the agent")
    def test_a_pc_that_is_silent_for_some_seconds_keeps_its_guest_and_its_job(self):
        guests = self.count_guests()
        prompt_id, gate = self.rig.begin_wait(make_guest_prompt(), 1)
        agent = self.rig.cluster.agents[OTHER_PC]
        agent.send_signal(signal.SIGSTOP)
        try:
            self.comfyui.wait_until(
                "the coordinator has lost the PC", lambda: OTHER_PC not in self.rig.cluster.list_ready()
            )
            self.rig.find_pcs()
        finally:
            agent.send_signal(signal.SIGCONT)
        self.comfyui.open_gate(gate)
        self.assertEqual(self.comfyui.wait_for_result(prompt_id).local_steps, 0, self.comfyui.read_log())
        self.comfyui.wait_until("the coordinator lists the PC", lambda: OTHER_PC in self.rig.cluster.list_ready())
        self.assertTrue(self.serve(make_guest_prompt()), self.read_engine())
        self.assertEqual(self.count_guests(), guests)

    def test_the_guest_returns_with_its_pc(self):
        self.rig.lose_other_pc()
        self.assertEqual(self.comfyui.run(make_guest_prompt()).local_steps, STEPS)
        self.rig.restart_other_pc()
        self.assertTrue(self.serve(make_guest_prompt()), self.read_engine())

    def test_another_pack_serves_unless_it_has_another_protocol(self):
        source = self.rig.root / "custom_nodes" / "distorch" / "workers" / "protocol" / "guest.py"
        original = source.read_bytes()
        source.with_name("leftover.py").write_bytes(original)
        self.addCleanup(self.restart_with, source, original)
        self.restart_with(source, b"# A later commit.\n" + original)
        self.assertTrue(self.serve(make_guest_prompt()), self.read_engine())
        self.restart_with(source, original + b"PROTOCOL_VERSION += 1\n")
        self.rig.run_queue([make_guest_prompt(), make_guest_prompt()])
        self.assertIn("too old or too new", self.read_engine())
