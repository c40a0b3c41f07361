# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Queues in which a job becomes wrong or is lost. ComfyUI must still make every image, and the same one."""

import script
from rig import OTHER_PC, SWITCH_ON
from rig.scene import Scene, measure_error
from rig.workflows import LORA, MODEL, find_seed, make_prompt, make_sampler, node, write_model

LATE_SECONDS = 3.0  # on the virtual clock: more than twice a step, and less than a child has to end a job
KILL_SECONDS = 150  # after which a child that has not ended a cancelled job is killed
READING_SECONDS = 30  # A longer time between two readings of a child would count as a sleep of the PC.
REPORTED_GAP = """
_confine = confine
confine = lambda *args: sorted({*_confine(*args), "connection"})
"""


class WrongJobs(Scene):
    """ComfyUI computes the prompt of a wrong job."""

    def replace_model(self, scale):
        write_model(self.rig.models / "diffusion_models" / MODEL, scale)
        self.rig.alone.request("/free", {"free_memory": True})

    def test_the_outputs_of_a_replaced_model_are_not_used(self):
        """Only the job has read the old file, so ComfyUI's cache gives no hint of the replacement."""
        prompt = make_prompt()
        before = self.rig.alone.run(prompt)
        self.comfyui.request("/free", {"free_memory": True})
        _, gate = self.rig.hold({"sampler": node("Pause", seed=0)})
        (prompt_id,) = self.rig.queue_ahead([prompt])
        self.assertEqual(self.rig.read_state()["jobs"], 1)
        self.addCleanup(self.comfyui.request, "/free", {"free_memory": True})
        self.addCleanup(self.replace_model, 1.0)
        self.replace_model(0.5)
        self.comfyui.open_gate(gate)
        result = self.comfyui.wait_for_result(prompt_id)
        self.assert_local(result)
        self.assertIn(f"another result of UNETLoader on {OTHER_PC}", result.text)
        self.assertGreater(measure_error(result.values, before.values), 1e-2)
        self.assert_like_alone([prompt], [result])
        self.rig.settle()
        self.assert_served(self.run_and_compare([make_prompt(), make_prompt()])[1])

    def test_a_miss_is_computed_again_and_a_second_one_pauses_the_workflow(self):
        def count_jobs():
            prompt = make_prompt()
            prompt["text"] = node("FickleText", text=str(find_seed(prompt)))
            _, gate = self.rig.hold(make_prompt())
            (prompt_id,) = self.rig.queue_ahead([prompt])
            count = self.rig.read_state()["jobs"]
            self.comfyui.open_gate(gate)
            result = self.comfyui.wait_for_result(prompt_id)
            self.assert_local(result)
            self.assert_like_alone([prompt], [result])
            self.rig.settle()
            return count

        self.addCleanup(self.comfyui.request, "/distorch/retry", {})
        self.assertEqual(count_jobs(), 1)
        self.assertRegex(self.rig.read_status()["note"], "was sampled again.*FickleText")
        self.assertEqual([count_jobs(), count_jobs()], [1, 0])

    def test_a_patch_that_differs_from_the_jobs_is_not_taken(self):
        """Its input tensors are equal, so only the model's part of the key tells them apart."""
        number = node("FickleNumber")
        lora = node("LoraLoaderModelOnly", model=["model", 0], lora_name=LORA, strength_model=["number", 0])
        prompt = make_prompt(number=number, lora=lora, sampler=make_sampler(model=["lora", 0]))
        self.addCleanup(self.comfyui.request, "/distorch/retry", {})
        result = self.run_and_compare([make_prompt(), prompt])[1]
        self.assert_local(result)
        self.assertIn("another result of LoraLoaderModelOnly on attic", result.text)


