# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Which nodes ComfyUI computes for a job, and how a job's failure in a data node changes later plans."""

import unittest

from prompts import node, plan_of, sampler, unchanged
from scripted import KERNEL_ERROR, SWITCH_ON, Script, node_error

from comfyui.scheduler import events
from comfyui.scheduler.queued import Held
from comfyui.workers.planning import data_nodes


class Videos(unittest.TestCase):
    def plan_with(self, socket, **inputs):
        """The saved file always has the video's sound."""
        encode = node("VAEEncode", pixels=["video", socket], vae=["vae", 0])
        save = node("Save", images=["decode", 0], audio=["video", 1])
        video = node("OtherVideo", **inputs)
        return plan_of(unchanged(video=video, encode=encode, sampler=sampler(latent_image=["encode", 0]), save=save))

    def test_a_child_loads_the_frames_and_needs_no_sound_that_is_only_saved(self):
        job = self.plan_with(0).find_job()
        self.assertEqual((job.inputs, job.shareable["video"]), ({}, {0}))

    def test_comfyui_loads_a_video_whose_sound_a_sampler_needs(self):
        job = self.plan_with(1).find_job()
        self.assertEqual((list(job.inputs), job.shareable["video"]), (["video"], {1}))

    def test_a_loader_runs_early_only_without_a_batch_or_a_url(self):
        self.assertEqual(
            [self.plan_with(0, **inputs).classes["video"].is_pure for inputs in ({}, {"batch": 1})], [True, False]
        )
        for inputs, expected in (
            ({"video": "clips/a.mp4"}, True),
            ({"video": "https://example.com/a.mp4"}, False),
            ({"video": ["path", 0]}, False),
            ({"video": "clips/a.mp4", "meta_batch": ["manager", 0]}, False),
        ):
            with self.subTest(inputs):
                self.assertIs(data_nodes.has_no_side_effect(node("VHS_LoadVideoPath", **inputs)), expected)


class OwnLoaders(unittest.TestCase):
    def test_checkpoints_with_an_image_encoder_move(self):
        for name in ("unCLIPCheckpointLoader", "ImageOnlyCheckpointLoader"):
            plan = plan_of(unchanged(model=node(name, ckpt_name="large.safetensors")))
            self.assertLessEqual({"model", "sampler", "decode"}, plan.split.nodes)
            self.assertIn("model", plan.split.moves)

    def test_comfyui_takes_the_jobs_encoding_of_an_image(self):
        """Its own would be rounded differently, so the sampling's key would differ."""
        loader = node("unCLIPCheckpointLoader", ckpt_name="large.safetensors")
        seen = node("CLIPVisionEncode", clip_vision=["model", 3])
        plan = plan_of(unchanged(model=loader, seen=seen, sampler=sampler(image=["seen", 0])))
        self.assertIn("seen", plan.find_job().adoptable)

    def test_a_worker_runs_a_large_audio_encoder_and_a_split_model_keeps_its_loader(self):
        encoder = node("AudioEncoderLoader", audio_encoder_name="large.safetensors")
        sound = node("AudioEncoderEncode", audio_encoder=["encoder", 0])
        plan = plan_of(unchanged(encoder=encoder, sound=sound, sampler=sampler(sound=["sound", 0])))
        self.assertIn("sound", plan.find_job().adoptable)
        self.assertEqual(("sampler" in plan.split.nodes, "encoder" in plan.split.moves), (True, False))

    def test_a_conditioning_with_gligen_is_no_data(self):
        box = node("GLIGENTextBoxApply", conditioning_to=["text", 0], gligen_textbox_model=["gligen", 0])
        gligen = node("GLIGENLoader", gligen_name="box.safetensors")
        plan = plan_of(unchanged(gligen=gligen, box=box, sampler=sampler(positive=["box", 0])))
        self.assertEqual(("box" in plan.shareable, ("box", 0) in plan.objects), (False, True))

    def test_a_loader_may_have_an_input_called_name(self):
        loader = node("ModelPatchLoader", name="patch.safetensors")
        patch = node("ApplyPatch", model=["model", 0], patch=["file", 0])
        plan = plan_of(unchanged(file=loader, patch=patch, sampler=sampler(model=["patch", 0])))
        self.assertEqual(plan.find_job().users_loaders["file"], loader)


class Failures(Script):
    SETTINGS = SWITCH_ON

    def make(self, seed, key):
        return self.prompt(
            seed, upload=node("OtherUpload", key=key), sampler=sampler(seed=seed, latent_image=["upload", 0])
        )

    def fail_job(self, keys, failure=None, failed_node="upload"):
        """Begins a prompt with the upload "canvas", and fails the first job of the prompts behind it."""
        self.enqueue([self.make(seed, key) for seed, key in enumerate(keys, 1)])
        self.begin(self.make(0, "canvas"), pending=["upload"])
        self.tick()
        self.make_ready()
        self.end_job(failure or node_error("it has no such upload"), failed_node)

    def test_the_job_starts_again_when_the_running_prompt_has_the_output(self):
        self.fail_job(["canvas"])
        self.assertIsNone(self.job)
        digest = self.state.running.item.plan.digests["upload"]
        self.report(events.OutputsHeld({digest: Held([["latent"]], frozenset([0]))}))
        self.assertEqual((self.job.item.id, self.job.cut.sent), ("1", ["upload"]))
        self.assertIn("node upload (OtherUpload) fails", str(self.job.own_plan.inputs["upload"]))

    def test_another_upload_gets_no_failing_job_and_the_tab_names_the_list(self):
        self.fail_job(["second", "third"])
        self.assertEqual(len(self.list_sent()), 1)
        self.assertIn("add the line OtherUpload to distorch-lookahead.txt", self.read_tab()["note"])

    def test_other_failures_change_no_plan(self):
        for arguments in ({"failed_node": "sampler"}, {"failed_node": "model"}, {"failure": KERNEL_ERROR}):
            with self.subTest(arguments):
                self.setUp()
                self.fail_job(["canvas"], **arguments)
                self.assertEqual(self.state.window[0].plan.input_sockets, {})

    def test_a_child_tries_again_after_the_node_has_failed_in_comfyui_too_or_on_request(self):
        for reset in (lambda: self.end(is_success=False), lambda: self.post(events.RetryRequested())):
            self.setUp()
            self.fail_job(["canvas"])
            self.assertEqual(list(self.state.window[0].plan.input_sockets), ["upload"])
            reset()
            self.tick()
            self.assertEqual(self.state.window[0].plan.input_sockets, {})
