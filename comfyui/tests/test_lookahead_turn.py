# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The parts of sampling ahead that import ComfyUI's executor, which is replaced by stubs here."""

import collections
import dataclasses
import importlib
import io
import os
import sys
import threading
import tracemalloc
import types
import unittest
from unittest import mock

import folder_paths
import torch
from test_lookahead import CLASSES, FakeChild, node, plan, sampler

from comfyui import lookahead, replicas
from comfyui.lookahead import channel, graph, machines, pool
from comfyui.lookahead.forecast import Pace

PACKS = os.path.join(os.sep, "custom_nodes")
CacheEntry = collections.namedtuple("CacheEntry", "ui outputs")


class Cache(dict):
    get_local, set_local = dict.get, dict.__setitem__


class Case(unittest.TestCase):
    def setUp(self):
        execution = mock.Mock(CacheEntry=CacheEntry)
        progress = mock.Mock(ProgressHandler=type("ProgressHandler", (), {"__init__": lambda self, name: None}))
        stubs = {"execution": execution, "comfy_execution": mock.Mock(progress=progress), "comfy_execution.graph": mock.Mock()}
        self.patch(mock.patch.dict(vars(lookahead)))  # the modules below must not outlive their stubs
        self.patch(mock.patch.dict(sys.modules, {**stubs, "PIL": mock.Mock()}))
        self.patch(mock.patch.object(folder_paths, "get_folder_paths", lambda name: [PACKS], create=True))

    def patch(self, patcher):
        patcher.start()
        self.addCleanup(patcher.stop)

    def load(self, name):
        return importlib.import_module(f"comfyui.lookahead.{name}")


class Classes(Case):
    def test_the_causal_sampler_never_runs_ahead(self):
        catalog = self.load("catalog")
        node = type("Node", (), {"RETURN_TYPES": ("SAMPLER",), catalog.ATTRIBUTE: True})
        classes = {"KSamplerSelect": node, "SamplerARVideo": node}
        self.patch(mock.patch.object(catalog.nodes, "NODE_CLASS_MAPPINGS", classes, create=True))
        self.assertEqual([catalog.Catalog(frozenset()).classify(name).is_allowed for name in classes], [True, False])


class Turns(Case):
    def make_turn(self, job):
        dispatcher = mock.Mock(lock=threading.Condition(), held={})
        dispatcher.find_job.return_value, dispatcher.is_worth_waiting.return_value = job, False
        dispatcher.stamper.stamp.return_value = {}
        executor = mock.Mock(caches=types.SimpleNamespace(outputs=Cache()))
        running = types.SimpleNamespace(item=mock.Mock(plan=plan()))
        return self.load("turn").Turn(dispatcher, running, executor), dispatcher, executor.caches.outputs

    def test_nodes_after_the_sampler_draw_the_noise_that_follows_its_seed(self):
        worker = object.__new__(self.load("worker").Worker)
        worker._pipe, worker._pipe_lock, worker._job, worker._unsent = io.BytesIO(), threading.Lock(), {"id": 1}, ["sampler"]
        worker._report_code = lambda: None
        torch.manual_seed(7)
        latent = torch.randn(4)
        worker._executor = mock.Mock(caches=types.SimpleNamespace(outputs=Cache(sampler=CacheEntry(None, [[latent]]))))
        with mock.patch.object(self.load("worker").our_nodes.CLUSTER, "last_image", None):
            worker._send_results()
        want = torch.randn(4)

        job = pool.Job(plan(), "attic", {}, Pace(0.0))
        job.record(0.0, *channel.receive(io.BytesIO(worker._pipe.getvalue())))
        turn, _, cache = self.make_turn(job)
        torch.manual_seed(8)
        turn.begin()
        self.assertTrue(torch.equal(cache["sampler"].outputs[0][0], latent))
        self.assertTrue(torch.equal(torch.randn(4), want))

    def test_result_of_other_code_is_discarded(self):
        job = pool.Job(plan(), "attic", {}, Pace(0.0), results={"sampler": self.load("payload").encode([[1]], "")})
        turn, dispatcher, cache = self.make_turn(job)
        dispatcher.check_code.return_value = False
        turn.begin()
        self.assertEqual(cache, {})

    def test_broken_queued_prompt_does_not_fail_the_running_one(self):
        turn, dispatcher, _ = self.make_turn(None)
        dispatcher.find_missing_inputs.side_effect = KeyError("a link to a missing node")
        turn.begin()
        with self.assertLogs("distorch", "ERROR"):
            turn.start_handler("sampler", None, "id")


