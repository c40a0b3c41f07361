# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""When the automatic check runs, and what follows from its result. The real Checker is connected to a script."""

import dataclasses
import os
import tempfile
from unittest import mock

import nodes
import torch
from prompts import node, sampler
from scripted import SECOND_GPU, Script, make_gpu, node_error

from comfyui.checks import automatic, built_in, divisions, model_changes, references, rounding, status, verdict
from comfyui.executor.driver.effects import Effects
from comfyui.prompts import graph
from comfyui.scheduler import actions, events
from comfyui.scheduler.gpus import Household
from comfyui.scheduler.placement.division import Partner, Team
from comfyui.scheduler.view import health
from comfyui.scheduler.workers import checks
from comfyui.scheduler.workers.job import Purpose, Reference
from comfyui.workers.job_data.preparation import JobData
from comfyui.workers.planning import files
from comfyui.workers.planning.plans import Entry
from comfyui.workers.processes import repeats
from comfyui.workers.processes.repeats import OwnResult, OwnResults, Repeat

X = torch.zeros(4)
IMAGE = torch.full((1, 2, 2, 3), 0.5)
SAMPLE = {"comfy.sample.sample": "a pack's"}  # See ReplacedCode.describe.


class LoraLoader:
    @classmethod
    def INPUT_TYPES(cls):
        return {"required": {"strength_model": ("FLOAT",)}, "optional": {"text": ("STRING",)}}


def add_lora(strength):
    lora = node("LoraLoader", model=["model", 0], clip=["clip", 0], lora_name="a", strength_model=strength)
    return {"lora": lora, "sampler": sampler(model=["lora", 0])}


def make_steps(error=0.0, **changes):
    denoised = torch.ones(4) * (torch.nan if error is None else 1 + error)
    forward = {"x": X, "sigma": torch.ones(1), "denoised": [denoised], "shapes": [], "model": "", "conditions": ""}
    steps = {"arguments": {"latent_image": [X]}, "tensors": [denoised], "disturbed": [denoised]}
    return {**steps, "forward": {**forward, "other_cause": "", **changes}}


class WithChecker(Script):
    GPU = SECOND_GPU

    def setUp(self):
        super().setUp()
        folder = self.enterContext(tempfile.TemporaryDirectory())
        self.enterContext(mock.patch.dict(os.environ, DISTORCH_TEST_USER=folder))
        self.stamps = {}  # Of the files that ComfyUI has loaded.
        self.identify = self.enterContext(mock.patch.object(files, "identify", return_value=[]))
        self.replaced_code = self.enterContext(mock.patch.object(model_changes, "find_replaced_code", return_value=""))
        self.enterContext(mock.patch.dict(nodes.NODE_CLASS_MAPPINGS, LoraLoader=LoraLoader))
        self.checker = automatic.Checker()
        self.effects = Effects(self.post, None, None, None, None, self.checker)
        self.warm_up(**add_lora(1.0))

    def read_cluster(self):
        proofs = self.state.proofs
        self.household = dataclasses.replace(self.household, excluded=self.checker.list_excluded(self.household.gpus))
        gpus = self.checker.list_unchecked(self.household, self.state.pool.direct_gpus, proofs.reference)
        self.facts["unchecked"] = proofs.reference and events.Unchecked(proofs.reference, gpus, proofs.ended_checks)
        super().read_cluster()

    def carry_out(self, action):
        super().carry_out(action)
        if isinstance(action, actions.FailCheck):
            self.checker.note_failure(action.job, action.note)

    def offer(self, setup=1.0, other_cause="", has_rounded_guidance=False, code=None, teams=(), more=(), **fields):
        """Does what ReferenceRecorder does for a prompt with a LoRA's strength, and returns whether it was kept."""
        item = self.make_item(self.prompt(0, **{**add_lora(setup), **dict(more)}))
        is_complete = checks.needs_proof(self.state, item.plan)
        if is_wanted := self.checker.note_workflow(item, teams) or is_complete:
            model = model_changes.OwnModel(object, other_cause, has_rounded_guidance, rounding.Arithmetic(), 1)
            sampled = OwnResult([[{"samples": X}]], make_steps(), model)._replace(**fields)
            results = {"sampler": sampled, "decode": OwnResult([[IMAGE]], None)}
            own = OwnResults(results, code or {}, self.stamps)
            self.post(events.ReferenceMade(Reference(item, own, frozenset(results), is_complete, teams)))
        self.tick()
        return is_wanted

    def make_item(self, prompt):
        return self.find_item(Entry(0, graph.digest([prompt, self.identify.return_value]), prompt, {}, ["save"]))

    def answer(self, error=0.0, image=IMAGE, latent=X, failure=None, decoded=None, **changes):
        """Ends the running check with the results of its worker. decoded replaces the decoder's entry."""
        self.receive(error, image, latent, decoded, **changes)
        end = {"type": "end", "id": self.job.id, "failure": failure, "failed_node": "", "finished": []}
        with mock.patch.object(automatic, "log"):
            self.effects.children.note_job_message(end, b"")
        self.tick()

    def receive(self, error, image=IMAGE, latent=X, decoded=None, **changes):
        data = self.effects.jobs[self.job.id] = JobData(self.job, results=mock.Mock())
        sampled = {"outputs": [[{"samples": latent}]], "first_steps": make_steps(error, **changes)}
        decoded = {"decode": {"outputs": [[image]], "generators_after": {}}} if decoded is None else decoded
        data.repeat = Repeat({"sampler": sampled, **decoded}, [{}])

    def list_repeats(self):
        return [job for job in self.list_sent(Purpose.CHECK) if job.reference]

    def describe(self):
        return self.checker.describe(self.household, True)[0]

    def read(self):
        """Returns the GPU's state in the tab, and the number of checks that have started."""
        return self.describe()["state"], len(self.list_repeats())


