# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The readiness job, the causes of failures, the children's memory caps, and the records of prompts."""

import importlib
import json
import logging
import tempfile
import types
from unittest import mock

import comfy.model_management
import folder_paths
import test_lookahead_turn
import torch
from prompts import node

from comfyui.checking import store
from comfyui.lookahead.core import failures
from comfyui.lookahead.driver import survey as machines
from comfyui.setup import readiness_screen

ATTIC = store.PC("attic", "RTX 3060", "580.1", "0.2")
MIB = 1 << 20
TRACEBACK = """
  File "/home/ann/ComfyUI/main.py", line 5, in start_comfyui
  File "C:\\Users\\Ann Lee\\ComfyUI\\comfy\\samplers.py", line 6, in sample
  File "/home/ann/venv/lib/python3.12/site-packages/torch/cuda/__init__.py", line 7 in _lazy_init
"""
FRAMES = ["main.py:5 in start_comfyui", "comfy/samplers.py:6 in sample", "torch/cuda/__init__.py:7 in _lazy_init"]
KERNEL_ERROR = {"stage": "compute", "summary": "attic failed while computing", "error": "NotImplementedError: 'sdpa'"}


class Household(test_lookahead_turn.Planning):
    """den with the switch on, and attic."""

    SETTINGS = {"uses_other_pcs": True}
    prompt, step = (vars(test_lookahead_turn.Switching)[name] for name in ("prompt", "step"))

    def setUp(self):
        super().setUp()
        folder = self.enterContext(tempfile.TemporaryDirectory())
        self.patch(mock.patch.object(folder_paths, "get_user_directory", lambda: folder))
        self.patch(mock.patch.object(logging.getLogger("distorch"), "disabled", True))
        self.patch(mock.patch.object(self.dispatcher, "_record_times"))
        self.set_attic()

    def set_attic(self, pc=ATTIC, free_bytes=0):
        free = {"attic": free_bytes}
        self.survey.household = machines.Household(("attic", "den"), ("attic",), pcs=(pc,), free_bytes=free)
        self.dispatcher._plan()

    def begin(self, nodes, name="0"):
        running = super().begin(nodes, name)
        running.times.nodes["sampler"] = None  # it has run
        return running

    def wait(self, seconds=600):
        self.now += seconds
        self.dispatcher._plan()

    def read(self):
        readiness = self.dispatcher.status()["readiness"]
        return f"{readiness['state']}: {readiness['text']}"

    def list_jobs(self, is_test):
        jobs = [message for message in self.child.sent if message["type"] == "job"]
        return [job for job in jobs if (job["targets"] == ["check"]) == is_test]

    def fail_job(self, failure):
        self.receive("end", failure=failure, failed_node="sampler", finished=[])

    def become_ready(self):
        self.receive("ready")
        self.receive("end")

    def run_alone(self, seed=99):
        """Runs one prompt in ComfyUI, after which attic repeats it."""
        self.begin(self.prompt(seed), str(seed))
        self.step(range(1, 5))
        self.dispatcher.end(self.state.running, is_success=True)
        self.dispatcher._plan()

    def fail_queues(self, failure, count):
        """Fails each job of some queues."""
        for _ in range(count):
            self.wait(301)
            jobs = len(self.list_jobs(is_test=False))
            self.enqueue([self.prompt(self.now + 1)])
            self.begin(self.prompt(self.now))
            self.dispatcher._plan()
            if not self.state.pool.ready_count:
                self.receive("ready")
            if len(self.list_jobs(is_test=False)) > jobs:
                self.fail_job(failure)
            self.begin_next()
            self.dispatcher.end(self.state.running, is_success=True)