class RepeatedJobs(Case):
    def test_queued_prompts_reuse_the_latest_revision(self):
        stamps, found = self.load("stamps"), plan()
        stamper = stamps.Stamper()

        def stamp(**fields):
            return stamper.stamp({"model": {**found.child_prompt["model"], **fields}}, found, ["model"])

        with mock.patch.object(stamps.our_nodes, "revision", side_effect=["first", "third"]):
            first = stamp()
            self.assertEqual(stamp(), first)
            second = stamp(is_changed=["second 0"])  # the running prompt finds a replaced file
            self.assertNotEqual(second, first)
            self.assertEqual(stamp(), second)
            stamper.forget_revisions()
            self.assertNotIn(stamp(), (first, second))

    def test_child_checks_only_the_loaders_with_a_new_stamp(self):
        stamps, first, second = self.load("stamps"), plan().child_prompt, plan().child_prompt
        states, stamped = stamps.LoaderStates(), {"model": "a", "clip": "b", "vae": "c"}
        states.restore(first, stamped)
        for loader in stamped:
            first[loader]["is_changed"] = ["revision 0"]
        with mock.patch.object(stamps.our_nodes.GENERATIONS, "current", return_value=1):  # a node has modified the MODEL
            states.restore(second, {**stamped, "vae": "replaced"})
        self.assertEqual([second[loader].get("is_changed") for loader in stamped], [["revision 1"], ["revision 0"], None])

    def test_child_scans_again_only_if_its_code_may_change(self):
        module = self.load("worker")
        for packs, kind, scans in (({}, "same", 0), ({}, "other", 1), ({"pack": []}, "same", 1)):
            with self.subTest(packs=packs, kind=kind), mock.patch.object(module.catalog, "list_other_packs", return_value=packs):
                worker = object.__new__(module.Worker)
                worker._job, worker._settled, worker._reported = {"kind": "same", "results": ["sampler"]}, None, {}
                worker._scanner = mock.Mock(**{"scan.return_value": {}})
                worker._settle_code()
                worker._job["kind"] = kind
                worker._report_code()
                self.assertEqual(worker._scanner.scan.call_count, scans)


