# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Use my other GPUs from end to end: queues go through the hooks, a confined child and two agents. See rig/."""

import re

import script
from rig import AS_BEFORE, OTHER_PC, SWITCH_ON, THIS_PC, WITH_AGENT, previews
from rig.scene import MAX_ROUNDING, Scene, measure_error
from rig.workflows import LORA, MODEL, STEPS, find_seed, make_prompt, make_replayed_prompt, make_sampler, node


def make_prompts(count, **nodes):
    return [make_prompt(**nodes) for _ in range(count)]


def add_second_sampler(prompt, source, **inputs):
    """Returns a prompt that saves the result of a further sampler, whose latent is from a node."""
    second = make_sampler(latent_image=[source, 0], denoise=0.5, **inputs)
    return {**prompt, "second": second, "save": node("SaveLatent", samples=["second", 0], filename_prefix="image")}


def list_texts(events):
    return [event["text"] for event in events if event["kind"] == "encoding"]


def assert_replacement_runs(scene):
    """Only ComfyUI's process has the replacement, as if the child lacked a pack."""
    scene.comfyui.request("/probe/replace-function", {"factor": 2})
    scene.addCleanup(scene.comfyui.request, "/probe/replace-function", {"factor": 0})
    prompts = make_prompts(2)
    served = scene.rig.run_queue(prompts)[1]
    scene.assert_served(served)
    scene.assertLess(measure_error(served.values, 2 * scene.rig.alone.run(prompts[1]).values), MAX_ROUNDING)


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
        self.assertEqual(queue["shares"], {THIS_PC: 1, OTHER_PC: 3})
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

    def test_comfyuis_replaced_function_runs_around_the_guests_sampling(self):
        assert_replacement_runs(self)

    def test_a_waiting_prompt_shows_its_jobs_previews(self):
        previews.assert_live(self, self.rig, make_prompt())


class Agent(Scene):
    """The other PC's agent computes forwards for a child on this PC."""

    SETTINGS = WITH_AGENT

    def test_run_on_gives_the_agent_no_loader_that_it_cannot_replace(self):
        prompt = make_prompt(loader=node("UNETLoader", unet_name=MODEL, weight_dtype="fp8_e4m3fn"))
        prompt["lora"] = node("LoraLoaderModelOnly", model=["model", 0], lora_name=LORA, strength_model=0.7)
        prompt["sampler"]["inputs"]["model"] = ["lora", 0]
        self.assert_local(self.comfyui.run(prompt, distorch_run_on=OTHER_PC))
        self.assertRegex(self.read_log(), "ComfyUI computes this prompt itself, because .* stores its weights in fp8")

    def test_a_sampler_that_shows_its_result_is_replayed_while_its_job_is_under_way(self):
        prompt = make_replayed_prompt()
        prompt_id, gate = self.rig.begin_replay(prompt, 2)
        self.comfyui.open_gate(gate)
        result = self.comfyui.wait_for_result(prompt_id)
        self.assert_replayed(result)
        self.assert_like_alone([prompt], [result])

    def test_a_packs_sampler_and_patches_are_adopted(self):
        stack = node("LoraStack", model=["model", 0], lora_name=LORA, strength_model=0.7)
        patch = node("SeededPatch", model=["stack", 0])
        prompt = make_prompt(stack=stack, patch=patch, sampler=make_sampler("SamplerWithModel", model=["patch", 0]))
        self.reload_models_afterwards()
        self.assert_served(self.run_and_compare([make_prompt(), prompt])[1])

    def test_a_sampler_that_turns_out_to_show_something_is_replayed(self):
        self.reload_models_afterwards()
        prompts = [make_prompt(), make_prompt(sampler=make_sampler("MessagingSampler"))]
        self.assert_replayed(self.run_and_compare(prompts)[1])
        self.assertIn("(MessagingSampler), which saves its result, or shows more than images", self.read_log())

    def test_comfyuis_replaced_function_runs_around_the_jobs_sampling(self):
        assert_replacement_runs(self)

    def test_neither_form_of_a_model_is_loaded_again(self):
        for make, name in ((make_prompt, "KSampler"), (make_replayed_prompt, "ShowingSampler")):
            self.rig.run_queue([make(), make()])
            for result in self.rig.run_queue([make(), make(), make()]):
                self.assertEqual(result.classes, [name, "SaveLatent"])

    def test_a_served_sampler_does_not_pass_the_clusters_model_on(self):
        prompts = [make_prompt(sampler=make_sampler("ShowingSamplerWithModel")) for _ in range(2)]
        self.reload_models_afterwards()
        self.assert_replayed(self.rig.run_queue(prompts)[1])
        connected = add_second_sampler(prompts[1], "sampler", model=["sampler", 1])
        result = self.comfyui.run(connected)
        self.assert_local(result, 2 * STEPS)
        self.assertIn("runs again in ComfyUI", self.read_log())
        self.assert_like_alone([connected], [result])

    def test_run_on_repeats_a_cached_image_on_that_pc(self):
        prompt = make_prompt()
        self.assert_local(self.comfyui.run(prompt))
        result = self.comfyui.run(prompt, distorch_run_on=OTHER_PC)
        self.assert_counts(result, 0, STEPS)
        self.assertIn(f"Made on {OTHER_PC} in", result.text)
        self.assert_like_alone([prompt], [result])


