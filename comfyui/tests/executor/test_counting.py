# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The forwards that several GPUs can divide: the planner's guess, and the count in ComfyUI."""

import functools
import unittest
from unittest import mock

import comfy.samplers
import prompts
import torch
from comfy import context_windows
from comfy.patcher_extension import WrappersMP
from prompts import node, plan_of, pure, sampler, unchanged

from comfyui.comfy_internals.host import call_cache, provenance
from comfyui.executor import counting
from comfyui.scheduler import events

CLASSES = {
    **dict.fromkeys(("Empty", "RepeatLatentBatch", "LatentBatch", "LatentFromBatch", "RebatchLatents"), pure("LATENT")),
    **dict.fromkeys(("BasicGuider", "CFGGuider", "DualCFGGuider"), pure("GUIDER")),
    "Windows": pure("MODEL"),
    **dict.fromkeys(("BasicScheduler", "ManualSigmas"), pure("SIGMAS")),
    "SplitSigmas": pure("SIGMAS", "SIGMAS"),
    "Settings": pure("FLOAT"),
}


class Guesses(unittest.TestCase):
    def guess(self, settings, /, **changes):
        inputs = {"latent_image": ["latent", 0], **dict(settings)}
        changes = {"three": node("Empty", batch_size=3), "latent": node("Empty", batch_size=1), **changes}
        with mock.patch.dict(prompts.CLASSES, CLASSES):
            return plan_of(unchanged(sampler=sampler(**inputs), **changes)).forwards_per_step

    def test_the_batch_is_followed_to_the_sampler(self):
        three = ["three", 0]
        for latent, expected in (
            (node("RepeatLatentBatch", samples=three, amount=2), 6),
            (node("LatentBatch", samples1=three, samples2=three), 6),
            (node("LatentFromBatch", samples=three, length=1), 1),
            (node("RebatchLatents", latents=three, batch_size=2), 2),
            (node("RebatchLatents", latents=three, batch_size=64), 3),
            (node("Empty", batch_size=1, start_image=three), 1),
        ):
            self.assertEqual(self.guess({"cfg": 3.0}, latent=latent), 2 * expected, latent)

    def test_guiders_have_their_own_conditions(self):
        for guider, expected in (
            (node("BasicGuider"), 1),
            (node("CFGGuider", cfg=1.0), 1),
            (node("CFGGuider", cfg=0.5), 2),
            (node("CFGGuider", cfg=["settings", 0]), 2),
            (node("DualCFGGuider", cfg_conds=3.0, cfg_cond2_negative=1.0), 2),
            (node("DualCFGGuider", cfg_conds=3.0, cfg_cond2_negative=2.0), 3),
        ):
            nodes = {"guider": guider, "settings": node("Settings", cfg=4.0)}
            self.assertEqual(self.guess({"guider": ["guider", 0]}, **nodes), expected, guider)
        self.assertEqual(self.guess({"cfg": 1.0, "sampler_name": "euler_cfg_pp"}), 2)

    def test_disabled_and_unrelated_nodes_do_not_count(self):
        nodes = {
            "off": node("CFGGuider", cfg=4.0),
            "on": node("BasicGuider"),
            "switch": node("ComfySwitchNode", switch=True, on_true=["on", 0], on_false=["off", 0]),
            "save": node("Save", images=["decode", 0], other=["three", 0], cfg=7.0),
        }
        self.assertEqual(self.guess({"guider": ["switch", 0]}, **nodes), 1)

    def test_a_schedule_may_be_typed_or_split(self):
        nodes = {
            "basic": node("BasicScheduler", steps=6),
            "typed": node("ManualSigmas", sigmas="0.909375, 0.725,.42 0"),
            "split": node("SplitSigmas", sigmas=["basic", 0], step=2),
        }
        for link, expected in ((["basic", 0], 6), (["typed", 0], 3), (["split", 0], 2), (["split", 1], 4)):
            with mock.patch.dict(prompts.CLASSES, CLASSES):
                self.assertEqual(plan_of(unchanged(sampler=sampler(sigmas=link), **nodes)).steps, expected, link)

    def test_a_pipe_may_carry_the_settings(self):
        self.assertEqual(self.guess({"pipe": ["pipe", 0]}, pipe=node("OtherPipe", cfg=4.0, batch_size=3)), 6)

    def test_context_windows_multiply(self):
        windows = node("Windows", model=["model", 0], context_length=81, context_overlap=30)
        for frames, expected in ((81, 2), (161, 6)):
            latent = node("Empty", length=frames)
            settings = {"model": ["windows", 0], "cfg": 5.0}
            self.assertEqual(self.guess(settings, windows=windows, latent=latent), expected)


class Counts(unittest.TestCase):
    def setUp(self):
        self.enterContext(mock.patch.object(comfy.samplers, "_calc_cond_batch", lambda _, conds, x, *rest: [x] * 3))
        self.counter = counting.Counter()

    def step(self, conditions, images, windows=None, **inner):
        conds = [[{"model_conds": {}}]] * conditions + [None]
        arguments = (None, conds, torch.zeros(images, 32), None, {"transformer_options": inner})
        with self.counter.counting():
            if windows is None:
                comfy.samplers.calc_cond_batch(*arguments)
            else:
                arguments[-1]["context_handler"] = windows
                execute = functools.partial(windows.execute, comfy.samplers._calc_cond_batch_outer)
                self.counter.count_step(execute, *arguments)

    def test_steps_are_counted_apart_and_the_main_kind_decides(self):
        self.assertEqual(self.counter.forwards_per_step, 0)
        for _ in range(3):  # Skip-layer guidance adds a call after each step's own.
            self.step(2, 3)
            self.step(1, 3)
        self.assertEqual(self.counter.forwards_per_step, 6)

    def test_a_patch_inside_the_model_makes_one_forward_of_both_conditions(self):
        self.step(2, 3, patches={"attn1_patch": [print]})
        self.counter.report(dispatcher := mock.Mock())
        dispatcher.post.assert_called_once_with(events.ForwardsCounted(per_step=1, conditions=2))

    def test_windows_count_unless_a_wrapper_would_see_their_rehearsal(self):
        for wrapper, expected in ((context_windows.add_window, 2), (call_cache.Call.run, 6)):
            wrappers = {WrappersMP.CALC_COND_BATCH: {"key": [wrapper]}}
            self.enterContext(mock.patch.object(comfy.samplers, "wrapped", lambda function, *_: function))
            self.counter = counting.Counter()
            self.step(2, 1, context_windows.IndexListContextHandler(), wrappers=wrappers)
            self.assertEqual(self.counter.forwards_per_step, expected)

    def test_unknown_arguments_fail_no_node_and_the_wrappers_are_not_foreign(self):
        with self.counter.counting():
            self.assertEqual(self.counter.count_window(str, 1), "1")
            self.assertEqual(self.counter.count_step(str, 1), "1")
        self.assertEqual(self.counter.forwards_per_step, 0)
        self.assertFalse(provenance.is_foreign(comfy.samplers.calc_cond_batch))