class Readiness(Household):
    def test_ready_only_after_the_job_has_passed(self):
        self.assertIn("waiting: Waiting for the process that samples ahead", self.read())
        self.receive("ready")
        self.assertEqual(self.read(), "waiting: Running a small test job on attic.")
        self.assertEqual(self.list_jobs(is_test=True)[0]["prompt"]["model"]["inputs"]["excludes"], "den")
        self.demo_model.release.assert_not_called()
        self.receive("end")
        self.assertRegex(self.read(), "^ready")
        self.demo_model.release.assert_called_once_with(mock.ANY, "attic")
        self.wait()
        self.assertEqual(len(self.list_jobs(is_test=True)), 1)

    def test_new_driver_is_tested_without_the_childs_cache(self):
        self.become_ready()
        self.set_attic(ATTIC._replace(driver="610.0"))
        first, second = self.list_jobs(is_test=True)
        self.assertNotEqual(first["epoch"], second["epoch"])
        self.assertRegex(self.read(), "^waiting")

    def test_other_packs_are_tested(self):
        self.become_ready()
        self.configure(permissions=self.load("catalog").Permissions(allowed=frozenset(["pack"])))
        self.dispatcher._plan()
        self.assertEqual(len(self.list_jobs(is_test=True)), 2)

    def test_prompt_goes_first_and_its_job_is_a_proof(self):
        self.receive("ready")
        self.begin(self.prompt(0))
        self.assertEqual(self.child.sent[-1]["type"], "cancel")
        self.receive("end")
        self.assertIn("Waiting for the end of the queue", self.read())
        self.dispatcher.end(self.state.running, is_success=True)
        self.dispatcher._plan()
        self.assertIn("Waiting for attic to finish its first job", self.read())
        self.receive("end")
        self.assertEqual((self.read()[:5], len(self.list_jobs(is_test=True))), ("ready", 1))

    def test_prompts_failed_job_is_no_proof(self):
        self.receive("ready")
        running = self.begin(self.prompt(0))
        self.receive("end")  # of the cancelled readiness job
        self.dispatcher.end(running, is_success=True)
        self.dispatcher._plan()
        self.assertEqual(len(self.list_jobs(is_test=False)), 1)
        self.fail_job({"stage": "node", "summary": "node 6 (KSampler) failed", "error": "ValueError"})
        self.assertEqual(self.read(), "waiting: Running a small test job on attic.")

    def test_job_evicts_no_model(self):
        self.demo_model.has_free_memory.return_value = False
        self.receive("ready")
        self.assertEqual(self.list_jobs(is_test=True), [])
        self.assertIn("The GPU of attic is too full", self.read())
        self.demo_model.has_free_memory.return_value = True
        self.wait(10)
        self.assertEqual(len(self.list_jobs(is_test=True)), 1)

    def test_identical_failure_is_tried_three_times_and_again_on_request(self):
        self.receive("ready")
        for _ in range(3):
            self.fail_job(KERNEL_ERROR)
            self.assertEqual(self.read(), "failed: attic failed while computing.")
            self.wait(20)
        self.assertEqual(len(self.list_jobs(is_test=True)), 3)
        (failure,) = self.dispatcher.status()["failures"]
        self.assertEqual((failure["error"], failure["is_stopped"]), (KERNEL_ERROR["error"], True))
        self.dispatcher.retry_returned()
        self.dispatcher._plan()
        self.receive("end")
        self.assertEqual((self.read()[:5], self.dispatcher.status()["failures"]), ("ready", []))

    def test_try_again_needs_a_new_proof(self):
        self.become_ready()
        self.fail_queues(KERNEL_ERROR, 1)
        self.dispatcher.retry_returned()
        self.assertEqual((self.read()[:7], self.dispatcher.status()["note"]), ("waiting", ""))

    def test_child_that_cannot_start_ends_the_proof(self):
        self.become_ready()
        self.receive("exit", code=-9)
        self.start_child_for_queue()
        self.receive("failed", stage="gpu", error="busy")
        self.configure(prepares_next=True)  # it allows new attempts
        self.dispatcher._plan()
        self.assertRegex(self.read(), "^waiting")

    def start_child_for_queue(self):
        self.enqueue([self.prompt(1)])
        self.begin(self.prompt(0))
        self.dispatcher._plan()

    def test_pc_that_never_answers_fails(self):
        self.receive("ready")
        self.child.awaits_cluster = True
        self.wait(301)
        self.assertEqual(self.read(), "failed: attic does not finish its test job.")

    def test_child_that_hangs_is_blamed_instead_of_the_pc(self):
        for _ in range(3):
            self.receive("ready")
            self.now += 1
            self.receive("accepted")
            self.wait(299.5)
            for seconds in (1, 1, 20):
                self.wait(seconds)
        (failure,) = self.dispatcher.status()["failures"]
        self.assertEqual((failure["what"], failure["is_stopped"]), ("The process that samples ahead hangs.", True))

    def test_outage_is_named_while_the_job_is_repeated(self):
        self.receive("ready")
        self.fail_job({"stage": "connection", "summary": "a PC became unavailable", "error": "refused"})
        self.assertRegex(self.read(), "^waiting: .* a PC became unavailable: refused")

    def test_failed_node_of_the_job_is_not_the_users(self):
        self.receive("ready")
        self.fail_job({"stage": "node", "summary": "node sampler (KSampler) failed", "error": "TypeError: x"})
        self.assertRegex(self.dispatcher.status()["failures"][0]["fix"], "^Update distorch")

    def test_death_of_an_idle_child_keeps_the_proof(self):
        self.become_ready()
        self.receive("exit", code=-9)
        self.assertEqual(self.read(), "ready: attic has passed a test job.")

    def test_switch_that_is_off_tests_nothing(self):
        self.module.settings.read.return_value = self.load("settings").Settings()
        self.receive("ready")
        self.assertEqual((self.read()[:3], self.child.sent), ("off", []))

    def test_screen_says_ready_only_after_the_proof(self):
        screen = {"state": "ready", "title": "Your PCs are ready", "text": "", "actions": [{"id": "remove-pc:attic"}]}

        def apply(screen):
            return readiness_screen.apply_readiness(screen, lambda: self.dispatcher.status()["readiness"])

        self.assertEqual((apply(screen)["state"], apply(screen)["title"]), ("waiting", "Testing your PCs"))
        for other in ({**screen, "actions": [{"id": "pause"}]}, {**screen, "state": "paused"}):
            self.assertEqual(apply(other), other)
        self.become_ready()
        self.assertEqual(apply(screen), screen)


