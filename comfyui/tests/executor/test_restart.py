# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A prompt's second run: which nodes it may repeat, and what a client sees of both runs."""

import asyncio
import contextlib
import functools
import gc
import types
import unittest
import weakref
from unittest import mock

import comfy.model_management
import execution
import nodes
import torch
from prompts import CLASSES, node, plan_of, unchanged

from comfyui.cluster.endpoint import state as endpoint_state
from comfyui.errors import ClusterError
from comfyui.executor import hooks, restart
from comfyui.executor.followed_prompt import FollowedPrompt
from comfyui.executor.local import Unavailable
from comfyui.executor.running import RunningPrompt
from comfyui.executor.substituter import Substituter
from comfyui.executor.ways.split_model import SplitModel
from comfyui.prompts.plan import NodeClass
from comfyui.prompts.reruns import Reruns
from comfyui.scheduler.actions import Placement
from comfyui.scheduler.queued import Queued
from comfyui.workers.running import adapter

IMAGE = [[torch.ones(1)]], {}, False, False


class FinishedNodes(unittest.IsolatedAsyncioTestCase):
    def begin(self, tried=(), **changes):
        prompt = unchanged(**changes)
        self.item = Queued("", 0, prompt, plan_of(prompt), {})
        self.first_run = restart.FirstRun(self.item, Reruns(self.item.plan, tried))
        self.again = mock.AsyncMock(return_value="it ran again")

    async def finish(self, name, result=IMAGE):
        call = functools.partial(self.first_run.begin, name, mock.AsyncMock(return_value=result))
        await self.first_run.record(name, call, None, {})

    def end(self, *cached, shown=(), pending=()):
        entries = dict.fromkeys(cached, execution.CacheEntry(None, IMAGE[0]))
        self.first_run.end(mock.Mock(get_local=entries.get), shown, dict(pending))

    async def finish_later(self, name, value):
        task = asyncio.create_task(asyncio.sleep(0, (value,)))
        await self.finish(name, ([task], {}, False, True))
        await asyncio.wait([task])

    async def ask(self, name):
        return await self.first_run.reuse(name, "attic is lost", self.again, None, {})

    async def test_only_models_and_encodings_are_made_again(self):
        self.begin()
        names = ("model", "text", "sampler", "decode", "save")
        for name in names:
            await self.finish(name)
        self.end(*names)
        self.assertEqual([await self.ask(name) for name in names], ["it ran again"] * 2 + [IMAGE] * 3)
        self.assertEqual(self.first_run.reused, {"sampler", "decode", "save"})

    async def test_an_evicted_node_with_side_effects_fails_the_prompt(self):
        self.begin(service=node("Service", image=["decode", 0]), save=node("Save", images=["service", 0]))
        for name in ("sampler", "service", "save"):
            await self.finish(name)
        self.end()
        self.assertEqual(await self.ask("sampler"), "it ran again")
        for name in ("service", "save"):
            with self.assertRaisesRegex(Unavailable, rf"(?s)attic is lost.*{name}.* would run twice"):
                await self.ask(name)

    async def test_a_random_text_and_a_pending_request_need_no_cache(self):
        self.begin(
            words=node("OtherWildcards"),
            text=node("CLIPTextEncode", clip=["clip", 0], text=["words", 0]),
            service=node("Service", image=["decode", 0]),
            save=node("Save", images=["service", 0]),
        )
        task = asyncio.create_task(asyncio.sleep(0, ("its answer",)))
        results = {"words": ([["a red circle"]], {}, False, False), "service": ([task], {}, False, True)}
        for name, result in results.items():
            await self.finish(name, result)
        self.end(pending={"service": [task]})
        await asyncio.wait([task])
        self.assertEqual({name: await self.ask(name) for name in results}, results)

    async def test_a_finished_request_keeps_its_text_and_leaves_its_tensor_to_the_cache(self):
        self.begin()
        image = torch.ones(1)
        reference = weakref.ref(image)
        await self.finish_later("service", image)
        await self.finish_later("words", "a red circle")
        del image
        await asyncio.sleep(0)  # The loop's current callback still has the task.
        gc.collect()
        self.assertIsNone(reference())
        self.end()
        self.assertEqual(await self.ask("words"), ([["a red circle"]], {}, False, False))

    async def test_an_earlier_prompts_output_node_runs_unless_the_first_run_has_shown_it(self):
        for shown, result in (((), "it ran again"), (["save"], IMAGE)):
            self.begin()
            self.end("save", shown=shown)
            self.assertEqual(await self.ask("save"), result)

    async def build(self, class_name, kind, has_served=False):
        """Runs a pack's node that builds a model. has_served tells whether a worker has run its class before."""
        self.enterContext(mock.patch.dict(CLASSES, {class_name: kind}))
        changes = {
            "patch": node(class_name, model=["model", 0]),
            "sampler": node("KSampler", model=["patch", 0], positive=["text", 0]),
        }
        self.begin([class_name] if has_served else [], **changes)
        self.assertEqual(self.first_run.find_unrepeatable("sampler"), "")
        await self.finish("patch")

    async def test_a_packs_builder_runs_again_unless_it_may_count_its_runs_or_is_an_output(self):
        unknown = NodeClass(("MODEL",))
        cases = (
            ("Patch", unknown, False, True),
            ("Patch", unknown, True, True),
            ("Patch", NodeClass(("MODEL",), is_pure=True), False, True),
            ("Patch", NodeClass(("MODEL",), may_change=True), True, False),
            ("Patch", NodeClass(("MODEL",), is_output=True), True, False),
            ("Patch", NodeClass(("MODEL",), is_pure=True, may_change=True), False, True),
        )
        for *case, runs_again in cases:
            with self.subTest(case):
                await self.build(*case)
                self.assertEqual(self.first_run.find_unrepeatable("sampler"), "" if runs_again else "patch")
                self.assertEqual(self.first_run.reruns.find_obstacle() == "", runs_again, "the route has the same rule")
                self.end("patch")
                with contextlib.nullcontext() if runs_again else self.assertRaises(Unavailable):
                    self.assertEqual(await self.ask("patch"), "it ran again")

    async def fail_split_model(self):
        """Returns the restart after a sampler's failure. It notes whether that sampler would wait for its PC."""
        running = RunningPrompt(self.item, mock.Mock())
        running.first_run = self.first_run
        way = SplitModel(mock.Mock(), running, Substituter(), Placement("attic", (), frozenset(self.item.prompt)))
        with mock.patch.object(endpoint_state.waiter, "disabled") as disabled:
            await way.run_node("sampler", mock.AsyncMock(), None, {})
        self.waits = not disabled.called
        return way.choose_restart("sampler", ClusterError("attic is lost"))

    async def test_a_split_model_waits_for_its_pc_instead_of_repeating_a_changing_builder(self):
        await self.build("Patch", NodeClass(("MODEL",), may_change=True))
        with self.assertRaisesRegex(Unavailable, r"(?s)attic is lost.*\(Patch\) would run twice"):
            await self.fail_split_model()
        self.assertTrue(self.waits)
        await self.build("LoraLoader|pysssss", NodeClass(("MODEL",)))
        with self.assertLogs("distorch", "WARNING"):
            self.assertEqual(await self.fail_split_model(), restart.Restart(None, "attic is lost"))
        self.assertFalse(self.waits)

    async def test_a_packs_failed_sampler_runs_again_only_if_a_job_has_tried_it(self):
        self.enterContext(mock.patch.dict(CLASSES, Sampler=NodeClass(("LATENT",), may_be_listed=True)))
        sampler = node("Sampler", model=["model", 0], positive=["text", 0])
        self.begin(sampler=sampler)
        self.assertEqual(await self.ask("sampler"), "it ran again", "its function has not been called yet")
        with self.assertRaises(ClusterError):
            await self.first_run.begin("sampler", mock.AsyncMock(side_effect=ClusterError("attic is lost")), None, {})
        with self.assertRaisesRegex(Unavailable, r"\(Sampler\) would run twice.*distorch-lookahead.txt"):
            await self.fail_split_model()
        self.assertTrue(self.waits)
        with self.assertRaises(Unavailable):  # A worker has missed it after a lack of memory.
            await self.ask("sampler")
        self.begin(["Sampler"], sampler=sampler)
        with self.assertLogs("distorch", "WARNING"):
            self.assertEqual(await self.fail_split_model(), restart.Restart(None, "attic is lost"))
        self.assertFalse(self.waits)

    async def test_an_output_node_of_an_expansion_must_have_run(self):
        self.begin()
        self.enterContext(mock.patch.dict(nodes.NODE_CLASS_MAPPINGS, Save=types.SimpleNamespace(OUTPUT_NODE=True)))
        await self.finish("decode", ([({"decode.0": node("Save")}, ())], {}, True, False))
        self.assertIn("VAEDecode", self.first_run.find_obstacle())
        await self.finish("decode.0")
        self.assertEqual(self.first_run.find_obstacle(), "")

    def test_the_cause_names_the_pc_instead_of_the_deployment(self):
        causes = (
            (ClusterError("deployment x is infeasible: none", "conflict", {"feasible": False}), "attic has left, or"),
            (ClusterError("deployment x: run distorch resume", "paused"), "attic is paused"),
            (ClusterError("distorch, deployment x, step 1: node attic lost; retry", "unavailable"), "node attic lost"),
            (RuntimeError("attic does not answer; queue the prompt again"), "attic does not answer"),
        )
        for error, cause in causes:
            self.assertTrue(restart.describe_cause(error, "attic").startswith(cause), cause)