class Exclusions(Scene):
    def test_an_excluded_pcs_results_leave_the_cache(self):
        prompts = [make_prompt(), make_prompt()]
        self.assert_served(self.rig.run_queue(prompts)[1])
        self.exclude_other_pc()
        self.assert_local(self.comfyui.run(prompts[1]))
        for result in self.rig.run_queue([make_prompt(), make_prompt()]):
            self.assert_local(result)
            self.assertEqual(result.select("load"), [], "the cache was emptied again")
        self.assert_local(self.comfyui.run(make_prompt(), distorch_run_on=OTHER_PC))

    def test_an_excluded_pcs_finished_jobs_are_dropped(self):
        _, gate = self.rig.hold(make_prompt())
        (prompt_id,) = self.rig.queue_ahead([make_prompt()])
        self.exclude_other_pc()
        self.comfyui.open_gate(gate)
        self.assert_local(self.comfyui.wait_for_result(prompt_id))

    def exclude_other_pc(self):
        def check_again():
            self.comfyui.request("/distorch/check-status", {"pc": OTHER_PC, "action": "again"})
            self.rig.find_pcs()
            self.rig.settle()

        self.comfyui.request("/probe/fail-check", {})
        self.addCleanup(check_again)


class ConfinementGap(Scene):
    def report_gap(self):
        """Has later children report the gap of Windows. They stay fully confined."""
        path = self.rig.root / "custom_nodes" / "distorch" / "workers" / "confinement" / "__init__.py"
        source = path.read_text(encoding="utf-8")
        self.addCleanup(self.stop_children)
        self.addCleanup(path.write_text, source, encoding="utf-8")
        path.write_text(source + REPORTED_GAP, encoding="utf-8")
        self.stop_children()

    def stop_children(self):
        self.rig.write_settings({"distorch.sampleAhead": False})
        self.assertEqual(self.rig.plan()["children"], 0)

    def run_queue(self, text, allowed_packs):
        """Returns the result of a waiting prompt that needs a node of the pack habits."""
        self.rig.write_settings({**SWITCH_ON, "distorch.allowedPacks": allowed_packs})
        _, result = self.rig.run_queue([make_prompt(), make_prompt(text=node("Text", text=text))])
        self.rig.settle()  # A change of the allowed packs may have made a readiness job due.
        return result

    def test_a_child_imports_an_unknown_pack_only_after_the_user_has_allowed_it(self):
        self.report_gap()
        self.assert_local(self.run_queue("forbidden", "probe, collector, library, samplers"))
        self.assertNotIn("forbidden", [event.get("text") for event in self.comfyui.read_child_events()])
        self.assertEqual(self.rig.read_status()["packs"]["skipped"], ["habits"])
        self.assertEqual(self.rig.read_status()["packs"]["unanswered"], ["habits"])
        self.assert_served(self.run_queue("allowed", "probe, collector, library, samplers, habits"))


class LostJobs:
    """The scenes of a guest, and of a child on this PC."""

    def finish(self, prompt, prompt_id):
        """Returns a prompt's result, which must be that of ComfyUI alone."""
        result = self.comfyui.wait_for_result(prompt_id)
        self.assertIn("execution_success", result.messages, self.read_log())
        self.assert_like_alone([prompt], [result])
        return result

    def fail_job(self, action):
        """Returns the result of a prompt whose job has met a gate's action after two steps."""
        prompt = make_prompt()
        self.comfyui.close_gate("child", find_seed(prompt), 2, action)
        return self.run_and_compare([make_prompt(), prompt])[1]

    def test_a_node_fails_in_the_child(self):
        self.assert_local(self.fail_job(script.FAIL))
        self.assertIn("the test has made this sampler fail", self.read_log())

    def test_cancel_ends_the_wait_for_a_job_and_that_job(self):
        prompt_id, _ = self.rig.begin_wait(make_prompt(), 2)
        self.comfyui.request("/interrupt", {})
        result = self.comfyui.wait_for_result(prompt_id)
        self.assertEqual(result.messages["execution_interrupted"]["node_id"], "sampler")
        self.assertEqual((result.local_steps, result.files), (0, []))
        self.assertEqual(self.rig.settle()["jobs"], 0)

    def test_deleting_a_prompt_frees_its_child_for_the_next_one(self):
        _, gate = self.rig.hold(make_prompt())
        deleted, _ = self.rig.begin_job(make_prompt(), 1)
        self.comfyui.request("/queue", {"delete": [deleted]})
        prompt = make_prompt()
        (prompt_id,) = self.rig.queue_ahead([prompt])
        self.comfyui.open_gate(gate)
        self.assert_served(self.finish(prompt, prompt_id))

    def test_a_deleted_prompt_is_sampled_again_if_it_returns(self):
        _, gate = self.rig.hold(make_prompt())
        prompt = make_prompt()
        self.comfyui.request("/queue", {"delete": self.rig.queue_ahead([prompt])})
        self.rig.settle()
        (prompt_id,) = self.rig.queue_ahead([prompt])
        self.comfyui.open_gate(gate)
        self.assert_served(self.finish(prompt, prompt_id))