class Failures(Household):
    def test_child_that_cannot_start_is_named_and_not_started_forever(self):
        starts = 0
        for attempt in range(10):
            starts += len(self.state.pool)
            self.receive("failed", stage="gpu", error=f"RuntimeError: CUDA error at {attempt}", traceback=TRACEBACK)
            self.wait(100)
        (failure,) = self.dispatcher.status()["failures"]
        self.assertEqual((starts, failure["frames"], failure["error"]), (3, FRAMES, "RuntimeError: CUDA error at 2"))
        self.assertEqual(self.read(), "failed: The process that samples ahead cannot open this PC's GPU.")
        self.start([self.prompt(1)])
        self.assertIn("cannot open this PC's GPU", self.dispatcher.status()["note"])
        self.copies.CopyStarter().start.assert_not_called()

    def test_workflow_that_always_fails_gets_three_jobs(self):
        self.become_ready()
        self.fail_queues(KERNEL_ERROR, 6)
        self.assertEqual(len(self.list_jobs(is_test=False)), 3)
        self.assertEqual(self.read(), "failed: attic failed while computing.")
        self.assertEqual(self.dispatcher.status()["records"][-1]["reason"], "attic failed while computing")
        self.set_attic(ATTIC._replace(version="0.3"))
        self.assertEqual(self.dispatcher.status()["failures"], [])

    def test_error_with_a_random_part_is_not_retried_forever(self):
        for letter in "abcdef":
            self.assertEqual(len(self.state.pool), 1)
            self.receive("failed", stage="start", error=f"OSError: child-{letter}")
            self.wait(100)
        self.assertEqual((len(self.state.pool), self.state.pool.has_native_start_failure), (0, False))

    def test_gpu_that_each_job_loses_gets_three_jobs(self):
        self.become_ready()
        without_gpu = ATTIC._replace(device="CPU")
        lost = machines.Household(("attic", "den"), (), pcs=(without_gpu,), lost_devices={"attic": "illegal address"})
        for seed in range(5):
            self.run_alone(seed)
            self.survey.household = lost
            self.dispatcher._plan()
            self.receive("end")
            self.set_attic(free_bytes=seed << 30)
        self.assertEqual(len(self.list_jobs(is_test=False)), 3)
        self.assertEqual(self.read(), "failed: attic cannot use its GPU.")

    def test_workflow_that_begins_to_fail_on_a_warm_pc_gets_three_more_jobs(self):
        self.become_ready()
        self.run_alone()
        self.step(range(1, 5), here=False, there=True)
        self.receive("end")
        self.assertEqual(self.dispatcher.status()["warm_pcs"], ["attic"])
        self.child.sent.clear()
        self.fail_queues(KERNEL_ERROR, 6)
        self.assertEqual(len(self.list_jobs(is_test=False)), 3)

    def test_silent_child_is_not_described_as_a_copy(self):
        self.become_ready()
        self.run_alone()
        self.receive("accepted")
        self.wait(60)
        for awaits_cluster, note in ((False, "samples ahead hangs"), (True, "attic is copying")):
            self.child.awaits_cluster = awaits_cluster
            self.assertIn(note, self.dispatcher.status()["note"])

    def test_outage_is_always_retried(self):
        self.become_ready()
        self.fail_queues({**KERNEL_ERROR, "stage": "connection"}, 5)
        self.assertEqual((len(self.list_jobs(is_test=False)), self.dispatcher.status()["failures"]), (5, []))

    def test_full_gpu_is_retried_when_it_has_more_memory(self):
        self.become_ready()
        self.fail_queues({"stage": "plan", "summary": "the model does not fit on attic", "error": ""}, 3)
        for free_bytes, count in ((100 * MIB, 1), (200 * MIB, 1), (4000 * MIB, 0)):
            self.set_attic(free_bytes=free_bytes)
            self.assertEqual(len(self.dispatcher.status()["failures"]), count)

    def test_copy_starts_before_the_child_is_ready(self):
        self.copies.read_progress.return_value = "attic is copying the models: 43 %"
        self.begin(self.prompt(0))
        self.dispatcher._plan()
        self.copies.CopyStarter().start.assert_not_called()
        self.enqueue([self.prompt(1)])
        self.dispatcher._plan()
        self.copies.CopyStarter().start.assert_called_with(self.state.latest.plan.child_prompt, "attic")
        self.assertEqual(self.dispatcher.status()["note"], "attic is copying the models: 43 %.")

    def report(self):
        history = importlib.import_module("comfyui.checking.report_history")
        redact = importlib.import_module("comfyui.checking.report_redaction").redact
        _, records, entries = self.dispatcher.read_history()
        described = [history.describe_failure(entry, redact) for entry in entries]
        return json.dumps([described, [history.describe_record(record, redact) for record in records]])

    def test_report_has_the_error_and_output_of_a_start(self):
        self.child.output = ["Total VRAM 12288 MB", "reading /home/ann/secret.yaml"]
        self.receive("failed", stage="start", error="TypeError: missing 'asset_manager'", traceback=TRACEBACK)
        for wanted in ("TypeError: missing 'asset_manager'", "Total VRAM", *FRAMES):
            self.assertIn(wanted, self.report())
        self.assertNotIn("ann", self.report().replace("cannot", "").lower())

    def test_report_has_no_text_of_a_prompt(self):
        self.become_ready()
        self.prompt = lambda seed: Household.prompt(self, seed, text=node("CLIPTextEncode", clip=["clip", 0], text="zebra"))
        failure = {"stage": "node", "summary": "node 6 (KSampler) failed", "traceback": TRACEBACK}
        self.fail_queues({**failure, "error": "RuntimeError: CUDA error near zebra"}, 1)
        self.fail_queues({**failure, "error": "ValueError: generated walrus", "is_private": True}, 1)
        self.child.output = ["the prompt is zebra", TRACEBACK]
        self.receive("exit", code=-11)
        for wanted in ("CUDA error near", "ValueError", "exit code -11", FRAMES[1]):
            self.assertIn(wanted, self.report())
        self.assertNotRegex(self.report(), "zebra|walrus")

    def test_report_keeps_the_fixed_words_of_a_reason(self):
        text = node("CLIPTextEncode", clip=["clip", 0], text="this was an idle zebra")
        self.dispatcher.end(self.begin(self.prompt(0, text=text)), is_success=True)
        self.assertIn("this PC was idle when it was queued", self.report())

    def test_frames_are_bounded(self):
        self.assertEqual(len(failures.list_frames(TRACEBACK * 100)), failures.MAX_FRAMES)