class Eviction(unittest.IsolatedAsyncioTestCase):
    async def list_cached(self, rekeyed):
        """Reuses the sampler and an API node after it. Returns the nodes that stay cached after the prompt."""
        prompt = unchanged(service=node("Service", image=["decode", 0]), save=node("Save", images=["service", 0]))
        keys = {name: name for name in prompt}
        cache = mock.Mock(subcaches={}, get_local=lambda _: execution.CacheEntry(None, IMAGE[0]))
        cache.cache_key_set.get_data_key = keys.get
        executor = mock.Mock(runs=[], caches=mock.Mock(outputs=cache, objects=mock.Mock(cache={}, subcaches={})))
        call = adapter.Execution(executor, prompt, "id", {}, ["save"], is_restarting=True)
        followed = FollowedPrompt(call, mock.Mock())
        followed.has_keys = True
        running = RunningPrompt(Queued("", 0, prompt, plan_of(prompt), {}), mock.Mock())
        own = hooks.Hooks(mock.Mock(), mock.Mock(), mock.Mock(), mock.Mock())
        own._end = mock.Mock()
        own._end_run(followed, running)
        call.is_restarting = False
        keys.update({name: f"other {name}" for name in rekeyed})
        cache.cache = {key: name for name, key in keys.items()}
        for name in ("sampler", "service"):
            await running.first_run.reuse(name, "", mock.AsyncMock(), None, {})
        own._end_run(followed, running)
        return set(cache.cache.values()) & {"sampler", "decode", "service"}

    async def test_only_results_under_another_key_leave_the_cache(self):
        self.assertEqual(await self.list_cached([]), {"sampler", "decode", "service"})
        self.assertEqual(await self.list_cached(["sampler", "decode"]), {"service"})