class Checks(WithChecker):
    def test_workflow_is_checked_once_for_each_revision_and_driver(self):
        self.assertEqual(self.read(), ("unchecked", 0))
        self.offer()
        self.assertEqual((self.job.cut.targets, self.job.tries_steps), (["sampler", "decode"], True))
        self.answer(0.01)
        self.assertEqual((self.offer(2.0), self.read()), (False, ("checked", 1)))
        self.identify.return_value = ["another file"]
        self.assertEqual((self.offer(), self.read()), (True, ("unchecked", 2)))
        self.answer(0.01)
        identity = self.GPU.identity._replace(driver="590.1")
        self.household = Household((dataclasses.replace(self.GPU, identity=identity),))
        self.tick()
        self.assertEqual(self.read(), ("unchecked", 3))

    def test_prompt_cancels_a_check_until_comfyui_is_idle(self):
        self.offer()
        self.begin(self.prompt(1))
        self.assertEqual(self.list_cancelled(), self.list_repeats())
        self.end_job(node_error("interrupted"))
        self.assertEqual(self.read(), ("unchecked", 1))
        self.end()
        self.tick()
        self.assertEqual(self.read(), ("unchecked", 2))

    def test_difference_with_another_cause_waits_for_another_setup(self):
        for count, (here, there, code) in enumerate((("a patch", "", ""), ("", "a LoRA", ""), ("", "", "a pack")), 1):
            self.replaced_code.return_value = code
            self.offer(count, here)
            self.answer(None, other_cause=there)
            self.assertEqual((self.offer(count), self.read()), (False, ("unchecked", count)))
            self.assertIn(f"but {here}{there}{code} may be", self.describe()["lines"][0])

    def test_other_inputs_in_the_worker_exclude_no_gpu(self):
        cases = {"a LoRA": {"model": "other"}, "a conditioning": {"conditions": "other"}, "a noise": {"x": X + 1}}
        for count, (cause, changes) in enumerate(cases.items()):
            self.offer(count)
            self.answer(1.4, **changes)
            self.assertIn(f"but {cause}", self.describe()["lines"][0])
        self.offer(9)
        self.stamps[files.Reference("", "vae.safetensors")] = {"path": (1, 2)}
        self.answer(1.4)
        self.assertIn("but a change of the file", self.describe()["lines"][0])

    def test_a_forward_that_cannot_be_compared_costs_no_backoff(self):
        self.offer()
        self.answer(denoised=[])
        self.assertEqual((self.read(), self.describe()["lines"][0][-9:]), (("unchecked", 1), "compared."))
        self.assertTrue(self.state.may_take(self.state.latest.plan, self.GPU.name))

    def test_a_lost_result_leaves_only_its_own_node_inconclusive(self):
        self.offer()
        self.answer(decoded={"decode": None})
        self.assertEqual(self.read()[0], "unchecked")
        self.assertRegex(self.describe()["lines"][0], "VAEDecode.* cannot be compared")
        self.offer(2.0)
        self.answer(1.4, decoded={"decode": None})
        self.assertEqual(self.read()[0], "excluded")

    def test_a_job_that_fails_after_its_forward_can_exclude_but_not_pass(self):
        for error, state in ((0.0, "unchecked"), (1.4, "excluded")):
            self.offer(error)
            self.answer(error, decoded={}, failure=repeats.refuse("its result is not finite"))
            self.assertEqual(self.read()[0], state)

    def test_a_wrong_forward_excludes_although_its_child_then_crashes(self):
        self.offer()
        self.receive(1.4, decoded={})
        child = self.effects.children._running[0] = mock.Mock(gpu=self.GPU.name, output=())
        with mock.patch.object(self.job, "is_guest", False), self.assertLogs("distorch", "WARNING"):
            self.effects.children._note_exit(0, child, 1)
        self.assertEqual(self.checker.list_excluded([self.GPU]), (self.GPU.name,))

    def test_an_emptied_cache_frees_the_reference(self):
        self.offer()
        self.post(events.CacheEmptied())
        self.assertIsNone(self.state.proofs.reference)

    def test_only_comfyuis_rows_of_a_shared_forward_are_compared(self):
        self.offer()
        self.answer(denoised=[torch.ones(4), -torch.ones(4)])
        self.assertEqual(self.read()[0], "checked")

    def test_a_wrong_decoder_excludes_unless_a_pack_could_be_the_cause(self):
        for pack_node, state in (("PatchVAE", "unchecked"), ("", "excluded")):
            self.checker.histories.pack_node = pack_node
            self.offer(len(pack_node))
            self.answer(image=0 * IMAGE)
            self.assertEqual(self.read()[0], state)
        self.assertLess(verdict.measure_outputs([0.001 * IMAGE], [0.003 * IMAGE]), rounding.MAX_LIMIT / 10)

    def test_check_again_needs_no_new_prompt(self):
        self.offer()
        self.answer(1.4, model="other")
        self.checker.act(self.GPU.name, status.AGAIN)
        self.tick()
        self.assertEqual(self.read(), ("unchecked", 2))

    def test_an_unequal_gpus_limit_follows_from_rounding(self):
        for revision, (error, state) in enumerate(((0.06, "checked"), (0.07, "excluded"))):
            self.identify.return_value = [revision]
            self.offer()
            self.answer(error)
            self.assertEqual(self.read()[0], state)

    def test_rounded_guidance_explains_only_a_moderate_error(self):
        for error, state in ((0.6, "unchecked"), (1.0, "excluded")):
            self.offer(error, has_rounded_guidance=True)
            self.answer(error)
            self.assertEqual(self.read()[0], state)
        self.assertFalse(verdict.is_within_guidance_rounding(None))

    def test_failed_job_excludes_no_gpu_and_is_repeated_on_request(self):
        self.offer()
        self.end_job(node_error("out of memory"))
        self.assertEqual(self.read(), ("unchecked", 1))
        self.assertIn("out of memory", self.describe()["lines"][0])
        self.assertTrue(self.state.has_worker(self.state.latest.plan, self.GPU.name))
        acts = [self.checker.act(self.GPU.name, action) for action in (status.USE, status.AGAIN)]
        self.assertEqual(acts, [False, True])
        self.tick()
        self.assertEqual(self.read(), ("unchecked", 2))

    def test_excluded_gpu_gets_no_job_until_the_override(self):
        self.offer()
        self.answer(1.4)
        self.start(self.prompts(2))
        self.assertEqual((self.read(), self.list_started()), (("excluded", 1), []))
        self.checker.act("attic", status.USE)
        self.tick()
        self.make_ready()
        self.assertEqual((self.read(), self.list_started()), (("used anyway", 1), ["1"]))

    def test_excluded_gpus_finished_job_is_not_used(self):
        self.start(self.prompts(1))
        self.step(there=True)
        self.end_job()
        self.post(events.ExclusionsRead(("attic",)))
        self.end()
        self.assertIsNone(self.begin(self.queue.pop().prompt))