class LostGuestJobs(LostJobs, Scene):
    def test_a_pc_is_lost_during_a_job(self):
        prompt = make_prompt()
        _, gate = self.rig.hold(make_prompt())
        prompt_id, _ = self.rig.begin_job(prompt, 2)
        self.addCleanup(self.rig.restart_other_pc)
        self.rig.lose_other_pc()
        status = self.rig.settle()["status"]
        self.assertEqual(status["other_pcs"], [])
        self.assertRegex(status["note"], "was lost with its PC|the connection to that PC has ended")
        self.comfyui.open_gate(gate)
        self.assert_local(self.finish(prompt, prompt_id))

    def test_a_bug_in_the_dispatcher_fails_no_prompt(self):
        before_sampling = ("RouteAsked", "PromptBegan", "TurnReached", "TurnPlaced", "OutputsHeld", "SamplingBegan")
        for event in (*before_sampling, "PlacementAsked", "StepMade", "SamplingEnded"):
            with self.subTest(event):
                self.comfyui.request("/probe/break", {"event": event})
                self.assert_local(self.comfyui.run(make_prompt()))
                self.assertIn("the test has broken the dispatcher", self.read_log())
                self.log_start = len(self.comfyui.read_log())

    def test_a_new_guest_repeats_the_job_after_one_crash(self):
        prompt = make_prompt()
        _, held = self.rig.hold(make_prompt())
        crash = self.comfyui.close_gate("child", find_seed(prompt), 2, script.CRASH)
        prompt_id = self.comfyui.submit(prompt)
        self.comfyui.wait_until("the guest has crashed", lambda: "exit code 70" in self.read_log())
        self.comfyui.open_gate(crash)
        self.rig.settle()
        self.comfyui.open_gate(held)
        self.assert_served(self.finish(prompt, prompt_id))

    def test_repeated_crashes_leave_the_prompts_to_comfyui_until_try_again(self):
        self.assert_local(self.fail_job(script.CRASH))
        self.assertTrue(self.rig.read_status()["gpus"][0]["can_retry"])
        self.assert_local(self.rig.run_queue([make_prompt(), make_prompt()])[1])
        self.comfyui.request("/distorch/retry", {})
        self.assert_served(self.rig.run_queue([make_prompt(), make_prompt()])[1])


class LostChildJobs(LostJobs, Scene):
    HAS_TWO_GPUS = True

    def test_a_child_crashes(self):
        self.assert_local(self.fail_job(script.CRASH))
        self.assertIn("exit code 70", self.read_log())

    def test_a_child_hangs(self):
        prompt = make_prompt()
        prompt_id, _ = self.rig.begin_wait(prompt, 2, script.HANG)
        (scratch,) = self.comfyui.list_child_folders()
        self.rig.plan(LATE_SECONDS)
        result = self.finish(prompt, prompt_id)
        self.assert_local(result)
        self.assertIn(f"computed with ComfyUI's own model: {self.rig.helper} did not answer in time", result.text)
        for _ in range(KILL_SECONDS // READING_SECONDS):
            self.rig.plan(READING_SECONDS)
        self.comfyui.wait_until("the child has ended", lambda: not scratch.exists())
