# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A queue on a second GPU of ComfyUI's PC, through the hooks and a real child."""

import os
import pathlib
import sys
import unittest

import script
from rig import SECOND_GPU, SWITCH_ON, previews
from rig.scene import SharedRig
from rig.workflows import LORA, MODEL, STEPS, find_seed, make_prompt, make_sampler, node


def make_ancestral_prompt():
    """The second GPU draws other random numbers for it. Its LoRA is merged by ComfyUI's own code."""
    lora = node("LoraLoaderModelOnly", model=["model", 0], lora_name=LORA, strength_model=0.7)
    return make_prompt(lora=lora, sampler=make_sampler(model=["lora", 0], sampler_name="euler_ancestral"))


def make_refined_prompt(denoise=0.5, **nodes):
    """A pack's sampler continues the latent of another sampler."""
    refiner = make_sampler("SamplerWithModel", latent_image=["sampler", 0], denoise=denoise)
    save = node("SaveLatent", samples=["refiner", 0], filename_prefix="image")
    return make_prompt(refiner=refiner, save=save, **nodes)


def make_adapted_prompt(model="adapter", habit="", **nodes):
    """A pack's costly node patches the model. model is the node whose output the sampler gets."""
    adapter = node("Adapter", model=["model", 0], image=["photo", 0], habit=habit)
    sampler = make_sampler("AdaptedSampler", model=[model, 0])
    return make_prompt(**{"photo": node("Photo", seed=1), "adapter": adapter, "sampler": sampler, **nodes})


def make_wrapped_prompt(shift=0.5, **nodes):
    """The sampler gets a pack's own type of model through a cheap node."""
    loader = node("WrapperLoader", unet_name=MODEL, weight_dtype="default")
    model = node("WrapperShift", model=["loader", 0], shift=shift)
    return make_prompt(loader=loader, model=model, sampler=make_sampler("WrapperSampler"), **nodes)