class OtherFunctions(WithChecker):
    def test_another_result_excludes_no_gpu_if_only_comfyui_has_replaced_a_function(self):
        self.offer(code=SAMPLE)
        self.answer(1.4)
        self.assertEqual((self.read(), self.checker.list_excluded([self.GPU])), (("unchecked", 1), ()))
        self.assertIn("comfy.sample.sample may be the cause", str(self.describe()))


class EqualGPU(WithChecker):
    GPU = make_gpu("den/cuda:1", is_local=True, equals_own=True, uuid="second", direct_obstacle="")

    def test_rounding_passes(self):
        self.offer()
        self.answer(0.01)
        self.assertEqual(self.read(), ("checked", 1))

    def test_an_error_of_5_percent_fails_also_with_rounded_guidance(self):
        self.offer(has_rounded_guidance=True)
        self.answer(0.05)
        self.assertEqual(self.read(), ("excluded", 1))

    def send_result_after_check(self, fault):
        """Returns whether the driver has stored a result that follows the built-in check at once."""
        self.start(self.prompts(1))
        job = self.job
        data = self.effects.jobs[job.id] = JobData(job, results=mock.Mock())
        child = mock.Mock(gpu=job.gpu)
        for message in ({"type": "checked", "code": "a", "fault": fault}, {"type": "node"}):
            self.effects.children._receive(self.child, child, {**message, "id": job.id}, b"")
        return data.results.note_node.called

    def test_a_result_counts_after_a_passed_built_in_check(self):
        self.assertTrue(self.send_result_after_check(None))
        self.assertEqual(self.list_cancelled(), [])

    def test_a_pass_outlasts_a_restart_until_the_code_or_the_driver_changes_or_a_fault_occurs(self):
        def restart(gpu=self.GPU):
            checker = automatic.Checker()
            checker.list_unchecked(Household((gpu,)), (), None)
            return checker.find_checked_code(gpu.name)

        self.assertEqual(restart(), "")
        for code in ("a", "b"):
            self.checker.conclude_built_in(self.GPU.name, code, None)
            self.assertEqual((restart(), len(automatic.open_store().list_outcomes())), (code, 1))
        self.assertEqual(restart(dataclasses.replace(self.GPU, identity=self.GPU.identity._replace(driver="1"))), "")
        with self.assertLogs("distorch", "WARNING"):
            self.checker.conclude_built_in(self.GPU.name, "b", {"layer": "a layer", "error": 1.0})
        self.assertEqual(restart(), "")
        self.checker.act(self.GPU.name, status.AGAIN)
        self.assertEqual(restart(), "")

    def test_no_result_overtakes_the_cancellation_after_a_fault(self):
        with self.assertLogs("distorch", "WARNING"):
            self.assertFalse(self.send_result_after_check({"layer": "a layer", "error": None}))
        self.assertEqual(self.list_cancelled(), self.list_sent(Purpose.QUEUED))
        self.assertIn("a layer has NaN", self.describe()["lines"][0])


