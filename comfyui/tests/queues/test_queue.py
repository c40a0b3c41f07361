# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Use my other GPUs from end to end: queues go through the hooks and a confined worker. See rig/."""

import script
from rig import OTHER_PC, SWITCH_ON, previews
from rig.comfyui import list_texts
from rig.scene import MAX_ROUNDING, Scene, measure_error
from rig.workflows import LORA, STEPS, add_second_sampler, find_seed, make_prompt, make_sampler, node


def make_prompts(count, **nodes):
    return [make_prompt(**nodes) for _ in range(count)]


class Queue(Scene):
    def test_the_other_pc_samples_the_waiting_prompts(self):
        prompts = make_prompts(4)
        first, gate = self.rig.hold(prompts[0], extra_pnginfo={"workflow": 1})
        ids = [first, *self.rig.queue_ahead(prompts[1:], extra_pnginfo={"workflow": 1})]
        listed = [(row["id"], row["machine"], row["state"], row["step"]) for row in self.rig.read_status()["prompts"]]
        self.assertEqual(listed, [(first, "", "running", 0), *((other, OTHER_PC, "done", STEPS) for other in ids[1:])])
        self.comfyui.open_gate(gate)
        results = [self.comfyui.wait_for_result(prompt_id) for prompt_id in ids]
        self.assert_local(results[0])
        for result in results[1:]:
            self.assert_served(result)
        self.assert_like_alone(prompts, results, extra_pnginfo={"workflow": 1})
        self.assertEqual(self.rig.settle()["jobs"], 0, "the answers of a finished prompt still take memory")
        queue = self.comfyui.request("/distorch/sidebar")["last_queue"]
        self.assertEqual(queue["shares"], {"this GPU": 1, OTHER_PC: 3})
        self.assertEqual(queue["headline"], "4 prompts took 4 s, 4.0 times as fast as ComfyUI alone", queue["detail"])

    def test_the_other_pc_is_checked_against_comfyuis_own_step(self):
        (check,) = self.rig.read_status()["checks"]
        self.assertEqual((check["name"], check["state"]), (OTHER_PC, "checked"))

    def test_guidance_batches_and_other_samplers_are_served(self):
        batch = node("EmptySD3LatentImage", width=64, height=32, batch_size=2)
        guided = make_prompt(sampler=make_sampler(cfg=3.0, negative=["bad", 0]), bad=node("Text", text="a square"))
        prompts = [make_prompt(), guided, make_prompt(latent=batch)]
        prompts.append(make_prompt(sampler=make_sampler(sampler_name="heun")))
        for result in self.run_and_compare(prompts)[1:]:
            self.assert_served(result)

    def test_each_prompt_gets_its_own_lora_strength(self):
        def add_lora(strength):
            lora = node("LoraLoaderModelOnly", model=["model", 0], lora_name=LORA, strength_model=strength)
            return make_prompt(lora=lora, sampler=make_sampler(model=["lora", 0], seed=1))

        results = self.run_and_compare([make_prompt(), add_lora(1.0), add_lora(0.5)])
        for result in results[1:]:
            self.assert_served(result)
        self.assertGreater(measure_error(results[1].values, results[2].values), 1e-2)

    def test_a_prompt_waits_for_a_job_that_is_under_way(self):
        prompt = make_prompt()
        prompt_id, gate = self.rig.begin_wait(prompt, 2)
        self.comfyui.open_gate(gate)
        result = self.comfyui.wait_for_result(prompt_id)
        self.assert_served(result)
        self.assert_like_alone([prompt], [result])

    def replace_function(self, name, factor):
        """Only ComfyUI's process gets the replacement, as if the guest lacked a pack."""
        self.addCleanup(self.comfyui.request, "/distorch/retry", {})
        self.comfyui.request("/probe/replace-function", {"name": name, "factor": factor})
        self.addCleanup(self.comfyui.request, "/probe/replace-function", {"name": name, "factor": 0})

    def test_a_function_that_only_comfyui_has_replaced_is_never_skipped(self):
        """Its first image is that of the worker too, and then a variable of its pack changes."""
        for factor in (1, 2):
            self.replace_function("make_latent", factor)
            prompts = make_prompts(2)
            result = self.rig.run_queue(prompts)[1]
            self.assert_local(result)
            self.assertLess(measure_error(result.values, factor * self.rig.alone.run(prompts[1]).values), MAX_ROUNDING)
            self.rig.settle()
        self.assertIn("nodes.make_latent, which the node pack probe has", self.rig.read_status()["note"])

    def test_a_replaced_function_that_no_node_uses_keeps_no_prompt_in_comfyui(self):
        self.replace_function("make_mask", 2)
        self.run_and_compare(make_prompts(2))  # A worker that has not observed its earlier nodes restarts.
        self.rig.warm_up(make_prompt())
        self.assert_served(self.run_and_compare(make_prompts(2))[1])

    def test_a_waiting_prompt_shows_its_jobs_previews(self):
        previews.assert_live(self, self.rig, make_prompt())


