# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""ComfyUI's own model and a real child share the steps of a single prompt."""

import itertools
import os
import signal
import unittest

import script
from rig import NEW_SETUP, Rig
from rig.scene import MAX_ROUNDING, SharedRig, measure_error
from rig.workflows import LORA, MODEL, STEPS, find_seed, make_prompt, make_sampler, node


def make_guided_prompt(model="lora", **nodes):
    lora = node("LoraLoaderModelOnly", model=["model", 0], lora_name=LORA, strength_model=0.7)
    sampler = make_sampler(model=[model, 0], cfg=3.0, negative=["bad", 0], sampler_name="euler_ancestral")
    return make_prompt(**{"lora": lora, "sampler": sampler, "bad": node("Text", text="a square"), **nodes})


class Partner:
    """The partner counts as an unequal GPU, so the first step waits for it."""

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.rig.warm_up(make_guided_prompt())
        cls.rig.write_settings(NEW_SETUP)
        cls.comfyui.request("/probe/share-single-images", {"is_on": False})

    def setUp(self):
        self.comfyui.request("/probe/share-steps", {"is_equal": False})
        self.rig.settle()

    def list_gpus(self, result):
        self.assertIn("execution_success", result.messages, self.comfyui.read_log())
        return [gpu for sampler in result.history["distorch"]["samplers"].values() for gpu in sampler["gpus"]]

    def assert_like_alone(self, prompt, result):
        self.assertLess(measure_error(result.values, self.rig.alone.run(prompt).values), MAX_ROUNDING)

    def test_each_gpu_computes_one_condition_and_a_picked_image_is_shared_again(self):
        prompt = make_guided_prompt()
        first = self.comfyui.run(prompt)
        self.assertEqual(self.list_gpus(first), ["this GPU", self.rig.helper], self.comfyui.read_log())
        self.assertEqual((first.local_steps, first.history["distorch"]["warning"]), (STEPS, ""))
        self.assertIn("this GPU 50 %", self.comfyui.request("/distorch/sidebar")["image"]["detail"])
        self.assertRegex(first.text, rf"Made on this GPU and {self.rig.helper} in ")
        self.assertEqual(self.rig.read_status()["records"][-1]["gpus"], self.list_gpus(first))
        self.assert_like_alone(prompt, first)
        self.comfyui.request("/probe/share-steps", {"is_equal": None})
        self.assertEqual(self.list_gpus(self.comfyui.run(make_guided_prompt())), ["this GPU"])
        again = self.comfyui.run(prompt)
        self.assertEqual(self.list_gpus(again), ["this GPU", self.rig.helper], self.comfyui.read_log())
        self.assertTrue(again.values.equal(first.values))

    def test_an_idle_child_loads_the_model_that_the_user_has_chosen(self):
        loader = node("UNETLoader", unet_name=MODEL, weight_dtype="fp8_e4m3fn")
        # Earlier tests may look like Run (Instant), so the child may sample the open prompt. Run has another seed.
        opened, prompt = (make_guided_prompt("model", loader=loader) for _ in range(2))
        before = self.count_loads()
        self.comfyui.request("/distorch/next", {"prompt": opened})
        self.addCleanup(self.comfyui.request, "/distorch/next", {})
        self.comfyui.wait_until("the child has loaded", lambda: self.rig.plan(0.5) and self.count_loads() > before)
        self.rig.settle()
        self.assertEqual(
            self.list_gpus(self.comfyui.run(prompt)), ["this GPU", self.rig.helper], self.comfyui.read_log()
        )
        self.assertEqual(self.count_loads(), before + 1)

    def count_loads(self):
        return sum(event["kind"] == "load" for event in self.comfyui.read_child_events())


class Guest(Partner, SharedRig):
    def test_an_equal_gpu_that_joins_late_causes_a_warning_only_with_another_runtime(self):
        for fields in ({}, {"runtime": "another PyTorch"}):
            self.comfyui.request("/probe/share-steps", {"is_equal": True, "joins_late": True, **fields})
            result = self.comfyui.run(make_guided_prompt())
            self.assertEqual(self.list_gpus(result), ["this GPU", self.rig.helper], self.comfyui.read_log())
            self.assertEqual("may not repeat" in result.history["distorch"]["warning"], bool(fields))