class AsBefore(Scene):
    """Without a route, the agents share a single image by the measured jobs."""

    SETTINGS = {**AS_BEFORE, "distorch.directJobs": False}

    def test_a_single_image_is_shared_once_the_other_pc_is_known_to_be_fast(self):
        prompts = [make_prompt(sampler=make_sampler(cfg=2.0)) for _ in range(5)]
        prompts[2]["text"] = node("Text", text="shared")  # An unknown node must have run in a child first.
        self.comfyui.run(prompts[0])
        _, held = self.rig.hold(prompts[1])
        gates = [self.comfyui.close_gate("child", find_seed(prompts[2]), step) for step in range(1, STEPS)]
        prompt_id = self.comfyui.submit(prompts[2])
        for step, gate in enumerate(gates, 1):
            self.rig.wait_for_job(prompt_id, step)
            self.rig.plan(script.STEP_SECONDS)
            self.comfyui.open_gate(gate)
        self.rig.settle()
        self.comfyui.open_gate(held)
        self.assert_served(self.comfyui.wait_for_result(prompt_id))
        self.rig.settle()
        self.assert_local(self.comfyui.run(prompts[3]))
        self.rig.write_settings({**self.SETTINGS, "distorch.shareSingleImages": True})
        self.rig.settle()
        shared = self.comfyui.run(prompts[4])
        self.assert_counts(shared, 0, STEPS)
        self.assert_like_alone(prompts[4:], [shared])
        self.rig.write_settings({})
        first, second = (self.comfyui.run(make_prompt()) for _ in range(2))
        kinds = [event["kind"] for event in first.events if event["kind"] in ("free", "load")]
        self.assertEqual((kinds[0], kinds[-1]), ("free", "load"), "the agent leaves before ComfyUI loads its model")
        self.assertEqual((shared.select("free"), second.select("free")), ([], []))


class OwnLoader(Scene):
    def test_a_replica_samples_ahead_without_the_switch(self):
        def is_one_done():
            self.rig.find_pcs()
            return any(row["state"] == "done" for row in self.rig.read_status()["prompts"])

        self.rig.write_settings({})
        loader = node("DistorchLoadDiffusionModel", model=MODEL, dtype="f32", virtual_vram_gb=0.0, allocation="")
        prompts = make_prompts(3)
        gate = self.comfyui.close_gate("parent", find_seed(prompts[0]), 2)
        _, held = self.rig.hold(make_prompt())  # A prompt without a queue behind it would be split between both PCs.
        ids = [self.comfyui.submit({**prompt, "model": loader}) for prompt in prompts]
        long = make_prompt(model=loader, sampler=make_sampler(steps=100_000))  # A replica must repay its loading.
        self.comfyui.close_gate("child", find_seed(long))
        long_id = self.comfyui.submit(long)
        self.rig.plan()
        self.comfyui.open_gate(held)
        self.comfyui.wait_at_gate(gate)
        self.comfyui.wait_until("a replica has finished a job", is_one_done)
        self.comfyui.request("/queue", {"delete": [long_id]})
        self.comfyui.open_gate(gate)
        results = [self.comfyui.wait_for_result(prompt_id) for prompt_id in ids]
        (home,) = re.findall(r"Made on (\w+) in", results[0].text)
        (spare,) = {THIS_PC, OTHER_PC} - {home}
        self.assertRegex(results[1].text + results[2].text, f"Made on {spare} in .*, before its turn")
        for prompt, result in zip(prompts, results):
            self.assertLess(measure_error(result.values, self.rig.alone.run(prompt).values), MAX_ROUNDING)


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


class NodesForTheAgent(Scene):
    """No guest may run these workflows."""

    SETTINGS = WITH_AGENT

    def read_diary(self):
        """Returns and deletes the lines that the nodes Diary have written."""
        path = self.comfyui.output / "diary.txt"
        lines = path.read_text(encoding="utf-8").split()
        path.unlink()
        return lines

    def test_comfyui_encodes_each_text_once_and_sends_it(self):
        texts = ["a cat", "a dog", "a bird"]
        encoder = node("LocalEncoderLoader")
        prompts = [make_prompt(clip=encoder, text=node("CLIPTextEncode", clip=["clip", 0], text=t)) for t in texts]
        _, gate = self.rig.hold(make_prompt())
        last_gate = self.comfyui.close_gate("parent", find_seed(prompts[0]))
        ids = [self.comfyui.submit(prompt) for prompt in prompts]
        self.comfyui.open_gate(gate)
        self.comfyui.wait_at_gate(last_gate)
        self.rig.settle()
        self.comfyui.open_gate(last_gate)
        results = [self.comfyui.wait_for_result(prompt_id) for prompt_id in ids]
        self.assert_served(results[1])
        self.assertEqual(list_texts(results[0].events)[:2], texts[:2])
        self.assertEqual(sorted(list_texts(event for result in results for event in result.events)), sorted(texts))
        self.assertFalse(set(texts) & set(list_texts(self.comfyui.read_child_events())))
        self.assert_like_alone(prompts, results)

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