class Cache(Scene):
    def count_childs_loads(self):
        events = self.comfyui.read_child_events()
        return sum(event["kind"] == "node" and event.get("node") == "loader" for event in events)

    def test_a_served_sampler_stays_cached(self):
        prompts = make_prompts(2)
        served = self.rig.run_queue(prompts)[1]
        self.assert_served(served)
        self.assertEqual(self.comfyui.run(prompts[1]).classes, [])
        renamed = {**prompts[1], "save": node("SaveLatent", samples=["sampler", 0], filename_prefix="other")}
        result = self.comfyui.run(renamed)
        self.assertEqual(result.classes, ["SaveLatent"])
        self.assertTrue(result.values.equal(served.values))

    def test_a_queued_prompt_gets_the_running_samplers_result(self):
        first = make_prompt()
        results = self.run_and_compare([first, add_second_sampler(first, "sampler")])
        self.assertEqual([result.classes.count("KSampler") for result in results], [1, 1])
        seeds = [event["seed"] for event in self.comfyui.read_child_events() if event["kind"] == "step"]
        self.assertNotIn(find_seed(first), seeds)

    def test_freeing_memory_empties_the_childs_cache_too(self):
        self.rig.run_queue(make_prompts(2))
        self.comfyui.request("/free", {"unload_models": True, "free_memory": True})
        before = self.count_childs_loads()
        local, served = self.run_and_compare(make_prompts(2))
        self.assertEqual(len(local.select("load")), 1)
        self.assert_served(served)
        self.assertEqual(self.count_childs_loads(), before + 1)

    def test_freeing_memory_during_a_queue_keeps_its_jobs(self):
        def count_frees():
            return sum(event["kind"] == "free" for event in self.comfyui.read_events())

        prompts = make_prompts(3)
        first, gate = self.rig.hold(prompts[0])
        ids = [first, *self.rig.queue_ahead(prompts[1:])]
        before = count_frees()
        self.comfyui.request("/free", {"unload_models": True, "free_memory": True})
        self.rig.settle()
        self.assertEqual(count_frees(), before)
        self.comfyui.open_gate(gate)
        results = [self.comfyui.wait_for_result(prompt_id) for prompt_id in ids]
        for result in results[1:]:
            self.assert_served(result)
        self.assert_like_alone(prompts, results)
        self.comfyui.wait_until("the cluster is freed after the queue", lambda: count_frees() > before)


class Nodes(Scene):
    def test_a_child_sees_the_users_prompt_but_no_secret(self):
        prompts = [make_prompt(text=node("PromptReader", seed=seed)) for seed in range(2)]
        served = self.run_and_compare(prompts, extra_pnginfo={"workflow": 2}, api_key_comfy_org="secret")[1]
        self.assert_served(served)
        self.assertEqual([event["key"] for event in served.select("key")], ["secret"])
        self.assertEqual({event["key"] for event in self.comfyui.read_child_events() if event["kind"] == "key"}, {None})

    def test_a_nodes_own_executor_disturbs_no_job(self):
        first, served = self.run_and_compare([make_prompt(run=node("InnerPrompt", samples=["save", 0])), make_prompt()])
        self.assertIn("inner", list_texts(first.events))
        self.assert_served(served)

    def test_an_error_of_the_workflow_is_reported_as_in_comfyui_alone(self):
        gate = self.comfyui.close_gate("parent", 7, action=script.FAIL)
        result = self.rig.run_queue([make_prompt(), make_prompt(failing=node("Pause", seed=7))])[1]
        self.assertEqual((result.local_steps, result.cluster_steps), (0, 0))
        self.assertEqual(result.messages["execution_error"]["node_id"], "failing")
        self.assertEqual([event["name"] for event in result.select("gate")], [gate.name], "it has run twice")

    def test_a_disabled_branch_runs_nowhere(self):
        branches = {"used": node("Text", text="used"), "unused": node("Text", text="unused")}
        choice = node("Choice", first=["unused", 0], second=["used", 0], chosen="second")
        served = self.run_and_compare([make_prompt(), make_prompt(text=choice, **branches)])[1]
        self.assert_served(served)
        self.assertNotIn("unused", list_texts(self.comfyui.read_events() + self.comfyui.read_child_events()))