class DirectChild(Partner, SharedRig):
    HAS_TWO_GPUS = True

    def test_a_child_survives_a_cancelled_load_before_run(self):
        loader = node("UNETLoader", unet_name=MODEL, weight_dtype="fp8_e5m2")
        crashes = self.comfyui.read_log().count("crashes")
        gate = self.comfyui.close_gate("child", script.LOAD)
        self.addCleanup(self.comfyui.request, "/distorch/next", {})
        self.comfyui.request("/distorch/next", {"prompt": make_guided_prompt("model", loader=loader)})
        self.comfyui.wait_until("the child loads", lambda: self.rig.plan(0.5) and self.has_reached(gate))
        self.comfyui.request("/distorch/next", {})
        self.comfyui.request("/free", {"unload_models": True})
        self.rig.settle()
        self.comfyui.open_gate(gate)
        self.assertEqual(self.comfyui.read_log().count("crashes"), crashes, self.comfyui.read_log())

    def has_reached(self, gate):
        return any(event.get("name") == gate.name for event in self.comfyui.read_child_events())

    def test_both_samplers_of_a_prompt_are_shared(self):
        second = make_sampler(model=["lora", 0], cfg=2.0, negative=["bad", 0], latent_image=["sampler", 0], denoise=0.5)
        prompt = make_guided_prompt(
            second=second, save=node("SaveLatent", samples=["second", 0], filename_prefix="image")
        )
        result = self.comfyui.run(prompt)
        self.assertEqual(self.list_gpus(result), 2 * ["this GPU", self.rig.helper], self.comfyui.read_log())
        self.assert_like_alone(prompt, result)

    def test_a_workflow_that_only_shares_its_steps_gets_a_spot_check(self):
        def count_passes():
            return self.comfyui.read_log().count("passed the automatic check")

        before = count_passes()
        sampler = make_sampler(model=["lora", 0], cfg=3.0, negative=["bad", 0], sampler_name="heun")
        result = self.comfyui.run(make_guided_prompt(sampler=sampler))
        self.assertEqual(self.list_gpus(result), ["this GPU", self.rig.helper], self.comfyui.read_log())
        self.comfyui.wait_until("the partner is checked", lambda: self.rig.plan(0.5) and count_passes() > before)

    def test_a_packs_lora_loader_is_shared(self):
        prompt = make_guided_prompt(lora=node("LoraStack", model=["model", 0], lora_name=LORA, strength_model=0.6))
        result = self.comfyui.run(prompt)
        self.assertEqual(self.list_gpus(result), ["this GPU", self.rig.helper], self.comfyui.read_log())
        self.assert_like_alone(prompt, result)

    def test_cancel_during_a_step_frees_the_child(self):
        prompt = make_guided_prompt()
        gate = self.comfyui.close_gate("parent", find_seed(prompt), 1)
        prompt_id = self.comfyui.submit(prompt)
        self.comfyui.wait_at_gate(gate)
        self.comfyui.request("/interrupt", {})
        self.assertIn("execution_interrupted", self.comfyui.wait_for_result(prompt_id).messages)
        self.comfyui.open_gate(gate)
        self.assertEqual(self.rig.settle()["jobs"], 0)
        self.assertEqual(self.list_gpus(self.comfyui.run(make_guided_prompt())), ["this GPU", self.rig.helper])

    def test_comfyui_computes_the_rows_of_a_lost_child_and_warns(self):
        prompt = make_guided_prompt()
        gate = self.comfyui.close_gate("parent", find_seed(prompt), 1)
        prompt_id = self.comfyui.submit(prompt)
        self.comfyui.wait_at_gate(gate)
        (pid,) = {event["pid"] for event in self.comfyui.read_child_events() if event["kind"] == "load"}
        os.kill(pid, signal.SIGTERM)
        self.comfyui.open_gate(gate)
        result = self.comfyui.wait_for_result(prompt_id)
        self.assertIn("may not repeat", result.history["distorch"]["warning"])
        self.assert_like_alone(prompt, result)


def add_detailer(prompt, **inputs):
    links = {"negative": ["bad", 0], "latent_image": ["sampler", 0], "detector": ["detector", 0]}
    settings = {"cfg": 3.0, "denoise": 0.5, "faces": 1, "side": 8, "habit": ""}
    return {
        **prompt,
        "detector": node("LoadDetector"),
        "detailer": make_sampler("Detailer", **{**links, **settings, **inputs}),
        "save": node("SaveLatent", samples=["detailer", 0], filename_prefix="image"),
    }