class Divisions(WithChecker):
    GPU = EqualGPU.GPU
    PARTNER = Partner(GPU.name, "second", 50, is_equal=True)

    def divide(self, *partners, group_count=1, **fields):
        return self.offer(teams=(("sampler", Team(partners or (self.PARTNER,), group_count)),), **fields)

    def find_wrong(self, error=1.4, **fields):
        self.divide(**fields)
        with self.assertLogs(divisions.log, "WARNING"):
            self.answer(error)

    def is_refused(self, checker=None, **more):
        item = self.make_item(self.prompt(1, **{**add_lora(0.5), **more}))
        return bool((checker or self.checker).explain_wrong_division(item))

    def make_latent(self, side, **inputs):
        latent = node("VAEEncode", width=side, height=side, **{"batch_size": 1, **inputs})
        return {"latent": latent, "sampler": sampler(model=["lora", 0], latent_image=["latent", 0])}

    def test_a_wrong_step_turns_off_the_division_and_leaves_the_gpu_to_its_own_check(self):
        self.assertFalse(self.is_refused())
        self.find_wrong()
        self.assertEqual((self.is_refused(), self.checker.list_excluded([self.GPU])), (True, ()))
        self.assertIn("differs from the whole step by 140.0 %", self.describe()["lines"][-1])
        self.assertFalse(self.divide())
        self.assertFalse(checks.has_reference(self.state, self.state.latest.plan, is_complete=False))
        self.offer()
        self.answer(1.4)
        self.assertEqual(self.read(), ("excluded", 2))

    def test_a_failure_covers_all_sizes_of_its_patches_and_outlasts_a_restart(self):
        self.find_wrong(None, other_cause="a patch", more=self.make_latent(1024))
        restarted = automatic.Checker()
        restarted.list_unchecked(self.household, (), None)
        self.assertTrue(self.is_refused(restarted, **self.make_latent(2048)))
        lora = graph.with_inputs(add_lora(1.0)["lora"], {"lora_name": "b"})
        self.assertFalse(self.is_refused(lora=lora, **self.make_latent(1024)))
        self.checker.act(self.GPU.name, status.AGAIN)
        self.assertFalse(self.is_refused(**self.make_latent(1024)))

    def test_a_failure_covers_another_text_of_the_models_node(self):
        self.find_wrong()
        self.assertTrue(self.is_refused(lora=graph.with_inputs(add_lora(0.5)["lora"], {"text": "a cat"})))

    def test_a_wrong_step_makes_a_gpu_repeat_the_check_that_it_has_passed(self):
        self.offer()
        self.answer()
        self.find_wrong()
        self.assertTrue(self.offer())
        self.answer(1.4)
        self.assertEqual(self.read(), ("excluded", 3))

    def test_a_step_with_other_inputs_blames_no_division(self):
        self.divide()
        self.answer(1.4, conditions="other")
        self.assertEqual((self.is_refused(), self.read()[1]), (False, 1))

    def test_a_failure_names_only_the_divided_images_of_its_workflow(self):
        prompts = {"first": add_lora(1.0), "whole": add_lora(0.7), "later": add_lora(0.5), "other": {}}
        for name, patches in prompts.items():
            item = dataclasses.replace(self.make_item(self.prompt(0, **patches)), id=name)
            if name != "whole":
                self.checker.note_division(item)
        self.end_prompts(*prompts)
        self.find_wrong()
        self.assertEqual(self.describe()["lines"][-1], "These divided results may be wrong: first.png, later.png.")

    def end_prompts(self, *names):
        for name in names:
            self.end_run(name, f"{name}.png")

    def end_run(self, name, file, is_restarting=False):
        self.checker.note_results(self.make_named_item(name), {"save": {"images": [{"filename": file}]}}, is_restarting)

    def make_named_item(self, name, **nodes):
        return dataclasses.replace(self.make_item(self.prompt(0, **add_lora(1.0), **nodes)), id=name)

    def test_no_tick_reads_comfyuis_history_and_the_names_are_written_once(self):
        self.checker.note_division(self.make_named_item("first"))
        server = self.enterContext(mock.patch.object(built_in, "running_prompt")).find_server
        write = self.enterContext(mock.patch.object(divisions, "FILE", read=lambda _: None)).write
        self.checker.list_unchecked(self.household, (), None)
        server.assert_not_called()
        self.end_prompts("first", "first", "whole")
        write.assert_called_once()

    def test_a_failure_names_the_images_of_both_runs_of_a_restarted_prompt(self):
        self.checker.note_division(self.make_named_item("first"))
        self.end_run("first", "early.png", is_restarting=True)
        self.end_run("first", "late.png")
        self.find_wrong()
        self.assertEqual(self.describe()["lines"][-1], "These divided results may be wrong: early.png, late.png.")

    def test_a_failure_names_the_images_from_before_a_restart(self):
        self.checker.note_division(self.make_named_item("earlier"))
        self.end_prompts("earlier")
        self.checker._divisions = divisions.Divisions()
        self.find_wrong()
        self.assertEqual(self.describe()["lines"][-1], "These divided results may be wrong: earlier.png.")

    def test_a_failure_names_the_images_that_stem_from_a_cached_divided_latent(self):
        self.checker.note_division(self.make_named_item("first"))
        self.checker.note_prompt(self.make_named_item("again", save=node("SaveImage", images=["decode", 0])))
        self.checker.note_prompt(dataclasses.replace(self.make_item(self.prompt(0, **add_lora(0.7))), id="whole"))
        self.end_prompts("first", "again", "whole")
        self.find_wrong()
        self.checker.note_prompt(self.make_named_item("repeated"))
        self.end_prompts("repeated")
        self.assertEqual(self.describe()["lines"][-1], "These divided results may be wrong: first.png, again.png.")

    def test_the_log_names_the_images_that_the_tab_only_counts(self):
        names = [str(number) for number in range(built_in.MAX_NAMED_IMAGES + 1)]
        for name in names:
            self.checker.note_division(self.make_named_item(name))
            self.end_prompts(name)
        self.divide()
        with self.assertLogs(divisions.log, "INFO") as logs:
            self.answer(1.4)
        self.assertTrue(self.describe()["lines"][-1].endswith(f"{names[-2]}.png and 1 more."))
        self.assertIn(f"{names[-1]}.png.", "".join(logs.output))

    def test_a_pass_holds_for_one_team_and_class_of_size(self):
        def needs_check(*partners, side=1024, group_count=1, **inputs):
            if is_due := self.divide(*partners, group_count=group_count, more=self.make_latent(side, **inputs)):
                self.answer()
            return is_due

        self.enterContext(mock.patch.object(automatic, "omit_numbers", return_value="code"))  # No input here is an INT.
        self.assertTrue(needs_check())
        self.assertFalse(needs_check(self.PARTNER._replace(percent=45), side=1088))
        self.assertTrue(needs_check(side=2048))
        self.assertTrue(needs_check(batch_size=2))
        self.assertTrue(needs_check(self.PARTNER, Partner("den/cuda:2", "third", 20, is_equal=True)))
        four = [Partner(f"den/cuda:{index}", str(index), 25, is_equal=True) for index in (1, 2, 3)]
        self.assertEqual([needs_check(*four, group_count=count) for count in (1, 2, 2)], [True, True, False])

    def test_pairs_need_another_check_if_a_second_sampler_gets_guidance(self):
        def describe(cfg):
            second = sampler(cfg=cfg, latent_image=["sampler", 0])
            prompt = self.prompt(0, sampler=sampler(cfg=3.5), second=second)
            prompt["decode"]["inputs"]["samples"] = ["second", 0]
            team = Team((self.PARTNER._replace(percent=25),) * 3)
            return references.describe_division(self.make_item(prompt), (("sampler", team), ("second", team)))

        self.assertEqual([describe(cfg) == describe(3.5) for cfg in (4.0, 1.0)], [True, False])

    def test_a_gpu_outside_the_team_judges_neither_the_division_nor_itself(self):
        self.divide(Partner("den/cuda:2", "third", 50, is_equal=True))
        self.answer(1.4)
        self.assertEqual((self.is_refused(), self.read()), (False, ("unchecked", 1)))

    def test_a_wrong_decoder_still_excludes_its_gpu(self):
        self.divide()
        self.answer(image=0 * IMAGE)
        self.assertEqual((self.is_refused(), self.read()), (False, ("excluded", 1)))

    def test_the_limit_of_a_block_between_unequal_gpus_follows_from_the_types(self):
        team = Team((self.PARTNER, Partner("den/cuda:2", "third", 25, is_equal=False)), group_count=1)
        fraction = team.find_unequal_fraction(range(3))
        limits = []
        for fields in ({}, {"quantises_attention": True}, {"rounds_to_8_bits": True}):
            with mock.patch.object(model_changes, "describe_arithmetic", return_value=rounding.Arithmetic(**fields)):
                limits.append(round(self.checker.find_block_limit(fraction, None, {}), 3))
        self.assertEqual(limits, [0.01, 0.045, 0.089])


class UnequalGPU(WithChecker):
    GPU = dataclasses.replace(EqualGPU.GPU, equals_own=False)

    def test_an_error_of_7_percent_fails(self):
        self.offer()
        self.answer(0.07)
        self.assertEqual(self.read(), ("excluded", 1))

    def test_an_agent_that_has_failed_the_built_in_check_is_named_during_setup(self):
        cause = "open cuda:1: the GPU has failed the built-in check: a norm in float32 is not finite"
        lost = dataclasses.replace(self.GPU, absence="it cannot be opened", lost_cause=cause)
        self.household = Household((lost,), nodes=("den",))
        self.tick()
        self.assertEqual(health.describe_readiness(self.state)["text"], "den/cuda:1 has failed a check.")