class TwoRuns(unittest.TestCase):
    """The node "second" interrupts the first run, as a turn does after a failure."""

    def setUp(self):
        for name in ("execute_async", "add_message", "interrupt"):
            self.addCleanup(setattr, execution.PromptExecutor, name, getattr(execution.PromptExecutor, name))
        self.addCleanup(comfy.model_management.interrupt_current_processing, False)
        adapter.Adapter(self.follow).install(mock.Mock(), mock.Mock())
        self.executor = execution.PromptExecutor(mock.Mock(), execution.CacheType.NONE)
        self.ran = []
        self.runs = 0
        self.cancel_at = ""

    def reach(self, moment):
        if moment == self.cancel_at:
            self.executor.interrupt("id")

    @contextlib.contextmanager
    def follow(self, call):
        self.runs += 1
        self.reach(f"start of run {self.runs}")
        self.has_seen_cancel = adapter.interruption.is_requested()
        yield mock.Mock(wants_restart=self.runs == 1, pass_message=lambda _, data, send: send(data))
        self.reach(f"end of run {self.runs}")

    def run_node(self, name):
        if name == "second" and self.runs == 1:
            self.reach("failure")
            raise comfy.model_management.InterruptProcessingException
        self.ran.append(name)
        return {"ui": {"names": [name]}}

    def run_prompt(self):
        members = {"INPUTS": {"name": "STRING"}, "OUTPUT_NODE": True, "run": staticmethod(self.run_node)}
        prompt = {name: node("Show", name=name) for name in ("first", "second")}
        with mock.patch.dict(nodes.NODE_CLASS_MAPPINGS, Show=type("Show", (nodes.Node,), members)):
            run = asyncio.run(self.executor.execute_async(prompt, "id", {}, list(prompt)))
        events = [event for event, _ in run.status_messages]
        sent = [call.args[0] for call in self.executor.server.send_sync.call_args_list]
        self.assertEqual([event for event in sent if event != "executing"], events)
        return events, list(run.history_result["outputs"])

    def test_a_client_sees_one_run_with_all_outputs(self):
        events, outputs = self.run_prompt()
        self.assertEqual(events, ["execution_start", "execution_cached", "execution_success"])
        self.assertEqual((outputs, self.ran), (["first", "second"], ["first", "second"]))

    def assert_cancelled(self, moment, runs):
        self.cancel_at = moment
        events, outputs = self.run_prompt()
        self.assertEqual(events, ["execution_start", "execution_cached", "execution_interrupted"])
        self.assertEqual((outputs, self.ran, self.runs), (["first"], ["first"], runs))

    def test_cancel_during_the_failure_prevents_the_restart(self):
        self.assert_cancelled("failure", 1)

    def test_cancel_between_the_runs_ends_the_wait_for_another_gpu(self):
        self.assert_cancelled("end of run 1", 2)
        self.assertTrue(self.has_seen_cancel)

    def test_cancel_while_the_second_run_begins(self):
        self.assert_cancelled("start of run 2", 2)
        self.assertTrue(self.has_seen_cancel)