class PacksNodes(SharedRig):
    """The partner counts as an unequal GPU, so each sampling's first step waits for it."""

    HAS_TWO_GPUS = True
    ALONE = ["this GPU"]
    list_gpus = Partner.list_gpus
    assert_like_alone = Partner.assert_like_alone

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.rig.warm_up(make_guided_prompt())
        cls.rig.write_settings(NEW_SETUP)
        cls.comfyui.request("/probe/share-single-images", {"is_on": False})
        cls.addClassCleanup(cls.comfyui.request, "/free", {"free_memory": True})

    def setUp(self):
        self.comfyui.request("/probe/share-steps", {"is_equal": False})
        self.comfyui.request("/distorch/retry", {})
        self.rig.settle()
        self.both = ["this GPU", self.rig.helper]

    def assert_runs_on(self, prompt, gpus, note="", warning=""):
        """gpus are those of all samplers in their order."""
        start = len(self.comfyui.read_log())
        result = self.comfyui.run(prompt)
        self.assertEqual(self.list_gpus(result), gpus, self.comfyui.read_log()[start:])
        found = result.history["distorch"]["warning"]
        self.assertTrue(warning in found if warning else not found, found)
        self.assertIn(note, self.rig.read_status()["note"])
        self.assert_like_alone(prompt, result)
        if "patch" in prompt:
            self.rig.settle()  # The partner may finish a trial after the prompt.

    def test_twelve_faces_are_shared_and_so_is_the_next_run(self):
        self.assert_runs_on(add_detailer(make_guided_prompt(), faces=12, steps=2), 2 * self.both)
        self.assert_runs_on(add_detailer(make_guided_prompt()), 2 * self.both)

    def test_no_face_and_small_tiles_leave_the_first_sampler_its_partner(self):
        for inputs, note in (
            ({"faces": 0}, "node detailer (Detailer) has not called ComfyUI's sampler"),
            ({"faces": 64, "side": 4, "steps": 1}, "node detailer (Detailer) samples fewer than"),
        ):
            self.assert_runs_on(add_detailer(make_guided_prompt(), **inputs), self.both + self.ALONE, note)

    def test_a_detailer_that_changes_its_model_samples_in_comfyui(self):
        for habit in ("lora", "module"):
            prompt = add_detailer(make_guided_prompt(), habit=habit)
            self.assert_runs_on(prompt, self.both + self.ALONE, "node detailer (Detailer) loads or changes a model")

    def test_a_packs_own_loop_stays_in_comfyui(self):
        prompt = make_guided_prompt(sampler=make_sampler("LoopingSampler", cfg=3.0, negative=["bad", 0]))
        self.assert_runs_on(prompt, self.ALONE, "node sampler (LoopingSampler) samples with another pack's")
        self.assertIn("Choose another sampler", self.rig.read_status()["records"][-1]["reason"])

    def test_the_steps_after_a_callback_has_changed_the_model_stay_in_comfyui(self):
        prompt = make_guided_prompt(sampler=make_sampler("PaddingSampler", cfg=3.0, negative=["bad", 0]))
        self.assert_runs_on(prompt, self.both)

    def test_a_detailers_patch_is_tried_on_the_second_face_of_one_size(self):
        def make_faces(count, side):
            return add_detailer(self.make_patched_prompt("faces"), model=["patch", 0], faces=count, side=side)

        self.comfyui.request("/probe/share-steps", {"is_equal": False, "min_pixels": 0})
        self.assert_runs_on(make_faces(2, 8), 2 * self.ALONE)
        self.assert_runs_on(make_faces(2, 6), self.both + self.ALONE)
        self.assert_runs_on(make_faces(2, 6), 2 * self.both)

    def test_an_unlisted_loader_and_a_pipe_are_shared(self):
        settings = {"unet_name": MODEL, "weight_dtype": "default"}
        self.assert_runs_on(make_guided_prompt(loader=node("UnlistedLoader", **settings)), self.both)
        image = self.comfyui.request("/distorch/sidebar")["image"]
        self.assertGreater(image["estimated_alone_seconds"], 0, "ComfyUI alone has never run this workflow")
        sampler = make_sampler("PipeSampler", cfg=3.0, negative=["bad", 0], pipe=["loader", 0])
        del sampler["inputs"]["model"]
        prompt = make_guided_prompt(loader=node("PipeLoader", **settings), sampler=sampler)
        del prompt["model"], prompt["lora"]
        self.assert_runs_on(prompt, self.both)

    def make_patched_prompt(self, habit="", model="lora"):
        return make_guided_prompt("patch", patch=node("RowPatch", model=[model, 0], habit=habit))

    def test_a_patch_with_independent_rows_is_shared_after_its_stored_trial(self):
        self.assert_runs_on(self.make_patched_prompt(), self.ALONE, "node patch (RowPatch) patches the model")
        self.assert_runs_on(self.make_patched_prompt(), self.both)
        self.comfyui.request("/probe/share-steps", {"is_equal": False, "restarts_trials": True})
        self.assert_runs_on(self.make_patched_prompt(), self.both)
        longer = self.make_patched_prompt()
        longer["sampler"]["inputs"]["steps"] += 1
        self.assert_runs_on(longer, self.ALONE, "node patch (RowPatch) patches the model")
        self.comfyui.request("/probe/share-steps", {"is_equal": False, "pack_digest": "of an update"})
        self.assert_runs_on(self.make_patched_prompt(), self.ALONE, "node patch (RowPatch) patches the model")

    def test_a_trial_with_equal_texts_does_not_hold_for_different_ones(self):
        for gpus in (self.ALONE, self.both):
            prompt = self.make_patched_prompt("only mixes")
            prompt["bad"] = prompt[prompt["sampler"]["inputs"]["positive"][0]]
            self.assert_runs_on(prompt, gpus)
        for note in ("", "gives another result"):
            self.assert_runs_on(self.make_patched_prompt("only mixes"), self.ALONE, note)

    def test_a_variable_that_only_the_last_step_reads_is_compared_after_the_trial(self):
        def make_offset_prompt(value):
            prompt = {
                **self.make_patched_prompt("offset"),
                "set": node("SetOffset", samples=["latent", 0], value=value),
            }
            prompt["sampler"]["inputs"]["latent_image"] = ["set", 0]
            return prompt

        self.assert_runs_on(make_offset_prompt(0.0), self.ALONE)
        self.comfyui.run(make_offset_prompt(0.0))  # It tries the last step again if that verdict was late.
        self.rig.settle()
        self.assert_runs_on(make_offset_prompt(0.0), self.both)
        self.assert_runs_on(make_offset_prompt(1.0), self.both, "OFFSET", warning="may not repeat")
        self.comfyui.run(make_offset_prompt(0.0))

    def test_a_sampler_without_steps_leaves_the_next_one_its_partner(self):
        prompt = add_detailer(make_guided_prompt(sampler=make_sampler(steps=0)))
        self.assert_runs_on(prompt, self.ALONE + self.both)

    def test_a_partner_that_joins_after_the_prompt_still_finishes_the_trial(self):
        self.assert_runs_on(make_guided_prompt(), self.both)
        self.rig.settle()
        pid = [event["pid"] for event in self.comfyui.read_child_events() if event["kind"] == "load"][-1]
        os.kill(pid, signal.SIGSTOP)
        try:
            for _ in range(2):
                self.assertEqual(self.list_gpus(self.comfyui.run(self.make_patched_prompt("late"))), self.ALONE)
        finally:
            os.kill(pid, signal.SIGCONT)
        self.rig.settle()
        self.assert_runs_on(self.make_patched_prompt("late"), self.both)

    def test_a_patch_that_mixes_rows_or_keeps_state_in_its_last_step_is_never_shared(self):
        for habit, note in {
            "mixes": "node patch (RowPatch) gives another result if a step is divided. Bypass it",
            "closure": "node patch (RowPatch) keeps values",
            "layer": "node patch (RowPatch) keeps values",
            "variable": "CALLS",
            "assignment": "last_output",
            "module": "node patch (RowPatch) keeps values",
        }.items():
            with self.subTest(habit):
                for expected in ("", note):  # The verdict on the last step may arrive after the first Run.
                    self.assert_runs_on(self.make_patched_prompt(habit), self.ALONE, expected)