class Dispatching(Case):
    """A dispatcher with one idle PC, whose child is ready. The test calls its planning step."""

    def setUp(self):
        super().setUp()
        self.module, self.child = self.load("dispatcher"), FakeChild()
        self.queue = types.SimpleNamespace(queue=[], currently_running={}, mutex=threading.Lock())
        self.patch(mock.patch.object(self.module.Catalog, "classify", lambda self, name: CLASSES[name]))
        self.patch(mock.patch.multiple(self.module, Child=lambda *args: self.child, replicas=mock.Mock(), settings=mock.Mock()))
        self.module.replicas.describe_copies.return_value = ""
        self.dispatcher = self.module.Dispatcher(self.queue, clock=lambda: 0.0)
        self.dispatcher._thread = self.dispatcher.stamper = self.dispatcher._survey = self.mock = mock.Mock()
        self.dispatcher._comparer = self.mock
        self.mock.stamp.return_value = collections.defaultdict(str)
        self.mock.find_obstacle.return_value = ""
        self.machines = machines.Machines(("den",), 1.0, {"attic": 1.0}, {}, 1, 1)
        self.machines_by_models = {}
        self.mock.read = lambda now, demands: {models: self.machines_by_models.get(models, self.machines) for models in demands}

    def prompt(self, seed, **changes):
        return {**plan(sampler=sampler(seed=seed)).child_prompt, "save": node("Save", images=["decode", 0]), **changes}

    def start(self, prompts):
        self.queue.queue = [(i, str(i), prompt, {}, ["save"]) for i, prompt in enumerate(prompts, 1)]
        self.dispatcher.begin(self.prompt(0), "0", {}, ["save"])
        self.dispatcher._plan()
        self.receive("ready")

    def receive(self, kind, data=b"", **fields):
        self.dispatcher._on_message(self.child, {"type": kind, "error": "", **fields}, data)
        self.dispatcher._plan()

    def started(self):
        return [entry["id"] for entry in self.dispatcher.status()["prompts"][1:] if entry["machine"]]

    def test_prompt_that_cannot_be_planned_affects_only_itself(self):
        with self.assertLogs("distorch", "INFO") as logs:
            self.start([self.prompt(1, text=node("Unknown")), self.prompt(2)])
        self.assertIn("its nodes cannot be analysed (KeyError('Unknown'))", logs.output[0])
        self.assertEqual(self.started(), ["2"])
        self.dispatcher.begin(self.queue.queue.pop(0)[2], "1", {}, ["save"])
        self.dispatcher._plan()
        self.assertEqual(self.started(), ["2"])

    def test_node_whose_state_cannot_be_read_affects_only_its_prompt(self):
        self.mock.stamp.side_effect = [RuntimeError("the node is asynchronous"), mock.DEFAULT]
        self.start([self.prompt(seed) for seed in (1, 2, 3)])
        self.receive("end")
        self.assertEqual(self.started(), ["2"])

    def test_a_queue_without_a_second_pc_is_planned_again(self):
        self.machines = machines.Machines()
        self.start([self.prompt(1)])
        self.assertEqual(self.dispatcher._plan(), machines.NODES_SECONDS)
        self.queue.queue = []
        self.assertIsNone(self.dispatcher._plan())

    def alternate(self, other_machines):
        """Runs a prompt of a second model, and then starts a queue in which the odd prompts have that model."""
        other = {"model": node("DistorchLoadDiffusionModel", model="wan")}
        self.machines = dataclasses.replace(self.machines, is_loaded=True)
        self.machines_by_models[plan(**other).models] = other_machines
        self.dispatcher.end(self.dispatcher.begin(self.prompt(9, **other), "9", {}, ["save"]), is_success=True)
        self.start([self.prompt(seed, **(other if seed % 2 else {})) for seed in range(1, 6)])
        self.dispatcher.record_step(self.dispatcher.running, "sampler", 1, 40, [])
        self.dispatcher._plan()
        self.receive("ready")

    def test_alternating_models_with_replicas(self):
        self.alternate(dataclasses.replace(self.machines, is_loaded=True))
        self.assertEqual(self.started(), ["1"])

    def test_alternating_models_on_one_pc_each(self):
        self.machines = machines.Machines(("den",), 1.0, spare_count=1)
        self.alternate(machines.Machines(("attic",), 1.0, spare_count=1, is_loaded=True))
        self.receive("result", b"latent", node="sampler")
        self.receive("end")
        self.assertEqual(self.started(), ["1", "3"])
        running = self.dispatcher.begin(self.queue.queue.pop(0)[2], "1", {}, ["save"])
        self.dispatcher._plan()
        self.assertEqual(self.started(), ["3"])
        self.dispatcher.release(running, self.dispatcher.find_job(running), is_used=False)
        self.assertEqual(self.started(), [], "ComfyUI needs attic itself")

    def test_alternating_models_that_evict_each_other(self):
        self.alternate(machines.Machines(spare_count=1))
        self.assertEqual(self.started(), [])

    def start_with_loras(self, target, strengths):
        """Begins the first of several prompts with these LoRA strengths, whose model is placed on target."""
        loras = [node("LoraLoader", model=["model", 0], clip=["clip", 0], strength_model=strength) for strength in strengths]
        first, *queued = (self.prompt(i, lora=lora, sampler=sampler(seed=i, model=["lora", 0])) for i, lora in enumerate(loras))
        self.queue.queue = [(i, str(i), prompt, {}, ["save"]) for i, prompt in enumerate(queued, 1)]
        self.dispatcher.begin(first, "0", {}, ["save"])
        self.dispatcher._workflow.samplers[frozenset(["model"])] = [target]
        self.dispatcher._plan()
        self.receive("ready")

    def test_another_lora_of_a_recorded_model_gets_no_job(self):
        self.start_with_loras(self.module.RecordedTarget(mock.Mock(), "diffusion"), [0.1, 0.2, 0.2, 0.2])
        self.assertEqual(self.started(), [])
        self.assertIn("changes a LoRA", self.dispatcher.status()["note"])

    def test_the_same_lora_of_a_recorded_model_gets_a_job(self):
        self.start_with_loras(self.module.RecordedTarget(mock.Mock(), "diffusion"), [0.1, 0.1, 0.1, 0.2])
        self.assertEqual(self.started(), ["1"])

    def test_another_lora_of_a_hand_written_graph_gets_a_job(self):
        self.start_with_loras(mock.Mock(is_blocked=False), [0.1, 0.2, 0.3, 0.4])
        self.assertEqual(self.started(), ["1"])

    def test_weights_depend_on_the_controlnet_file_but_not_on_its_strength(self):
        def weights(file, strength):
            apply = node("ConditioningSetProperties", control_net=["net", 0], strength=strength)
            return plan(net=node("DistorchLoadControlNet", name=file), text=apply).weights

        self.patch(mock.patch.dict(CLASSES, DistorchLoadControlNet=graph.NodeClass(("CONTROL_NET",), is_ours=True)))
        self.assertEqual(weights("depth", 1.0), weights("depth", 0.5))
        self.assertNotIn(weights("depth", 1.0), (weights("canny", 1.0), plan().weights))

    def test_a_failure_is_not_shown_during_the_next_queue(self):
        self.start([self.prompt(1)])
        self.receive("end", error="attic is unreachable")
        self.queue.queue = []
        self.dispatcher.end(self.dispatcher.running, is_success=True)
        self.dispatcher._plan()
        self.assertIn("unreachable", self.dispatcher.status()["note"])
        self.dispatcher.begin(self.prompt(2), "2", {}, ["save"])
        self.assertEqual(self.dispatcher.status()["note"], "")

    def test_an_unloaded_model_is_planned_for_the_rest_of_the_queue(self):
        self.start([self.prompt(1), self.prompt(2)])
        self.dispatcher.reset()
        self.dispatcher.begin_sampling()
        self.assertIsNotNone(self.module.replicas.expect_queue.call_args.args[0])

    def test_returning_pc_gets_a_job_at_once(self):
        self.start([self.prompt(seed) for seed in range(1, 9)])
        for _ in range(2):
            self.receive("end", error="attic is unreachable")
        self.assertEqual(self.started(), [])
        for found in (machines.Machines(), self.machines):
            self.machines = found
            self.dispatcher._plan()
        self.assertEqual((self.started(), self.child.is_stopped), (["3"], False))

    def test_first_plan_is_requested_for_the_whole_queue(self):
        self.patch(mock.patch.object(self.module, "replicas", replicas))
        self.patch(mock.patch.object(replicas, "_process", replicas._Process()))
        self.machines = machines.Machines(spare_count=1)
        self.start([self.prompt(1), self.prompt(2)])
        self.dispatcher.begin_sampling()
        routing, target = replicas.Routing(), mock.Mock(part="flux")
        routing.expect(replicas.Demand(1, 4, False))
        self.assertEqual(routing.query(target), "?ready=3&expected=8&any_class=true")
        self.dispatcher.end(self.dispatcher.running, is_success=True)
        self.assertEqual(routing.query(target), "?ready=1&expected=4&any_class=false")

    def test_earlier_queues_count_towards_a_replica(self):
        self.patch(mock.patch.object(self.module, "replicas", replicas))
        self.patch(mock.patch.object(replicas, "_process", replicas._Process()))
        target, answer = mock.Mock(part="flux"), {"timing": '{"stages": [{"node_name": "den", "device": "cpu", "compute_seconds": 1}]}'}
        self.start([self.prompt(1)])
        self.dispatcher.begin_sampling()
        replicas.Routing().record(target, 0, {}, answer, 4)
        self.dispatcher.end(self.dispatcher.running, is_success=True)
        replicas.Routing().record(target, 0, {}, answer, 4)  # outside a queue
        self.assertIn("expected=9", replicas._deployment_of(target).query(replicas.Demand(2, 8, True)))

    def test_prompt_that_is_about_to_begin_gets_no_job(self):
        """ComfyUI's PC would be idle meanwhile, and all rows of a batch would run on the other one."""
        self.machines = dataclasses.replace(self.machines, seconds={"attic": 0.8})
        self.start([self.prompt(1)])
        self.queue.queue = []
        self.dispatcher.end(self.dispatcher.running, is_success=True)
        self.receive("end")
        self.queue.queue = [(2, "2", self.prompt(2), {}, ["save"])]
        self.dispatcher._plan()
        self.assertEqual((self.dispatcher._jobs, self.dispatcher._pool.idle_count), ({}, 1))

    def test_only_a_queue_starts_a_child(self):
        self.start([])
        self.dispatcher.record_step(self.dispatcher.running, "sampler", 1, 4, [])
        self.dispatcher._plan()
        self.dispatcher.end(self.dispatcher.running, is_success=True)
        self.queue.queue = [(1, "1", self.prompt(1), {}, ["save"])]  # a single prompt passes through the queue
        self.dispatcher._plan()
        self.assertEqual(len(self.dispatcher._pool), 0)
        self.machines = machines.Machines(spare_count=1)  # the model is still loading
        self.start([self.prompt(1)])
        self.assertEqual(len(self.dispatcher._pool), 1)

    def test_no_job_while_the_code_differs(self):
        self.mock.find_obstacle.return_value = "the pack other changes comfy.sample.sample"
        self.start([self.prompt(1)])
        self.assertEqual(self.started(), [])
        self.assertIn("the pack other", self.dispatcher.status()["note"])
        self.mock.find_obstacle.return_value = ""
        self.dispatcher.begin(self.prompt(0), "0", {}, ["save"])
        self.receive("end")  # of the warm-up
        self.assertEqual((self.started(), self.dispatcher.status()["note"]), (["1"], ""))

    def test_sidebar_gives_the_reason(self):
        self.start([self.prompt(1, model=node("DistorchLoadDiffusionModel", model="wan"))])
        self.assertIn("another diffusion model", self.dispatcher.status()["note"])
        self.queue.queue = [(1, "1", self.prompt(1), {}, ["save"])]
        for found, reason in (
            (machines.Machines(), "no second PC"),
            (machines.Machines(("den", "attic"), spare_count=1), "share each step"),
            (machines.Machines(("den",), spare_count=1), "no other PC has the model"),
            (machines.Machines(("den",), spare_count=1, replica_count=1), "is loading the model"),
            (machines.Machines(("den",), 1.0, {"attic": 9.0}, {}, 1, 1), "is starting"),
        ):
            self.machines = found
            self.dispatcher._plan()
            self.assertIn(reason, self.dispatcher.status()["note"])
        self.receive("ready")
        self.assertIn("sooner itself", self.dispatcher.status()["note"])

    def test_memory_of_200_prompts_is_bounded(self):
        size, max_bytes = 1 << 20, 4 << 20
        self.patch(mock.patch.object(self.module, "MAX_RESULT_BYTES", max_bytes))
        self.start([self.prompt(seed) for seed in range(1, 201)])
        tracemalloc.start()
        self.addCleanup(tracemalloc.stop)
        used = 0
        for _ in range(20):
            while self.dispatcher._pool.is_busy:  # the child outruns ComfyUI
                self.receive("result", bytes(size), node="sampler")
                self.receive("end")
            running = self.dispatcher.begin(self.queue.queue.pop(0)[2], "", {}, ["save"])
            if self.dispatcher.find_job(running):
                used += 1
                self.dispatcher.release(running, self.dispatcher.find_job(running), is_used=True)
            self.dispatcher._plan()
        self.assertGreater(used * size, 2 * max_bytes)
        self.assertLess(tracemalloc.get_traced_memory()[1], max_bytes + 2 * size)
        self.queue.queue.clear()
        self.dispatcher._plan()
        self.assertLess(tracemalloc.get_traced_memory()[0], size)


class Start(Case):
    def test_child_finds_comfyui_before_the_modules_of_other_packs(self):
        folders = {f"get_{name}_directory": str for name in ("input", "temp")}
        self.patch(mock.patch.multiple(folder_paths, create=True, folder_names_and_paths={}, **folders))
        with mock.patch.object(sys, "path", [os.path.join(PACKS, "other"), *sys.path]):
            path = self.load("settings").describe_comfyui([])["path"]
        self.assertEqual(path[:2], [os.path.dirname(folder_paths.__file__), os.path.join(PACKS, "other")])

    def test_unknown_executor_leaves_the_pack_usable(self):
        instance = types.SimpleNamespace(prompt_queue=object())  # it lacks queue_updated
        sys.modules["server"] = types.SimpleNamespace(PromptServer=types.SimpleNamespace(instance=instance))
        sys.modules["comfy_execution.caching"] = mock.Mock()
        with self.assertLogs("distorch", "WARNING"):
            lookahead.install()
        self.assertEqual(lookahead.status(), {"prompts": [], "note": lookahead.UNKNOWN_COMFYUI})
