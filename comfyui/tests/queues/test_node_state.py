# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Costly nodes that read or change variables give ComfyUI's own results, with a real child and a real guest."""

import contextlib
import os
import re
from unittest import mock

from rig import Rig
from rig.scene import MAX_ROUNDING, STATEFUL_PACK, SharedRig, measure_error
from rig.workflows import find_seed, make_prompt, make_sampler, node


class Worker:
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.rig.warm_up(make_prompt())

    def setUp(self):
        self.log_start = len(self.comfyui.read_log())
        self.addCleanup(self.comfyui.request, "/distorch/retry", {})

    def read_log(self):
        return self.comfyui.read_log()[self.log_start :]

    def assert_tab_shows(self, pattern):
        def is_shown():
            return re.search(pattern, str(self.comfyui.request("/distorch/sidebar")["view"]))

        self.comfyui.wait_until(f"the tab shows {pattern}", is_shown)

    def assert_log_has(self, pattern):
        """The line about a miss may follow its prompt's end."""
        self.comfyui.wait_until(f"the log has {pattern}", lambda: re.search(pattern, self.read_log()))

    def configure(self, **fields):
        for comfyui in (self.comfyui, self.rig.alone):
            comfyui.request("/remembering", fields)

    def compare(self, prompt, **extra_data):
        """Requires the values of ComfyUI alone. Returns whether ComfyUI has sampled nothing."""
        result = self.comfyui.run(prompt, **extra_data)
        self.assertIn("execution_success", result.messages, self.read_log())
        self.assertLess(measure_error(result.values, self.rig.alone.run(prompt).values), MAX_ROUNDING, self.read_log())
        return result.local_steps == 0 and not result.select("forward")

    def send(self, sampler):
        """Runs a prompt with a sampler of a class on the other GPU. Returns whether ComfyUI has adopted it."""
        return self.compare(make_prompt(sampler=make_sampler(sampler)), distorch_run_on=self.rig.helper)

    def test_a_changed_setting_gives_comfyuis_image(self):
        self.assertTrue(self.send("BoostedSampler"), self.read_log())
        self.addCleanup(self.configure, boost=1.0)
        self.configure(boost=2.0)
        self.assertFalse(self.send("BoostedSampler"))
        self.assert_tab_shows(r"remembering.SETTINGS, which had another value for node \S+ \(BoostedSampler\)")

    def test_an_outdated_worker_restarts_and_serves_again(self):
        self.assertTrue(self.send("RefreshedSampler"), self.read_log())
        (self.rig.root / "custom_nodes" / "shift.txt").write_text("3", encoding="utf-8")
        self.configure()
        self.assertFalse(self.send("RefreshedSampler"))
        self.assertTrue(self.send("RefreshedSampler"), self.read_log())

    def test_a_worker_restarts_after_a_change_of_a_flag(self):
        self.assertTrue(self.send("KSampler"), self.read_log())
        for is_on in (True, False):
            self.configure(flags={"fp8_e5m2_text_enc": is_on})
            self.assertEqual([self.send("KSampler") for _ in range(2)], [False, True], self.read_log())
        self.assert_log_has("comfy.cli_args.args.fp8_e5m2_text_enc")

    def test_a_later_prompt_reads_the_tensor_that_an_adopted_node_has_stored(self):
        prompt = make_prompt(sampler=make_sampler("StoringSampler"))
        self.assertTrue(self.compare(prompt, distorch_run_on=self.rig.helper), self.read_log())
        stored = node("StoredLatent", seed=find_seed(prompt))
        self.compare({"stored": stored, "save": node("SaveLatent", samples=["stored", 0], filename_prefix="image")})


class Guest(Worker, SharedRig):
    @classmethod
    def start_rig(cls):
        cls.enterClassContext(mock.patch.dict(os.environ, DISTORCH_AGENT_DIRECT_JOBS_ALL_NODES="true"))
        return cls.enterClassContext(contextlib.closing(Rig([STATEFUL_PACK])))


class DirectChild(Worker, SharedRig):
    HAS_TWO_GPUS = True

    def test_a_history_has_all_messages(self):
        self.assertEqual([self.send("ChatSampler") for _ in range(2)], [False] * 2)
        self.assert_log_has("ComfyUI runs ChatSampler itself.*changes the variable remembering.HISTORY")
        self.assert_tab_shows(r"ChatSampler[^']*changes the variable remembering.HISTORY")
        prompt = make_prompt(sampler=make_sampler("ChatSampler"))  # Run on would now give it a split model.
        result = self.rig.run_queue([make_prompt(), prompt])[1]
        self.assertLess(measure_error(result.values, self.rig.alone.run(prompt).values), MAX_ROUNDING)

    def test_a_job_does_not_get_the_input_that_an_earlier_one_has_changed(self):
        for _ in range(2):
            prompt = make_prompt(sampler=make_sampler("TallyingSampler"))
            result = self.comfyui.run(prompt, distorch_run_on=self.rig.helper)
            self.assertEqual(result.local_steps, 0, self.read_log())
            plain = self.rig.alone.run(make_prompt(sampler=make_sampler(seed=find_seed(prompt))))
            self.assertLess(measure_error(result.values, plain.values + 1), MAX_ROUNDING)

    def test_the_tab_names_a_node_that_cannot_be_compared(self):
        for sampler, cause in (
            ("WordSampler", "uses the variable remembering.WORDS, which is too large"),
            ("ThreadSampler", "leaves a thread running"),
        ):
            with self.subTest(sampler):
                self.assertFalse(self.send(sampler))
                self.assert_tab_shows(f"{sampler}[^']*{cause}")

    def test_a_changed_constant_of_comfyui_gives_comfyuis_image(self):
        self.addCleanup(self.configure, axes=[16, 56, 56])
        self.configure(axes=[56, 56, 16])
        self.assertFalse(self.send("KSampler"))
        self.assert_log_has("comfy.local_flux.AXES")

    def test_a_node_continues_comfyuis_generators(self):
        for sampler in ("ContinuingSampler", "DrawingSampler"):
            with self.subTest(sampler):
                self.configure(seed=5)
                self.assertFalse(self.send(sampler))

    def test_a_cached_model_a_logger_a_progress_bar_and_a_lock_keep_the_gain(self):
        self.assertEqual([self.send("CachingSampler") for _ in range(2)], [True] * 2, self.read_log())