class NodesOfPacks(Scene):
    """No guest may run these workflows without its owner's consent."""

    HAS_TWO_GPUS = True

    def read_diary(self):
        """Returns and deletes the lines that the nodes Diary have written."""
        path = self.comfyui.output / "diary.txt"
        lines = path.read_text(encoding="utf-8").split()
        path.unlink()
        return lines

    def test_a_sampler_that_turns_out_to_show_something_runs_in_comfyui(self):
        self.reload_models_afterwards()
        result = self.run_and_compare([make_prompt(), make_prompt(sampler=make_sampler("MessagingSampler"))])[1]
        self.assert_local(result)
        self.assertIn("habits.sampled", [event["event"] for event in result.select("message")])

    def test_comfyui_runs_a_node_that_changes_a_setting_of_pytorch_once(self):
        self.reload_models_afterwards()
        self.addCleanup(self.comfyui.request, "/probe/torch-settings", {"float32_matmul_precision": "highest"})
        for assert_place in (self.assert_local, self.assert_served):
            assert_place(self.rig.run_queue([make_prompt(), make_prompt(sampler=make_sampler("FastSampler"))])[1])
            self.assertEqual(self.comfyui.request("/probe/torch-settings", {})["float32_matmul_precision"], "high")

    def test_a_paid_node_runs_only_at_its_turn(self):
        texts = ["a fee", "a fee", "another fee"]
        first, same, other = self.run_and_compare([make_prompt(text=node("PaidText", text=text)) for text in texts])
        self.assert_served(same)
        self.assert_local(other)
        self.assertEqual([list_texts(result.events) for result in (first, same, other)], [texts[:1], [], texts[2:]])
        self.assertFalse(set(texts) & set(list_texts(self.comfyui.read_child_events())))

    def test_a_side_effect_between_samplers_happens_once(self):
        for name in ("Diary", "QuietDiary"):
            with self.subTest(name):
                diary = node(name, samples=["sampler", 0], line="once")
                prompt = add_second_sampler(make_prompt(diary=diary), "diary")
                result = self.run_and_compare([make_prompt(), prompt])[1]
                self.assertEqual(self.read_diary(), ["once"])
                self.assert_counts(result, STEPS, 0)

    def test_a_deleted_prompt_has_no_side_effect(self):
        first, gate = self.rig.hold(make_prompt())
        writing = add_second_sampler(make_prompt(diary=node("Diary", samples=["sampler", 0], line="never")), "diary")
        saving = node("SaveLatent", samples=["sampler", 0], filename_prefix="deleted")
        ids = self.rig.queue_ahead([writing, add_second_sampler(make_prompt(draft=saving), "draft")])
        self.assertEqual(self.rig.read_state()["jobs"], 2)
        self.comfyui.request("/queue", {"delete": ids})
        self.assertEqual(self.rig.settle()["jobs"], 0)
        self.comfyui.open_gate(gate)
        self.comfyui.wait_for_result(first)
        self.assertEqual([*self.comfyui.output.glob("diary*"), *self.comfyui.output.glob("deleted*")], [])

    def test_a_file_between_samplers_is_saved_once(self):
        saving = node("SaveLatent", samples=["sampler", 0], filename_prefix="draft")
        result = self.run_and_compare([make_prompt(), add_second_sampler(make_prompt(draft=saving), "draft")])[1]
        self.assert_served(result)
        self.assertEqual([path.name for path in self.comfyui.output.glob("draft*")], ["draft_00001_.json"])
        self.assertEqual(list((self.comfyui.folder / "temp").rglob("draft*")), [])


class Choices(Scene):
    def expect(self, prompt):
        """Reports the prompt that Run would queue, as the page does. Returns whether it is accepted."""
        is_accepted = self.comfyui.request("/distorch/next", {"prompt": prompt})["accepted"]
        self.rig.settle()
        return is_accepted

    def test_nothing_is_sampled_ahead_unless_both_settings_are_on(self):
        for settings in ({}, {"distorch.useOtherPCs": False}, {**SWITCH_ON, "distorch.sampleAhead": False}):
            with self.subTest(settings):
                self.rig.write_settings(settings)
                for result in self.rig.run_queue(make_prompts(2)):
                    self.assert_local(result)
                    self.assertEqual(result.select("forward"), [])
        self.assertEqual(self.rig.read_state()["children"], 0)

    def test_a_settings_file_that_is_being_written_changes_nothing(self):
        self.rig.settings_file.write_bytes(b"")
        self.assert_served(self.rig.run_queue(make_prompts(2))[1])

    def test_the_next_image_is_prepared_only_on_request(self):
        self.addCleanup(self.expect, None)
        prompts = make_prompts(3)
        self.assertFalse(self.expect({"unfinished": node("Text", text="")}))
        self.assertNotIn("Failed to validate", self.read_log())
        self.assertFalse(self.expect(prompts[0]))
        self.rig.write_settings({**SWITCH_ON, "distorch.prepareNext": True})
        self.assertTrue(self.expect(prompts[0]))
        results = [self.comfyui.run(prompts[0])]
        self.assert_served(results[0])
        self.assertTrue(self.expect(prompts[1]))
        results.append(self.comfyui.run(prompts[2]))
        self.assert_local(results[1])
        self.assert_like_alone(prompts[::2], results)

    def test_run_on_an_unknown_pc_stays_in_comfyui(self):
        self.assert_local(self.comfyui.run(make_prompt(), distorch_run_on="cellar"))
        self.assertIn("cellar is unknown", self.rig.read_status()["note"])