class Memory(Household):
    def setUp(self):
        super().setUp()
        self.memory = self.load("memory")
        self.free_memory = mock.Mock(return_value=(8 << 30, 0))
        gpu = {"get_torch_device": lambda: torch.device("cuda"), "get_free_memory": self.free_memory}
        self.patch(mock.patch.multiple(comfy.model_management, EXTRA_RESERVED_VRAM=0, **gpu))
        self.patch(mock.patch.object(self.memory, "has_dynamic_vram", lambda: False))
        self.dispatcher._budget = self.memory.Budget()

    def test_cap_follows_latents_and_conditioning_but_not_images(self):
        def count(**inputs):
            return (self.memory.count_gpu_bytes(0, inputs) - self.memory.WORKING_BYTES) // MIB

        tensor = torch.empty(MIB // 4)
        conditioning = [[tensor, {"concat_latent_image": tensor}]]
        self.assertEqual(count(image=[tensor]), 0)
        self.assertEqual(count(latent=[{"samples": tensor}]), 24)
        self.assertEqual(count(latent=[{"samples": types.SimpleNamespace(tensors=[tensor, tensor])}]), 48)
        self.assertEqual(count(positive=[conditioning]), 8)
        self.assertEqual(count(guider=[types.SimpleNamespace(original_conds={"positive": [{"cross_attn": tensor}]})]), 4)

    def test_drivers_own_error_is_also_a_lack_of_memory(self):
        describe_error = self.load("job_errors").describe_error
        errors = [torch.OutOfMemoryError(), torch.AcceleratorError(), torch.AcceleratorError()]
        errors[1].error_code = 2
        errors[2].error_code = 700
        self.assertEqual([describe_error(error, "")["stage"] for error in errors], ["child_memory", "child_memory", "node"])

    def test_reserve_follows_the_childs_cap(self):
        self.become_ready()
        self.run_alone()
        self.receive("memory", gpu_bytes=700 * MIB)
        self.assertEqual(comfy.model_management.EXTRA_RESERVED_VRAM, 700 * MIB)

    def test_job_that_runs_out_of_memory_gets_more_three_times(self):
        self.become_ready()
        self.run_alone()
        for _ in range(4):
            self.assertEqual(self.dispatcher.status()["failures"], [])
            reserve = comfy.model_management.EXTRA_RESERVED_VRAM
            self.assertEqual(reserve, self.list_jobs(is_test=False)[-1]["gpu_bytes"])
            self.fail_job({"stage": failures.CHILD_MEMORY, "summary": "out of memory", "error": ""})
            self.dispatcher._plan()
        self.assertEqual([job["gpu_bytes"] // MIB for job in self.list_jobs(is_test=False)], [256, 512, 1024, 2048])
        self.assertEqual(self.dispatcher.status()["failures"][0]["stage"], failures.CHILD_MEMORY)
        self.assertEqual(comfy.model_management.EXTRA_RESERVED_VRAM, 256 * MIB)

    def test_idle_comfyui_evicts_weights_for_a_child_once(self):
        self.receive("exit", code=1)
        self.state.pool.resize(self.now, 0, 0)
        self.free_memory.return_value = (256 * MIB, 0)
        for _ in range(3):
            self.wait(5)
        self.assertEqual(len(self.state.pool), 0)
        self.queue.set_flag.assert_called_once()
        name, size = self.queue.set_flag.call_args.args
        queue = types.SimpleNamespace(get_flags=lambda reset: {name: size})
        self.memory.free_on_request(queue)
        with mock.patch.object(comfy.model_management, "free_memory", create=True) as free_memory:
            queue.get_flags()
        free_memory.assert_called_once_with(1024 * MIB, torch.device("cuda"))


class Records(Household):
    def list_records(self):
        return [f"{record['machine']}: {record['reason']}" for record in self.dispatcher.status()["records"]]

    def test_each_prompt_of_a_queue(self):
        self.become_ready()
        self.run_alone()
        self.step(range(1, 5), here=False, there=True)
        self.receive("end")
        self.start([self.prompt(seed) for seed in range(1, 5)])
        self.step(range(1, 5), there=True)
        self.receive("end")
        self.begin_next().replay.has_hits = True
        self.begin_next()
        self.step(range(1, 5))
        self.begin_next()
        self.dispatcher.report("its model was replaced")
        self.begin_next()
        expected = [
            ": this PC was idle when it was queued",
            ": this PC was idle when it was queued",
            "attic: it was sampled ahead",
            ": the other PCs had other prompts to sample",
            ": its model was replaced",
        ]
        self.assertEqual(self.list_records(), expected)

    def test_last_prompt_has_the_reason_that_the_tab_gave(self):
        self.enqueue([self.prompt(1)])
        self.begin(self.prompt(0))
        self.dispatcher._plan()
        self.dispatcher.end(self.begin_next(), is_success=True)
        self.assertIn("distorch is still starting", self.list_records()[-1])

    def test_prompt_with_the_switch_off(self):
        self.module.settings.read.return_value = self.load("settings").Settings()
        self.dispatcher.end(self.begin(self.prompt(0)), is_success=False)
        self.assertEqual(self.list_records(), [": the switch Use my other PCs is off"])