def make_large_prompt(**nodes):
    """It has no guidance, and the fewest tokens that are divided in the rig."""
    latent = node("EmptySD3LatentImage", width=256, height=256, batch_size=1)
    return make_prompt(**{"latent": latent, "sampler": make_sampler(steps=3), **nodes})


class Tokens(SharedRig):
    HAS_TWO_GPUS = True
    list_gpus = Partner.list_gpus
    assert_like_alone = Partner.assert_like_alone

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.rig.warm_up(make_prompt())
        cls.rig.write_settings(NEW_SETUP)

    def setUp(self):
        self.comfyui.request("/probe/restore", {})
        self.comfyui.request("/probe/share-single-images", {"is_on": False})
        self.share()
        self.comfyui.request("/distorch/retry", {})
        self.rig.settle()
        self.both = ["this GPU", self.rig.helper]

    def share(self, **fields):
        self.comfyui.request("/probe/share-steps", {"is_equal": True, "divides_tokens": True, **fields})

    def assert_stays(self, prompt, sentence):
        result = self.comfyui.run(prompt)
        self.assertEqual((self.list_gpus(result), result.history["distorch"]["warning"]), (["this GPU"], ""))
        self.assertTrue(result.values.equal(self.rig.alone.run(prompt).values))
        self.assertIn(sentence, self.rig.read_status()["note"])

    def test_both_gpus_compute_each_forward_and_a_picked_image_is_divided_again(self):
        prompt = make_large_prompt()
        first = self.comfyui.run(prompt)
        self.assertEqual(self.list_gpus(first), self.both, self.comfyui.read_log())
        self.assertEqual(first.history["distorch"]["warning"], "")
        self.assert_like_alone(prompt, first)
        self.comfyui.request("/probe/share-steps", {"is_equal": None})
        self.assertEqual(self.list_gpus(self.comfyui.run(make_prompt())), ["this GPU"])
        again = self.comfyui.run(prompt)
        self.assertEqual(self.list_gpus(again), self.both, self.comfyui.read_log())
        self.assertTrue(again.values.equal(first.values))

    def test_an_idle_child_repeats_a_divided_step_whole_although_it_has_passed_with_that_workflow(self):
        def await_pass(before):
            self.comfyui.wait_until("the child is checked", lambda: self.rig.plan(0.5) and count_passes() > before)

        def count_passes():
            return self.comfyui.read_log().count("passed the automatic check")

        for is_equal in (None, True):
            self.share(is_equal=is_equal)
            before = count_passes()
            self.comfyui.run(make_large_prompt(sampler=make_sampler(steps=2, sampler_name="euler_ancestral")))
            await_pass(before)

    def test_a_wrong_division_is_turned_off_and_names_its_image_but_excludes_no_gpu(self):
        def make_own_prompt():
            return make_large_prompt(model=node("UNETLoader", unet_name=MODEL, weight_dtype="fp8_e4m3fn_fast"))

        def read_check():
            return self.rig.plan(0.5)["status"]["checks"][0]

        self.comfyui.request("/probe/spoil-divided-forwards", {})
        wrong = self.comfyui.run(first := make_own_prompt())
        self.assertEqual(self.list_gpus(wrong), self.both, self.comfyui.read_log())
        sentence = f"These divided results may be wrong: {wrong.files[0]['filename']}."
        self.comfyui.wait_until("the check names the image", lambda: sentence in read_check()["lines"])
        self.addCleanup(self.comfyui.request, "/distorch/check-status", {"pc": self.rig.helper, "action": "again"})
        self.assert_like_alone(first, self.comfyui.run(first))  # ComfyUI's cache has lost the wrong result.
        self.assert_stays(make_own_prompt(), "a divided step has differed from the whole one")
        self.comfyui.request("/probe/spoil-divided-forwards", {"factor": 1})  # The next workflow is checked too.
        self.comfyui.request("/distorch/retry", {})
        self.assertEqual(self.list_gpus(self.comfyui.run(make_large_prompt())), self.both, self.comfyui.read_log())

    def time_steps(self, whole_seconds, seconds, **fields):
        fields.update(whole_seconds=whole_seconds, seconds=seconds)
        self.comfyui.request("/probe/time-divided-steps", fields)

    def count_divided_steps(self, seconds, **fields):
        """seconds has the time of each step if it is divided. A whole one takes an hour."""
        self.time_steps(3600, seconds, **fields)
        prompt = make_large_prompt(sampler=make_sampler(steps=len(seconds)))
        start = len(self.comfyui.read_events())
        result = self.comfyui.run(prompt)
        self.assertEqual((self.list_gpus(result), result.local_steps), (self.both, len(seconds)))
        self.assert_like_alone(prompt, result)
        count = sum(event["kind"] == "divided step" for event in self.comfyui.read_events()[start:])
        self.assertEqual("may not repeat" in result.history["distorch"]["warning"], count < len(seconds))
        return count

    def test_first_steps_that_are_no_faster_than_whole_ones_leave_the_rest_undivided(self):
        self.assertEqual(self.count_divided_steps([3600] * 5), 3)
        self.assertIn("ComfyUI is faster than waiting", self.rig.read_status()["note"])

    def test_a_slow_controlnet_does_not_end_the_division(self):
        self.assertEqual(self.count_divided_steps([4000] * 5, undivided_seconds=2000), 5)

    def test_a_game_ends_the_division_but_loading_and_one_slow_step_do_not(self):
        self.assertEqual(self.count_divided_steps([9000, 5000, 2000, 5000, 5000, 5000]), 5)

    def test_a_member_without_memory_costs_only_the_repeat_of_that_step(self):
        for process in ("parent", "child"):
            self.setUp()
            prompt = make_large_prompt()
            gate = self.comfyui.close_gate("parent", find_seed(prompt), 1)
            prompt_id = self.comfyui.submit(prompt)
            self.comfyui.wait_at_gate(gate)
            (fault := self.comfyui.gates / f"{process}-block").write_text(script.OUT_OF_MEMORY)
            self.addCleanup(fault.unlink, missing_ok=True)
            self.comfyui.open_gate(gate)
            result = self.comfyui.wait_for_result(prompt_id)
            fault.unlink()
            self.assertEqual((self.list_gpus(result), result.local_steps), (self.both, 3), process)
            self.assertIn("may not repeat", result.history["distorch"]["warning"])
            self.assert_like_alone(prompt, result)

    def test_a_slow_division_leaves_comfyuis_own_result(self):
        self.share(min_speedup=1000)
        latent = node("EmptySD3LatentImage", width=272, height=256, batch_size=1)  # No block check has passed for it.
        self.assert_stays(make_large_prompt(latent=latent), "a divided block was not faster")
        self.assertIn("was not faster", "".join(self.rig.read_status()["returned"]), "the tab offers a retry with this")

    def test_a_packs_patch_leaves_comfyuis_own_result(self):
        self.addCleanup(self.comfyui.request, "/free", {"free_memory": True})
        patch = node("RowPatch", model=["model", 0], habit="")
        prompt = make_large_prompt(patch=patch, sampler=make_sampler(steps=2, model=["patch", 0]))
        self.assert_stays(prompt, "node patch (RowPatch) may need all parts of a step on one GPU")

    def test_too_few_tokens_leave_comfyuis_own_result(self):
        self.assert_stays(make_prompt(), "node sampler (KSampler) samples fewer than 512 × 512 pixels")

    def test_a_sampler_with_few_tokens_leaves_the_next_one_its_team(self):
        prompt = make_large_prompt(
            small=node("EmptySD3LatentImage", width=64, height=64, batch_size=1),
            first=make_sampler(latent_image=["small", 0]),
            number=node("Scribble", samples=["first", 0]),
            sampler=make_sampler(steps=3, denoise=["number", 0]),
        )
        result = self.comfyui.run(prompt)
        self.assertEqual(self.list_gpus(result), ["this GPU", *self.both], self.comfyui.read_log())

    def test_each_face_of_a_detailer_is_divided(self):
        prompt = add_detailer(make_large_prompt(), faces=2, side=32, steps=2, cfg=1.0, negative=["text", 0])
        result = self.comfyui.run(prompt)
        self.assertEqual((self.list_gpus(result), result.history["distorch"]["warning"]), (2 * self.both, ""))
        self.assert_like_alone(prompt, result)

    def test_a_child_that_joins_late_causes_a_warning(self):
        self.share(joins_late=True)
        result = self.comfyui.run(make_large_prompt())
        self.assertEqual(self.list_gpus(result), self.both, self.comfyui.read_log())
        self.assertIn("may not repeat", result.history["distorch"]["warning"])

    def test_a_prompt_that_is_queued_meanwhile_leaves_the_team_together(self):
        prompt, later = make_large_prompt(), make_prompt()
        gate = self.comfyui.close_gate("parent", find_seed(prompt), 1)
        first_id = self.comfyui.submit(prompt)
        self.comfyui.wait_at_gate(gate)
        later_id = self.comfyui.submit(later)
        self.rig.plan(0.5)
        self.comfyui.open_gate(gate)
        first = self.comfyui.wait_for_result(first_id)
        self.assertEqual((self.list_gpus(first), first.history["distorch"]["warning"]), (self.both, ""))
        self.assert_like_alone(later, self.comfyui.wait_for_result(later_id))

    def stop_child_during(self, prompt):
        """Freezes the child after the first step. Returns the prompt's id and the child's."""
        gate = self.comfyui.close_gate("parent", find_seed(prompt), 1)
        prompt_id = self.comfyui.submit(prompt)
        self.comfyui.wait_at_gate(gate)
        pid = [event["pid"] for event in self.comfyui.read_child_events() if event["kind"] == "load"][-1]
        os.kill(pid, signal.SIGSTOP)
        self.comfyui.open_gate(gate)
        return prompt_id, pid

    def test_cancel_during_an_exchange_frees_the_child(self):
        prompt_id, pid = self.stop_child_during(make_large_prompt())
        try:
            self.comfyui.request("/interrupt", {})
            self.assertIn("execution_interrupted", self.comfyui.wait_for_result(prompt_id).messages)
        finally:
            os.kill(pid, signal.SIGCONT)
        self.assertEqual(self.rig.settle()["jobs"], 0)
        self.assertEqual(self.list_gpus(self.comfyui.run(make_large_prompt())), self.both, self.comfyui.read_log())

    def test_with_a_frozen_child_comfyui_repeats_only_that_step(self):
        self.time_steps(0, [0] * 3)
        prompt = make_large_prompt()
        prompt_id, pid = self.stop_child_during(prompt)
        try:
            result = self.comfyui.wait_for_result(prompt_id)
        finally:
            os.kill(pid, signal.SIGCONT)
        self.assertEqual((self.list_gpus(result), result.local_steps), (self.both, 3))
        self.assertIn("ComfyUI is faster than waiting", self.rig.read_status()["note"])
        self.assert_like_alone(prompt, result)

    def test_with_a_lost_child_comfyui_repeats_only_that_step(self):
        prompt = make_large_prompt()
        prompt_id, pid = self.stop_child_during(prompt)
        os.kill(pid, signal.SIGKILL)
        result = self.comfyui.wait_for_result(prompt_id)
        self.assertEqual((self.list_gpus(result), result.local_steps), (self.both, 3))
        self.assertIn("may not repeat", result.history["distorch"]["warning"])
        self.assert_like_alone(prompt, result)