class DirectQueue(SharedRig):
    HAS_TWO_GPUS = True

    def setUp(self):
        self.rig.warm_up(make_ancestral_prompt())

    def assert_from_second_gpu(self, result):
        self.assertIn(f"on {SECOND_GPU}", result.text, self.comfyui.read_log())
        self.assertEqual((result.local_steps, result.cluster_steps, result.select("forward")), (0, 0, []))

    def test_a_served_prompt_has_comfyuis_own_values(self):
        prompts = [make_ancestral_prompt() for _ in range(2)]
        _, served = self.rig.run_queue(prompts)
        self.assert_from_second_gpu(served)
        self.assertEqual(self.rig.read_status()["gpus"][0]["engine"], "comfyui")
        self.comfyui.request("/free", {"free_memory": True})
        self.rig.write_settings({**SWITCH_ON, "distorch.route": "here"})  # Automatic would repeat it on the second GPU.
        self.addCleanup(self.rig.write_settings, SWITCH_ON)
        own = self.comfyui.run(prompts[1])
        self.assertEqual(own.local_steps, STEPS)
        self.assertTrue(served.values.equal(own.values))

    def test_a_packs_own_sampler_gets_an_upload(self):
        def make_upload():
            prompt = make_wrapped_prompt()
            seed = find_seed(prompt)
            self.comfyui.request("/library/upload", {str(seed): seed})
            return {**prompt, "latent": node("ETN_LoadImageCache", key=str(seed))}

        self.assert_from_second_gpu(self.run_chosen(make_upload()))
        prompts = [make_upload(), make_upload()]
        _, pause = self.rig.hold({"sampler": node("Pause", seed=0)})
        gate = self.comfyui.close_gate("parent", find_seed(prompts[0]))
        ids = self.rig.queue_ahead(prompts)
        self.comfyui.open_gate(pause)
        self.comfyui.wait_at_gate(gate)
        self.rig.settle()
        self.comfyui.open_gate(gate)
        self.assert_from_second_gpu(self.comfyui.wait_for_result(ids[1]))

    def test_an_fp8_loader_is_served(self):
        loader = node("UNETLoader", unet_name=MODEL, weight_dtype="fp8_e4m3fn")
        prompts = [{**make_ancestral_prompt(), "loader": loader} for _ in range(3)]
        self.rig.warm_up(prompts[0])
        _, served = self.rig.run_queue(prompts[1:])
        self.assert_from_second_gpu(served)
        self.assertTrue(served.values.equal(self.rig.alone.run(prompts[2]).values))

    def run_chosen(self, prompt):
        """A pack's node receives the model, so later tests need it loaded again."""
        self.addCleanup(self.comfyui.request, "/distorch/retry", {})
        self.addCleanup(self.comfyui.request, "/free", {"free_memory": True})
        return self.comfyui.run(prompt, distorch_run_on=SECOND_GPU)

    def assert_like_fresh(self, prompt, result):
        self.rig.alone.request("/free", {"free_memory": True})
        self.assertTrue(result.values.equal(self.rig.alone.run(prompt).values), self.comfyui.read_log())

    def test_a_packs_sampler_is_served_with_node_outputs(self):
        prompts = [
            make_prompt(sampler=make_sampler("SamplerWithModel", sampler_name="euler_ancestral")) for _ in range(3)
        ]
        self.run_chosen(prompts[0])
        _, served = self.rig.run_queue(prompts[1:])
        self.assert_from_second_gpu(served)
        self.assert_like_fresh(prompts[2], served)
        self.assertIn("SamplerWithModel", [event["name"] for event in served.select("hooked")])

    def serve_adapted(self, prompts):
        """Each prompt must be served with fresh values. Returns how often ComfyUI has run an adapter in each one."""
        results = [self.run_chosen(prompt) for prompt in prompts]
        for prompt, result in zip(prompts, results):
            self.assert_from_second_gpu(result)
            self.assert_like_fresh(prompt, result)
        return [len(result.select("adapter")) for result in results]

    def test_comfyui_skips_a_costly_patch_and_the_nodes_after_it(self):
        lora = node("LoraLoaderModelOnly", model=["adapter", 0], lora_name=LORA, strength_model=0.7)
        second = node("Adapter", model=["lora", 0], image=["photo", 0], habit="")
        prompts = [make_adapted_prompt(), make_adapted_prompt(), make_adapted_prompt(photo=node("Photo", seed=2))]
        prompts.append(make_adapted_prompt("second", lora=lora, second=second))
        self.assertEqual(self.serve_adapted(prompts), [0, 0, 0, 0])

    def test_comfyui_repeats_a_costly_patch_for_a_packs_cheap_node(self):
        cheap = node("CountingPatch", model=["adapter", 0], image=["photo", 0], seed=1)
        prompt = make_adapted_prompt("cheap", cheap=cheap)
        result = self.run_chosen(prompt)
        self.assert_from_second_gpu(result)
        self.assert_like_fresh(prompt, result)
        self.assertEqual((len(result.select("adapter")), len(result.select("counted"))), (1, 1))

    def test_comfyui_repeats_a_costly_patch_that_changes_its_input(self):
        for habit in ("input", "modules"):
            with self.subTest(habit):
                self.assertEqual(self.serve_adapted([make_adapted_prompt(habit=habit)]), [1])
                self.comfyui.request("/free", {"free_memory": True})

    def test_a_skipped_patch_is_served_after_an_edit_that_makes_comfyui_run_it(self):
        kept = node("PassModel", model=["adapter", 0])
        second = make_sampler("AdaptedSampler", model=["kept", 0], latent_image=["sampler", 0], denoise=0.5)
        save = node("SaveLatent", samples=["second", 0], filename_prefix="image")
        prompts = [
            make_adapted_prompt(),
            make_adapted_prompt(kept=kept, second=second, save=save),
            make_adapted_prompt(),
        ]
        self.assertEqual(self.serve_adapted(prompts), [0, 1, 0])

    def test_comfyui_runs_a_skipped_patch_after_a_miss(self):
        self.serve_adapted([make_adapted_prompt()])
        prompt = make_adapted_prompt(text=node("FickleText", text="a circle"))
        result = self.run_chosen(prompt)
        self.assertEqual((result.local_steps, len(result.select("adapter"))), (STEPS, 1))
        self.assert_like_fresh(prompt, result)

    def test_changed_modules_are_compared_behind_a_proxy(self):
        self.serve_adapted([make_adapted_prompt()])
        result = self.run_chosen(make_adapted_prompt(text=node("TunedText", model=["model", 0], seed=1)))
        self.assertEqual(result.local_steps, STEPS)
        self.assertIn("TunedText, which has changed a loaded model", self.rig.read_status()["note"])

    def limit_ram(self, copies):
        self.addCleanup(self.comfyui.request, "/probe/ram", {"copies": None})
        self.comfyui.request("/probe/ram", {"copies": copies})

    def count_own_loads(self, prompt):
        """The prompt must be served with fresh values."""
        result = self.run_chosen(prompt)
        self.assert_from_second_gpu(result)
        self.assert_like_fresh(prompt, result)
        return len(result.select("load"))

    def test_comfyui_runs_a_wrappers_loader_if_the_ram_holds_two_copies(self):
        self.limit_ram(2.5)
        self.assertEqual(self.count_own_loads(make_wrapped_prompt()), 1)

    def test_only_the_child_runs_a_wrappers_loader_if_the_ram_holds_one_copy(self):
        self.limit_ram(1.5)
        self.assertEqual(self.count_own_loads(make_wrapped_prompt()), 0)
        self.limit_ram(0.5)
        self.assertEqual([self.count_own_loads(make_wrapped_prompt(shift)) for shift in (0.5, 0.25)], [0, 0])

    def test_the_child_with_the_only_copy_ends_before_comfyui_loads_after_a_miss(self):
        self.limit_ram(1.5)
        self.assertEqual(self.count_own_loads(make_wrapped_prompt()), 0)
        pid = [event["pid"] for event in self.comfyui.read_child_events() if event["kind"] == "load"][-1]
        prompt = make_wrapped_prompt(["number", 0], number=node("FickleNumber"))
        result = self.run_chosen(prompt)
        self.assertEqual((result.local_steps, len(result.select("load"))), (STEPS, 1))
        self.assert_like_fresh(prompt, result)
        self.assertIn("(WrapperShift), which had other inputs", self.rig.read_status()["note"])
        self.assertRaises(ProcessLookupError, os.kill, pid, 0)

    def test_a_second_copy_of_comfyuis_wrapped_model_is_refused_and_named(self):
        self.rig.write_settings({**SWITCH_ON, "distorch.route": "here"})
        self.addCleanup(self.rig.write_settings, SWITCH_ON)
        self.comfyui.run(make_wrapped_prompt())
        self.limit_ram(0.5)
        self.assertEqual(self.run_chosen(make_wrapped_prompt()).local_steps, STEPS)
        self.assertIn("(WrapperLoader) must stay in ComfyUI", self.rig.read_status()["note"])

    def test_node_outputs_of_other_inputs_are_not_used(self):
        prompt = make_prompt(text=node("FickleText", text="a circle"), sampler=make_sampler("SamplerWithModel"))
        result = self.run_chosen(prompt)
        self.assertEqual(result.local_steps, STEPS)
        self.assert_like_fresh(prompt, result)
        self.assertIn("(SamplerWithModel), which had other inputs", self.rig.read_status()["note"])

    def test_an_adopted_output_is_hashed_only_if_another_node_receives_it_too(self):
        shown = {"show": node("SaveLatent", samples=["sampler", 0], filename_prefix="first")}
        counts = []
        for nodes in ({}, shown):
            prompt = make_refined_prompt(**nodes)
            result = self.run_chosen(prompt)
            self.assert_from_second_gpu(result)
            counts.append(sum(len(event["shape"]) == 4 for event in result.select("hash")))
            if not nodes:
                self.assert_like_fresh(prompt, result)
        self.assertEqual(counts, [1, 2], "one is the empty latent")

    def test_the_child_maps_a_chosen_gpu_to_its_own(self):
        for name in ("KSampler", "SamplerWithModel"):
            prompt = make_prompt(text=node("PlacedText", text=name, device="cuda:1"), sampler=make_sampler(name))
            result = self.run_chosen(prompt)
            self.assert_from_second_gpu(result)
            self.assert_like_fresh(prompt, result)

    def test_a_write_into_an_adopted_output_is_noticed(self):
        prompt = make_refined_prompt(denoise=["scribble", 0], scribble=node("Scribble", samples=["sampler", 0]))
        result = self.run_chosen(prompt)
        self.assertEqual(result.local_steps, STEPS)
        self.assert_like_fresh(prompt, result)

    def test_a_cached_output_is_compared_with_the_one_that_the_child_has_passed_on(self):
        first = make_refined_prompt()
        self.run_chosen(first)
        second = make_refined_prompt(denoise=0.25, sampler=first["sampler"])
        result = self.run_chosen(second)
        self.assertIn("sampler", result.messages["execution_cached"]["nodes"])
        self.assert_from_second_gpu(result)
        self.assert_like_fresh(second, result)

    def test_node_outputs_need_the_same_result_of_is_changed(self):
        self.assert_from_second_gpu(self.run_chosen(make_prompt(sampler=make_sampler("WatchingSampler"))))
        result = self.run_chosen(make_prompt(sampler=make_sampler("WatchingSampler", cfg=2.0)))
        self.assertEqual(result.local_steps, STEPS)
        self.assertIn("another result of WatchingSampler.IS_CHANGED", self.rig.read_status()["note"])

    @unittest.skipUnless(sys.platform == "linux", "it reads ComfyUI's mappings in /proc")
    def test_a_large_output_stays_in_shared_memory_until_comfyui_drops_it(self):
        def count_mappings():
            return pathlib.Path(f"/proc/{self.comfyui.process.popen.pid}/maps").read_text().count("distorch-result-")

        prompt = make_prompt(sampler=make_sampler("RepeatingSampler", copies=10_000))  # 39 MiB
        result = self.run_chosen(prompt)
        self.assert_from_second_gpu(result)
        self.assertEqual(count_mappings(), 1)
        self.assert_like_fresh(prompt, result)
        self.comfyui.request("/free", {"free_memory": True})
        self.comfyui.wait_until("the memory is unmapped", lambda: not count_mappings())

    def test_a_node_whose_output_exceeds_4_gib_stays_and_is_named(self):
        large = make_sampler("RepeatingSampler", latent_image=["sampler", 0], copies=1 << 21)
        save = node("SaveLatent", samples=["large", 0], filename_prefix="image")
        prompt = make_prompt(large=large, save=save)
        result = self.run_chosen(prompt)
        self.assertEqual(result.local_steps, STEPS, "ComfyUI takes the first sampler's output, and runs the second")
        self.assert_like_fresh(prompt, result)
        self.assertIn("node large (RepeatingSampler) returns 8.0 GiB", self.rig.read_status()["note"])

    def test_another_strength_in_a_packs_lora_loader_reloads_no_model(self):
        def serve(strength):
            stack = node("LoraStack", model=["model", 0], lora_name=LORA, strength_model=strength)
            prompt = make_prompt(stack=stack, sampler=make_sampler(model=["stack", 0]))
            result = self.run_chosen(prompt)
            self.assert_from_second_gpu(result)
            self.assert_like_fresh(prompt, result)
            return sum(event["kind"] == "load" for event in self.comfyui.read_child_events())

        self.assertEqual(serve(0.5), serve(1.0))

    def test_a_child_reloads_a_weight_that_the_job_of_a_deleted_prompt_has_changed(self):
        writing = make_prompt(write=node("ScaleWeight", model=["model", 0]), sampler=make_sampler(model=["write", 0]))
        prompt = make_prompt()
        _, gate = self.rig.hold(make_prompt())
        self.comfyui.request("/queue", {"delete": self.rig.queue_ahead([writing])})
        self.rig.settle()
        (prompt_id,) = self.rig.queue_ahead([prompt])
        self.comfyui.open_gate(gate)
        result = self.comfyui.wait_for_result(prompt_id)
        self.assert_from_second_gpu(result)
        self.assert_like_fresh(prompt, result)

    def test_a_function_that_the_running_prompt_replaces_stops_no_job(self):
        def make():
            second = make_sampler(model=["patch", 0], latent_image=["sampler", 0], denoise=0.5)
            save = node("SaveLatent", samples=["second", 0], filename_prefix="image")
            patch = node("SeededPatch", model=["model", 0])
            return make_prompt(patch=patch, sampler=make_sampler("ReplacingSampler"), second=second, save=save)

        prompts = [make(), make()]
        result = self.rig.run_queue(prompts)[1]
        self.assert_from_second_gpu(result)
        self.assert_like_fresh(prompts[1], result)

    def test_a_child_reloads_a_model_that_an_earlier_job_has_changed(self):
        for shift in (0.5, 0.25):
            patch = node("ShiftInPlace", model=["model", 0], shift=shift)
            prompt = make_prompt(patch=patch, sampler=make_sampler(model=["patch", 0]))
            result = self.run_chosen(prompt)
            self.assert_from_second_gpu(result)
            self.assert_like_fresh(prompt, result)
        self.rig.alone.request("/free", {"free_memory": True})

    def test_node_outputs_are_void_after_a_change_of_a_file(self):
        note = self.comfyui.folder / "output" / "note.txt"
        note.write_text("a")
        self.assert_from_second_gpu(self.run_chosen(make_prompt(sampler=make_sampler("NotedSampler"))))
        prompt = make_prompt(sampler=make_sampler("NotedSampler"))
        gate = self.comfyui.close_gate("child", find_seed(prompt), 0, script.WAIT)
        prompt_id = self.comfyui.submit(prompt, distorch_run_on=SECOND_GPU)
        self.comfyui.wait_at_gate(gate)
        note.write_text("abc")
        self.comfyui.open_gate(gate)
        self.assertEqual(self.comfyui.wait_for_result(prompt_id).local_steps, STEPS)
        self.assertIn("note.txt, which has changed", self.rig.read_status()["note"])

    def test_a_child_ends_for_all_together_and_a_new_one_serves(self):
        def list_loading_pids():
            return [event["pid"] for event in self.comfyui.read_child_events() if event["kind"] == "load"]

        self.assert_from_second_gpu(self.run_chosen(make_prompt()))
        pid = list_loading_pids()[-1]
        self.rig.write_settings({**SWITCH_ON, "distorch.route": "together"})
        self.addCleanup(self.rig.write_settings, SWITCH_ON)
        shared = self.comfyui.run(make_prompt())
        self.assertEqual((shared.local_steps, shared.cluster_steps), (0, STEPS), self.comfyui.read_log())
        self.assertEqual(self.rig.settle()["stages"], {SECOND_GPU: "AGENT"})
        self.rig.write_settings(SWITCH_ON)
        prompt = make_ancestral_prompt()
        served = self.comfyui.run(prompt, distorch_run_on=SECOND_GPU)
        self.assert_from_second_gpu(served)
        self.assert_like_fresh(prompt, served)
        self.assertNotEqual(list_loading_pids()[-1], pid)

    def test_a_waiting_prompt_shows_its_jobs_previews(self):
        previews.assert_live(self, self.rig, make_prompt())

    def test_run_on_uses_the_child_although_comfyui_has_the_result(self):
        prompt = make_ancestral_prompt()
        own = self.comfyui.run(prompt)
        chosen = self.comfyui.run(prompt, distorch_run_on=SECOND_GPU)
        self.assert_from_second_gpu(chosen)
        self.assertTrue(chosen.values.equal(own.values))
        self.assertEqual(self.rig.read_status()["records"][-1]["reason"], "you chose that GPU")

    def test_cancel_ends_the_wait_for_a_chosen_gpu(self):
        self.comfyui.run(make_ancestral_prompt(), distorch_run_on=SECOND_GPU)  # A load would continue as a warm-up.
        prompt = make_ancestral_prompt()
        gate = self.comfyui.close_gate("child", find_seed(prompt), 0, script.WAIT)
        self.addCleanup(self.comfyui.open_gate, gate)
        prompt_id = self.comfyui.submit(prompt, distorch_run_on=SECOND_GPU)
        self.comfyui.wait_at_gate(gate)
        self.comfyui.request("/interrupt", {})
        self.assertIn("execution_interrupted", self.comfyui.wait_for_result(prompt_id).messages)
        self.assertEqual(self.rig.settle()["jobs"], 0)