class FourGPUs(unittest.TestCase):
    """ComfyUI and den/cuda:1 are the first pair. den/cuda:2, which is GPU-third, leads the second one."""

    NAMES = ["this GPU", *(f"den/cuda:{index}" for index in (1, 2, 3))]
    list_gpus = Partner.list_gpus
    assert_like_alone = Partner.assert_like_alone
    assert_stays = Tokens.assert_stays
    time_steps = Tokens.time_steps

    @classmethod
    def setUpClass(cls):
        cls.rig = Rig(settings=NEW_SETUP, has_two_gpus=True, variables={"RIG_GPU_COUNT": "4"})
        cls.addClassCleanup(cls.rig.close)
        cls.comfyui = cls.rig.comfyui
        cls.widths = itertools.count(544, 16)

    def setUp(self):
        self.comfyui.request("/probe/restore", {})
        self.comfyui.request("/probe/share-single-images", {"is_on": False})
        self.share(2)
        self.rig.wait_for_status("all GPUs are listed", lambda status: status["other_pcs"] == self.NAMES[1:])
        self.comfyui.request("/distorch/retry", {})
        self.rig.settle()

    def share(self, group_count, **fields):
        self.comfyui.request("/probe/share-steps", {"is_equal": True, "group_count": group_count, **fields})

    def make_prompt(self, steps=2, width=512, batch_size=1, **nodes):
        latent = node("EmptySD3LatentImage", width=width, height=512, batch_size=batch_size)
        prompt = make_guided_prompt(latent=latent, **nodes)
        prompt["sampler"]["inputs"]["steps"] = steps
        return prompt

    def make_unchecked_prompt(self):
        return self.make_prompt(width=next(self.widths))

    def assert_divided(self, prompt, gpus=NAMES):
        result = self.comfyui.run(prompt)
        self.assertEqual(self.list_gpus(result), gpus, self.comfyui.read_log())
        self.assertEqual(result.history["distorch"]["warning"], "", self.comfyui.read_log())
        self.assert_like_alone(prompt, result)
        return result

    def list_latest_forwards(self):
        """Returns the conditions and the number of members in each GPU's latest divided forward."""
        events = (*self.comfyui.read_events(), *self.comfyui.read_child_events())
        latest = {each["gpu"]: each for each in events if each["kind"] == "divided forward"}
        listed = (latest[f"GPU-{name}"] for name in ("first", "second", "third", "fourth"))
        return [(each["conditions"], each["members"]) for each in listed]

    def disturb(self, gpu, action):
        """Returns the gate, and a function that waits until that child has reached it."""

        def count_arrivals():
            return sum(event.get("name") == gate.name for event in self.comfyui.read_child_events())

        gate = self.comfyui.gates / f"GPU-{gpu}-block"
        before = count_arrivals()
        gate.write_text(action)
        self.addCleanup(gate.unlink, missing_ok=True)
        return gate, lambda: self.comfyui.wait_until(f"a child is at {gate.name}", lambda: count_arrivals() > before)

    def disturb_second_step(self, prompt, gpu, action):
        """Returns the prompt's id, and the results of disturb."""
        gate = self.comfyui.close_gate("parent", find_seed(prompt), 1)
        prompt_id = self.comfyui.submit(prompt)
        self.comfyui.wait_at_gate(gate)
        fault = self.disturb(gpu, action)
        self.comfyui.open_gate(gate)
        return prompt_id, *fault

    def assert_repeats_one_step(self, gpu, action, note, meanwhile=lambda await_arrival: None):
        prompt = self.make_prompt(steps=3)
        prompt_id, fault, await_arrival = self.disturb_second_step(prompt, gpu, action)
        meanwhile(await_arrival)
        result = self.comfyui.wait_for_result(prompt_id)
        fault.unlink()
        self.assertEqual((self.list_gpus(result), result.local_steps), (self.NAMES, 3), self.comfyui.read_log())
        self.assertIn("may not repeat", result.history["distorch"]["warning"])
        self.assertIn(note, self.rig.read_status()["note"])
        self.assert_like_alone(prompt, result)

    def test_each_pair_computes_one_condition_and_a_picked_image_gets_its_pairs_again(self):
        pairs = [([0], 2), ([0], 2), ([1], 2), ([1], 2)]
        first = self.assert_divided(prompt := self.make_prompt())
        self.assertEqual(self.list_latest_forwards(), pairs)
        self.assertEqual(self.comfyui.request("/distorch/sidebar")["image"]["detail"].count(" 25 %"), 4)
        self.share(1)
        self.assert_divided(self.make_prompt())
        self.assertEqual(self.list_latest_forwards(), [([0, 1], 4)] * 4)
        self.assertTrue(self.assert_divided(prompt).values.equal(first.values))
        self.assertEqual(self.list_latest_forwards(), pairs)

    def test_all_divide_a_step_without_guidance_by_tokens(self):
        self.assert_divided(make_large_prompt())
        self.assertEqual(self.list_latest_forwards(), [([0], 4)] * 4)

    def test_the_pairs_unite_when_the_guidance_ends(self):
        prompt = self.make_prompt(steps=3, sampler=make_sampler("FadingSampler", cfg=3.0, negative=["bad", 0]))
        start = len(self.comfyui.read_events())
        self.assert_divided(prompt)
        forwards = (each for each in self.comfyui.read_events()[start:] if each["kind"] == "divided forward")
        self.assertEqual([each["members"] for each in forwards], [2, 4, 4])

    def test_the_second_pair_has_its_own_block_check(self):
        for gpu, action, sentence in (
            ("fourth", "wrong", "a divided block differs from the whole one"),
            ("third", "slow", "a divided block was not faster"),
        ):
            self.setUp()
            gate, _ = self.disturb(gpu, action)
            self.assert_stays(self.make_unchecked_prompt(), sentence)
            gate.unlink()

    def test_a_fault_in_the_second_pairs_output_names_its_image(self):
        def make_own_prompt():
            return self.make_prompt(loader=node("UNETLoader", unet_name=MODEL, weight_dtype="fp8_e4m3fn_fast"))

        def list_lines():
            return [line for check in self.rig.plan(0.5)["status"]["checks"] for line in check["lines"]]

        gate, _ = self.disturb("third", "wrong output")
        wrong = self.comfyui.run(make_own_prompt())
        gate.unlink()
        self.assertEqual(self.list_gpus(wrong), self.NAMES, self.comfyui.read_log())
        sentence = f"These divided results may be wrong: {wrong.files[0]['filename']}."
        self.comfyui.wait_until("the check names the image", lambda: sentence in list_lines())
        self.assert_stays(make_own_prompt(), "a divided step has differed from the whole one")

    def test_a_member_of_the_second_pair_without_memory_costs_only_the_repeat_of_that_step(self):
        self.assert_repeats_one_step("fourth", script.OUT_OF_MEMORY, "memory")

    def test_a_lost_leader_of_the_second_pair_costs_only_the_repeat_of_that_step(self):
        self.assert_repeats_one_step("third", script.CRASH, "ComfyUI computes the steps without")

    def test_the_frozen_member_of_the_second_pair_is_named_and_not_the_one_that_waits_for_it(self):
        def stop_waiting(await_arrival):
            await_arrival()
            _, await_leader = self.disturb("third", "reports")
            await_leader()
            self.share(2, late=self.NAMES[2:])

        note = f"ComfyUI is faster than waiting for {self.NAMES[3]}"
        self.assert_repeats_one_step("fourth", script.HANG, note, stop_waiting)

    def test_slow_steps_end_the_division_of_two_pairs(self):
        self.time_steps(3600, [3600] * 5)
        prompt = self.make_prompt(steps=5)
        start = len(self.comfyui.read_events())
        self.assert_like_alone(prompt, self.comfyui.run(prompt))
        self.assertEqual(sum(event["kind"] == "divided step" for event in self.comfyui.read_events()[start:]), 3)

    def test_cancel_during_an_exchange_of_the_second_pair_frees_all_children(self):
        prompt_id, fault, await_arrival = self.disturb_second_step(self.make_prompt(), "fourth", script.HANG)
        await_arrival()
        self.comfyui.request("/interrupt", {})
        self.assertIn("execution_interrupted", self.comfyui.wait_for_result(prompt_id).messages)
        fault.unlink()
        self.assert_divided(self.make_prompt())

    def test_three_divide_a_guided_batch_without_the_last(self):
        self.share(1)
        (key,) = (gpu["key"] for gpu in self.rig.read_status()["gpus"] if gpu["name"] == self.NAMES[3])
        self.addCleanup(self.rig.find_pcs)
        self.addCleanup(self.rig.write_settings, NEW_SETUP)
        self.rig.write_settings({**NEW_SETUP, "distorch.gpus": {key: False}})
        self.rig.find_pcs()
        self.assert_divided(self.make_prompt(width=528, batch_size=2), self.NAMES[:3])
