# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The parts of sampling ahead that import ComfyUI's executor, which is replaced by stubs here."""

import asyncio
import collections
import dataclasses
import importlib
import os
import sys
import tempfile
import threading
import types
import unittest
from unittest import mock

import comfy.model_management
import folder_paths
import torch
from prompts import CATALOG, CLASSES, node, plan, plan_of, prompt, sampler, unchanged
from test_lookahead import READY, FakeChild

from comfyui import lookahead
from comfyui.endpoint import state as endpoint_state
from comfyui.forwards import replicas
from comfyui.forwards import state as forwards_state
from comfyui.lookahead.driver import answers
from comfyui.lookahead.driver import survey as machines
from comfyui.lookahead.executor import substitution
from comfyui.lookahead.executor.replay import Replay
from comfyui.prompts import graph
from comfyui.prompts.plan import Mode, Plan
from comfyui.recording.deployment import RecordedTarget

PACKS = os.path.join(os.sep, "custom_nodes")
CacheEntry = collections.namedtuple("CacheEntry", "ui outputs")


class Cache(dict):
    get_local, set_local = dict.get, dict.__setitem__


def get_input_data(inputs, cls, node_id, outputs, *_):
    """Does what ComfyUI's function does."""
    entries = {name: outputs.get_cache(value[0], node_id) for name, value in inputs.items() if graph.is_link(value)}
    missing = {name for name, entry in entries.items() if entry is None}
    linked = {name: entry.outputs[inputs[name][1]] if entry else (None,) for name, entry in entries.items()}
    return {**{name: [value] for name, value in inputs.items()}, **linked}, missing, {}


class Case(unittest.TestCase):
    def setUp(self):
        self.execution = mock.Mock(CacheEntry=CacheEntry, get_input_data=get_input_data)
        progress = mock.Mock(ProgressHandler=type("ProgressHandler", (), {"__init__": lambda self, name: None}))
        stubs = {"execution": self.execution, "comfy_execution": mock.Mock(progress=progress), "comfy_execution.graph": mock.Mock()}
        stubs["comfy_execution.caching"] = mock.Mock()
        self.psutil = mock.Mock(**{"virtual_memory.return_value.available": 1 << 40})
        self.patch(mock.patch.dict(vars(lookahead)))  # the modules below must not outlive their stubs
        self.patch(mock.patch.dict(sys.modules, {**stubs, "psutil": self.psutil, "aiohttp": mock.Mock()}))
        folders = {"get_folder_paths": lambda name: [PACKS], "get_temp_directory": lambda: None, "folder_names_and_paths": {}}
        self.patch(mock.patch.multiple(folder_paths, create=True, **folders))

    def patch(self, patcher):
        patcher.start()
        self.addCleanup(patcher.stop)

    def load(self, name):
        return importlib.import_module(f"comfyui.lookahead.{name}")


class Classes(Case):
    def make_catalog(self, listed=(), allowed=(), **imports):
        def make(pack, **members):
            return type("Node", (), {"RETURN_TYPES": ("INT",), "RELATIVE_PYTHON_MODULE": pack and f"custom_nodes.{pack}", **members})

        module = self.load("catalog")
        classes = {
            "KSampler": make(""),
            "SaveImage": make("", OUTPUT_NODE=True),
            "PreviewAny": make("", OUTPUT_NODE=True),
            "SamplerARVideo": make("", DISTORCH_LOOKAHEAD=True),
            "Paid": make("", API_NODE=True, DISTORCH_LOOKAHEAD=True),
            "Styler": make("My-Pack"),
            "Forbidden": make("My-Pack", DISTORCH_LOOKAHEAD=False),
            "Declared": make("declared", DISTORCH_LOOKAHEAD=True),
            "Writer": make("Reviewed"),
        }
        self.patch(mock.patch.object(module.nodes, "NODE_CLASS_MAPPINGS", classes, create=True))
        self.patch(mock.patch.object(module, "_read_reviewed", lambda: {"reviewed": {"Writer"}}))
        known = module.Catalog(module.Permissions(frozenset(listed), frozenset(allowed)), module.Imports(**imports))
        return known, {name: known.classify(name) for name in classes}

    def test_only_prohibitions_keep_a_node_out_of_a_confined_child(self):
        for listed in ((), ("my-pack", "forbidden", "paid")):
            found = self.make_catalog(listed)[1]
            self.assertEqual({name for name, kind in found.items() if kind.obstacle}, {"SamplerARVideo", "Paid", "Forbidden"})

    def test_only_known_and_listed_nodes_run_early_in_comfyui(self):
        def pure(**options):
            return {name for name, kind in self.make_catalog(**options)[1].items() if kind.is_pure}

        self.assertEqual(pure(allowed=["my-pack"]), {"KSampler", "PreviewAny", "Declared"})
        self.assertEqual(pure(listed=["my-pack"]) - pure(), {"Styler"})

    def test_gaps_limit_the_packs_and_their_native_writers(self):
        known, found = self.make_catalog(gaps=("connection",), skipped=("My-Pack",))
        self.assertEqual(known.list_trusted_packs() - {""}, {"declared", "reviewed"})
        self.assertEqual([bool(found[name].obstacle) for name in ("Styler", "Writer", "Declared")], [True, True, False])
        packs = self.load("reasons").describe_packs(known.imports)
        self.assertEqual((packs["skipped"], "open connections" in packs["risk"]), (["My-Pack"], True))
        for options in ({"listed": ["styler"]}, {"allowed": ["my-pack"]}):
            self.assertIn("my-pack", self.make_catalog(**options)[0].list_trusted_packs())

    def test_shipped_list_is_read(self):
        self.assertIn("rgthree-comfy", self.load("catalog")._read_reviewed())


class Nodes(Case):
    """Node classes whose outputs are texts that describe how they were computed."""

    def setUp(self):
        super().setUp()
        self.ran = []
        classes = {name: type(name, (), {}) for name in CLASSES}
        classes["OtherSwitch"].check_lazy_status = lambda self: None
        self.patch(mock.patch.object(self.load("local").nodes, "NODE_CLASS_MAPPINGS", classes, create=True))
        self.load("local").get_input_info = lambda cls, name: (None, None, {"lazy": name != "choice"})
        self.execution._async_map_node_over_list = mock.AsyncMock(side_effect=lambda _, node, obj, inputs, *a, **k: [inputs["choice"]])

    async def call(self, instance, inputs, **_):
        name = type(instance).__name__
        self.ran.append(name)
        text = f"{name}({', '.join(str(values[0]) for values in inputs.values())})"
        if name == self.failing and "DistorchLoadDiffusionModel" in text:
            raise RuntimeError("attic does not answer; queue the prompt again")
        return [[text]] * len(CLASSES[name].outputs), {}, False, False

    failing = ""

    def test_disabled_branch_never_runs_early(self):
        nodes = {"a": node("TextGenerate"), "b": node("OtherWildcards"), "switch": node("OtherSwitch", choice="b", a=["a", 0], b=["b", 0])}
        evaluator = self.load("local").Evaluator(nodes, {}, self.call, lambda _: None, lambda *_: None)
        self.assertEqual(asyncio.run(evaluator.evaluate("switch")), [["OtherSwitch(b, None, OtherWildcards())"]])
        self.assertEqual(self.ran, ["OtherWildcards", "OtherSwitch"])

    def test_early_output_needs_the_same_model_and_equal_data(self):
        local, clip, value = self.load("local"), object(), node("CLIPTextEncode", clip=["clip", 0], text="a", image=["image", 0])
        inputs = {"clip": [clip], "text": ["a"], "image": [torch.ones(2)]}
        held = local.Held([[1]], None, inputs)
        self.assertTrue(held.answers(value, {**inputs, "image": [torch.ones(2)]}))
        for change in ({"clip": [object()]}, {"text": ["b"]}, {"image": [torch.zeros(2)]}):
            self.assertFalse(held.answers(value, {**inputs, **change}))
        with mock.patch.object(local.files, "stamp", return_value={"embedding.pt": (1,)}):
            self.assertFalse(held.answers(value, inputs))

    def run_substituted(self, failing, cached=()):
        """Runs a prompt as ComfyUI's executor does, and returns what its last node got."""
        nodes = unchanged(
            words=node("OtherWildcards"),
            lora=node("LoraLoader", model=["model", 0], name=["words", 0]),
            sampler=node("KSampler", model=["lora", 0], positive=["text", 0]),
        )
        found, cache, self.failing = plan_of(nodes), Cache(), failing
        placement = substitution.Placement("attic", (), frozenset(found.child_prompt))
        made = substitution.substitute(nodes, found, placement, set(found.digests.values()), 0)
        cache.update({made.copies[name]: CacheEntry(None, [[f"cached {name}"]]) for name in cached})
        fallback = self.load("fallback").Fallback(self.load("queued").Queued("", 0, nodes, found, {}), made, cache)
        for name in graph.ancestors(made.nodes, ["decode"]):
            value = made.nodes[name]
            inputs = get_input_data(value["inputs"], None, name, types.SimpleNamespace(get_cache=lambda source, _: cache[source]))[0]
            result = asyncio.run(fallback.run(name, self.call, type(value["class_type"], (), {})(), inputs))
            cache[name] = CacheEntry(None, result[0])
        return cache["decode"].outputs[0][0], fallback

    def test_running_node_continues_on_the_cached_local_model(self):
        with self.assertLogs("distorch", "WARNING") as logs:
            result, fallback = self.run_substituted("KSampler", cached=["lora", "vae"])
        self.assertRegex(result, r"^VAEDecode\(KSampler\(cached lora, CLIPTextEncode\(DistorchLoadCLIP.*, cached vae\)$")
        self.assertEqual({name for name in self.ran if self.ran.count(name) > 1}, {"KSampler"})
        self.assertEqual((fallback.reason, len(logs.output)), ("attic does not answer", 1))

    def test_local_model_is_built_without_running_data_nodes_again(self):
        with self.assertLogs("distorch", "WARNING"):
            result, _ = self.run_substituted("KSampler")
        self.assertIn("KSampler(LoraLoader(UNETLoader(large.safetensors, default), OtherWildcards())", result)
        self.assertEqual([self.ran.count(name) for name in ("OtherWildcards", "CLIPTextEncode", "UNETLoader")], [1, 1, 1])

    def test_refused_loader_is_replaced_by_the_users(self):
        with self.assertLogs("distorch", "WARNING"):
            result, _ = self.run_substituted("DistorchLoadDiffusionModel")
        self.assertIn("LoraLoader(UNETLoader(", result)
        self.assertEqual((self.ran.count("LoraLoader"), self.ran.count("KSampler")), (1, 1))


class ServedOutputs(Case):
    def setUp(self):
        super().setUp()
        self.enterContext(mock.patch.dict(CLASSES, SharkSampler=dataclasses.replace(CLASSES["KSampler"], outputs=("LATENT", "MODEL"))))
        self.nodes, self.served = unchanged(sampler={**sampler(), "class_type": "SharkSampler"}), self.load("served").Served()
        self.served.begin(self.nodes, ["save"])
        self.served.record(plan_of(self.nodes), {"sampler", "decode"}, str)

    def list_repeated(self, outputs=("save", "added"), **added):
        self.served.begin(nodes := {**self.nodes, **added}, outputs)
        return [name for name in nodes if self.served.choose_key(name, name) != name]

    def test_sampler_runs_again_once_its_model_is_needed(self):
        self.assertEqual(self.list_repeated(added=node("KSampler", model=["model", 0], latent_image=["sampler", 0])), [])
        self.assertEqual(self.list_repeated(["save"], added=node("KSampler", model=["sampler", 1])), [])
        self.assertEqual(self.list_repeated(added=node("KSampler", model=["sampler", 1])), ["sampler"])
        self.assertIn("(SharkSampler) runs again", self.served.describe_repetition(lambda _: False))
        self.assertEqual(self.served.describe_repetition(lambda _: True), "")

    def test_model_in_a_latent_is_followed_through_later_prompts(self):
        larger = node("LatentUpscale", samples=["sampler", 0])
        self.assertEqual(self.list_repeated(["larger"], larger=larger), [])
        self.served.record(Plan(), (), str)
        self.assertEqual(self.list_repeated(larger=larger, added=node("SharkChainsampler", latent_image=["larger", 0])), ["sampler", "larger"])


class Planning(Case):
    """A dispatcher with one idle PC, whose child is ready. The test calls its planning step."""

    SETTINGS = {}

    def setUp(self):
        super().setUp()
        self.module, self.child, self.now = self.load("dispatcher"), FakeChild(), 0.0
        self.queue = types.SimpleNamespace(queue=[], currently_running={}, mutex=threading.Lock(), set_flag=mock.Mock())
        self.patch(mock.patch.multiple(self.module.catalog.Catalog, classify=staticmethod(CATALOG.classify), measure_models=staticmethod(CATALOG.measure_models)))
        self.patch(mock.patch.multiple(self.module, replicas=mock.Mock(), settings=mock.Mock(), files=mock.Mock()))
        self.patch(mock.patch.object(self.module.Dispatcher, "_start_child", lambda _: self.child))
        self.patch(mock.patch.object(self.module.catalog.nodes, "NODE_CLASS_MAPPINGS", {}, create=True))
        self.patch(mock.patch.object(replicas, "describe_copies", str))
        self.copies = mock.Mock(**{"read_progress.return_value": ""})
        self.demo_model = mock.Mock(**{"has_free_memory.return_value": True})
        self.patch(mock.patch.multiple(self.load("early_copies"), copies=self.copies, endpoint_state=mock.Mock()))
        self.patch(mock.patch.multiple(self.load("readiness"), demo_model=self.demo_model, endpoint_state=mock.Mock()))
        self.module.files.read_revisions.return_value = {}
        self.module.settings.has_cache.return_value = True
        self.configure()
        self.dispatcher = self.module.Dispatcher(self.queue, clock=lambda: self.now)
        self.state = self.dispatcher._state
        self.dispatcher._thread = self.dispatcher._survey = self.survey = mock.Mock(household=machines.Household(("attic", "den"), ("attic",)))
        self.machines = machines.Machines(("den",), 1.0, {"attic": 1.0}, {}, 1, 1)
        self.machines_by_models = {}
        self.survey.read = lambda now, demands: {models: self.machines_by_models.get(models, self.machines) for models in demands}

    def configure(self, **settings):
        self.module.settings.read.return_value = self.load("settings").Settings(**self.SETTINGS, **settings)

    def prompt(self, seed, **changes):
        return prompt(**{"sampler": sampler(seed=seed), **changes})

    def begin(self, nodes, name="0"):
        """Does what a Turn does until the first sampler."""
        running = self.dispatcher.begin(nodes, name, {}, ["save"])
        job = self.dispatcher.find_usable_job(running)
        self.dispatcher.serve(running, job and Replay(self.dispatcher, job, job.machine if job.plan.moves else ""))
        running.offered.update(running.item.plan.digests.values())
        return running

    def begin_next(self):
        if self.state.running:
            self.dispatcher.end(self.state.running, is_success=True)
        _, name, nodes, *_ = self.queue.queue.pop(0)
        running = self.begin(nodes, name)
        self.dispatcher._plan()
        return running

    def enqueue(self, prompts):
        self.queue.queue = [(i, str(i), nodes, {}, ["save"]) for i, nodes in enumerate(prompts, 1)]

    def start(self, prompts):
        self.enqueue(prompts)
        self.begin(self.prompt(0))
        self.dispatcher._plan()
        self.receive("ready")

    def receive(self, kind, **fields):
        """An error in the end of a job stands for a failure with that summary."""
        if kind == "end" and "error" in fields:
            fields = {"failure": {"stage": "node", "summary": fields["error"], "error": ""}, "failed_node": "", "finished": [], **fields}
        self.dispatcher._on_message(self.child, {**READY, "type": kind, **fields}, b"")
        self.dispatcher._plan()

    def started(self):
        return [entry["id"] for entry in self.dispatcher.status()["prompts"] if entry["machine"] and entry["state"] != "running"]


class Dispatching(Planning):
    def test_prompt_that_cannot_be_planned_affects_only_itself(self):
        with self.assertLogs("distorch", "INFO") as logs:
            self.start([self.prompt(1, text=node("Unknown")), self.prompt(2)])
        self.assertIn("its nodes cannot be analysed (KeyError('Unknown'))", logs.output[0])
        self.assertEqual(self.started(), ["2"])
        self.begin_next()
        self.assertEqual(self.started(), ["2"])

    def test_prompt_whose_files_cannot_be_read_affects_only_itself(self):
        self.module.files.read_revisions.side_effect = [OSError("no such file"), {}]
        self.start([self.prompt(seed) for seed in (1, 2, 3)])
        self.receive("end")
        self.assertEqual(self.started(), ["2"])

    def test_a_queue_without_a_second_pc_is_planned_again(self):
        self.machines = machines.Machines()
        self.start([self.prompt(1)])
        self.assertEqual(self.dispatcher._plan(), machines.NODES_SECONDS)
        self.queue.queue = []
        self.dispatcher.end(self.state.running, is_success=True)
        self.assertIsNone(self.dispatcher._plan())

    def alternate(self, other_machines):
        """Runs a prompt of a second model, and then starts a queue in which the odd prompts have that model."""
        other = {"model": node("DistorchLoadDiffusionModel", model="wan")}
        self.machines = dataclasses.replace(self.machines, is_loaded=True)
        self.machines_by_models[plan(**other).models] = other_machines
        self.dispatcher.end(self.begin(self.prompt(9, **other)), is_success=True)
        self.start([self.prompt(seed, **(other if seed % 2 else {})) for seed in range(1, 6)])
        self.dispatcher.record_step(self.state.running, "sampler", 1, 40, [])
        self.dispatcher._plan()
        self.receive("ready")

    def test_alternating_models_with_replicas(self):
        self.alternate(dataclasses.replace(self.machines, is_loaded=True))
        self.assertEqual(self.started(), ["1"])

    def test_alternating_models_on_one_pc_each(self):
        self.machines = machines.Machines(("den",), 1.0, spare_count=1)
        self.alternate(machines.Machines(("attic",), 1.0, spare_count=1, is_loaded=True))
        self.receive("end")
        self.assertEqual(self.started(), ["1", "3"])
        running = self.begin_next()
        self.assertEqual(self.started(), ["3"])
        running.replay.has_missed = True
        self.dispatcher.abandon(running.replay.job, is_wrong=False)
        self.assertEqual(self.started(), [], "ComfyUI needs attic itself")

    def test_alternating_models_that_evict_each_other(self):
        self.alternate(machines.Machines(spare_count=1))
        self.assertEqual(self.started(), [])

    def start_with_loras(self, target, strengths):
        """Begins the first of several prompts with these LoRA strengths, whose model is placed on target."""
        loras = [node("LoraLoader", model=["model", 0], clip=["clip", 0], strength_model=strength) for strength in strengths]
        first, *queued = (self.prompt(i, lora=lora, sampler=sampler(seed=i, model=["lora", 0])) for i, lora in enumerate(loras))
        self.queue.queue = [(i, str(i), prompt, {}, ["save"]) for i, prompt in enumerate(queued, 1)]
        self.begin(first)
        self.state.workflows.latest.samplers[frozenset(["model"])] = [target]
        self.dispatcher._plan()
        self.receive("ready")

    def test_another_lora_of_a_recorded_model_gets_no_job(self):
        self.start_with_loras(RecordedTarget(mock.Mock(), "diffusion"), [0.1, 0.2, 0.2, 0.2])
        self.assertEqual(self.started(), [])
        self.assertIn("changes a LoRA", self.dispatcher.status()["note"])

    def test_the_same_lora_of_a_recorded_model_gets_a_job(self):
        self.start_with_loras(RecordedTarget(mock.Mock(), "diffusion"), [0.1, 0.1, 0.1, 0.2])
        self.assertEqual(self.started(), ["1"])

    def test_another_lora_of_a_hand_written_graph_gets_a_job(self):
        self.start_with_loras(mock.Mock(is_blocked=False), [0.1, 0.2, 0.3, 0.4])
        self.assertEqual(self.started(), ["1"])

    def test_a_failure_is_not_shown_during_the_next_queue(self):
        self.start([self.prompt(1)])
        self.receive("end", error="attic is unreachable")
        self.queue.queue = []
        self.dispatcher.end(self.state.running, is_success=True)
        self.dispatcher._plan()
        self.assertIn("unreachable", self.dispatcher.status()["note"])
        self.begin(self.prompt(2))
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
        self.patch(mock.patch.object(forwards_state, "replicas", replicas.Directory()))
        self.machines = machines.Machines(spare_count=1)
        self.start([self.prompt(1), self.prompt(2)])
        self.dispatcher.begin_sampling()
        routing, target = replicas.Routing(), mock.Mock(part="flux")
        routing.expect(replicas.Demand(1, 4, False))
        self.assertEqual(routing.query(target), "?ready=3&expected=8&any_class=true")
        self.dispatcher.end(self.state.running, is_success=True)
        self.assertEqual(routing.query(target), "?ready=1&expected=4&any_class=false")

    def test_earlier_queues_count_towards_a_replica(self):
        self.patch(mock.patch.object(self.module, "replicas", replicas))
        self.patch(mock.patch.object(forwards_state, "replicas", replicas.Directory()))
        target, answer = mock.Mock(part="flux"), {"timing": '{"stages": [{"node_name": "den", "device": "cpu", "compute_seconds": 1}]}'}
        self.start([self.prompt(1)])
        self.dispatcher.begin_sampling()
        replicas.Routing().record(target, 0, {}, answer, 4)
        self.dispatcher.end(self.state.running, is_success=True)
        replicas.Routing().record(target, 0, {}, answer, 4)  # outside a queue
        self.assertIn("expected=9", forwards_state.replicas.find(target).query(replicas.Demand(2, 8, True)))

    def test_prompt_that_is_about_to_begin_gets_no_job(self):
        """ComfyUI's PC would be idle meanwhile, and all rows of a batch would run on the other one."""
        self.machines = dataclasses.replace(self.machines, seconds={"attic": 0.8})
        self.start([self.prompt(1)])
        self.queue.queue = []
        self.dispatcher.end(self.state.running, is_success=True)
        self.receive("end")
        self.queue.queue = [(2, "2", self.prompt(2), {}, ["save"])]
        self.dispatcher._plan()
        self.assertEqual((self.state.jobs, self.state.pool.idle_count), ({}, 1))

    def test_only_a_queue_starts_a_child(self):
        self.start([])
        self.dispatcher.record_step(self.state.running, "sampler", 1, 4, [])
        self.dispatcher._plan()
        self.dispatcher.end(self.state.running, is_success=True)
        self.queue.queue = [(1, "1", self.prompt(1), {}, ["save"])]  # a single prompt passes through the queue
        self.dispatcher._plan()
        self.assertEqual(len(self.state.pool), 0)
        self.machines = machines.Machines(spare_count=1)  # the model is still loading
        self.start([self.prompt(1)])
        self.assertEqual(len(self.state.pool), 1)

    def test_sidebar_gives_the_reason(self):
        self.start([self.prompt(1, model=node("DistorchLoadDiffusionModel", model="wan"))])
        self.assertIn("another diffusion model", self.dispatcher.status()["note"])
        self.queue.queue = [(1, "1", self.prompt(1), {}, ["save"])]
        for found, reason in (
            (machines.Machines(), "no second PC"),
            (machines.Machines(("den", "attic"), spare_count=1), "share each step"),
            (machines.Machines(("den",), spare_count=1), "no other PC has the model"),
            (machines.Machines(("den",), spare_count=1, replica_count=1), "is loading the model"),
            (machines.Machines(("den",), 1.0, {"attic": 9.0}, {}, 1, 1), "is still starting"),
        ):
            self.machines = found
            self.dispatcher._plan()
            self.assertIn(reason, self.dispatcher.status()["note"])
        self.receive("ready")
        self.assertIn("sooner itself", self.dispatcher.status()["note"])

    def test_job_waits_for_the_text_that_the_running_prompt_encodes(self):
        self.enqueue([self.prompt(1), self.prompt(2)])
        running = self.dispatcher.begin(self.prompt(0), "0", {}, ["save"])
        self.dispatcher._plan()
        self.receive("ready")
        self.receive("end")  # of its loaders
        self.assertEqual(self.started(), [])
        self.dispatcher.offer(running, {plan().digests["text"]: self.load("local").Held([[torch.ones(1)]], frozenset([0]))})
        self.dispatcher._plan()
        self.assertEqual((self.started(), set(self.child.sent[-1]["prompt"])), (["1"], {"model", "vae", "text", "sampler", "decode"}))

    def test_unchanged_text_is_serialised_once(self):
        payload, text, other = self.load("payload"), torch.ones(1), torch.zeros(1)
        cache = payload.Cache()
        first = cache.encode([[text]], "")
        self.assertIs(cache.encode([[text]], "")[1], first[1])
        self.assertEqual(payload.decode(cache.encode([[other]], "")[1]), [[other]])
        cache.keep_only(())
        self.assertIsNot(cache.encode([[text]], "")[1], first[1])

    def test_job_does_not_wait_for_a_text_of_a_disabled_branch(self):
        def make(seed):
            switch = node("OtherSwitch", choice="a", a=["text", 0], b=["other", 0])
            return self.prompt(seed, other=node("CLIPTextEncode", clip=["clip", 0], text="b"), switch=switch, sampler=sampler(seed=seed, positive=["switch", 0]))

        self.enqueue([make(seed) for seed in range(1, 6)])
        running = self.begin(make(0))
        running.offered.discard(running.item.plan.digests["other"])
        self.dispatcher.record_step(running, "sampler", 1, 4, [])
        self.dispatcher._plan()
        self.receive("ready")
        self.assertEqual(len(self.started()), 1)

    def test_unknown_node_before_a_local_encoder_is_named(self):
        def changes(seed):
            local = {"clip": node("CLIPLoader"), "words": node("OtherWildcards", seed=seed)}
            return {**local, "text": node("CLIPTextEncode", clip=["clip", 0], text=["words", 0])}

        self.enqueue([self.prompt(1, **changes(0)), self.prompt(2, **changes(2))])
        self.begin(self.prompt(0, **changes(0)))
        self.dispatcher._plan()
        self.assertEqual([item.is_refused for item in self.state.window], [False, True])
        self.assertIn("node words (OtherWildcards) must run before a model in ComfyUI", self.dispatcher.status()["note"])

    def test_unchanged_unknown_node_holds_back_only_its_first_prompt(self):
        stack = {"clip": node("CLIPLoader"), "lora": node("OtherStack", model=["model", 0], clip=["clip", 0])}
        self.enqueue([self.prompt(seed, **stack, text=node("CLIPTextEncode", clip=["lora", 1])) for seed in (1, 2, 3)])
        self.begin(self.prompt(0))
        self.dispatcher._plan()
        self.assertEqual([item.is_refused for item in self.state.window], [True, False, False])
        self.receive("ready")
        self.assertEqual(self.dispatcher.find_missing_inputs(), [], "a failed attempt would refuse them")

    def test_no_job_starts_while_the_answers_are_at_their_limit(self):
        self.patch(mock.patch.object(answers, "MAX_BYTES", 4))
        self.start([self.prompt(seed) for seed in range(1, 201)])
        for job in range(8):
            self.dispatcher._keep(list(self.state.jobs.values())[-1], str(job), b"12"[: 2 * self.state.pool.is_busy], 0, 0, 0)
            self.receive("end")
        self.assertEqual(len(self.started()), 2)
        jobs, self.queue.queue = list(self.state.jobs.values()), []
        self.dispatcher._plan()
        self.assertEqual([job.answers.size for job in jobs], [0, 0])

    def test_misses_pause_a_workflow_for_ever_more_prompts(self):
        self.start([self.prompt(seed) for seed in range(1, 60)])
        missed = []
        while self.queue.queue:
            self.receive("end")
            self.receive("end")
            if (running := self.begin_next()).job:
                running.replay.has_missed = True
                self.dispatcher.abandon(running.replay.job, is_wrong=True)
                missed.append(running.item.id)
        self.assertLessEqual(len(missed), 5, missed)
        self.assertGreaterEqual(len(missed), 3, missed)
        self.assertIn("differed from its job on attic", self.dispatcher.status()["note"])

    def test_replays_that_cannot_begin_pause_a_workflow(self):
        self.start([self.prompt(seed) for seed in range(1, 60)])
        failures = 0
        while self.queue.queue:
            self.receive("end")
            self.receive("end")
            if (running := self.begin_next()).job:
                running.fallback_reason = "the loader failed"
                failures += 1
        self.assertIn(failures, range(3, 7))
        self.assertIn("the loader failed", self.dispatcher.status()["note"])

    def test_no_job_if_a_replay_saves_no_time(self):
        for _ in range(2):
            self.state.forecast.record_after(plan(), 3.9)
        self.start([self.prompt(seed) for seed in range(1, 9)])
        self.assertEqual(self.started(), [])
        self.assertIn("needs as long", self.dispatcher.status()["note"])

    def test_replica_that_was_removed_repeatedly_gets_jobs_again(self):
        with self.assertLogs("distorch", "INFO"):
            self.start([self.prompt(seed) for seed in range(1, 30)])
            for _ in range(4):
                self.dispatcher._keep(*self.state.jobs.values(), "key", self.module.ClusterError("no replica", "conflict"), 0, 0, 0)
                self.receive("end", error="no replica")
                self.now += 10
                self.dispatcher._plan()
        self.assertEqual((len(self.started()), self.dispatcher.status()["failures"]), (1, []))

    def test_too_little_ram_for_a_child(self):
        self.psutil.virtual_memory.return_value.available = 1 << 30
        self.start([self.prompt(1), self.prompt(2)])
        self.assertEqual(len(self.state.pool), 0)
        self.assertIn("needs 1.5 GiB of free RAM, and this PC has 1.0 GiB", self.dispatcher.status()["note"])

    def test_children_count_in_the_reserve_of_the_gpu(self):
        memory, management = self.load("memory"), comfy.model_management
        gpu = {"get_torch_device": lambda: torch.device("cuda"), "get_free_memory": mock.Mock(return_value=(1 << 30, 1 << 29)), "EXTRA_RESERVED_VRAM": 5}
        self.patch(mock.patch.multiple(management, **gpu))
        self.patch(mock.patch.object(memory, "has_dynamic_vram", lambda: False))
        self.start([self.prompt(1), self.prompt(2)])
        self.assertEqual((len(self.state.pool), management.EXTRA_RESERVED_VRAM), (0, 5 + memory.CONTEXT_BYTES + memory.WORKING_BYTES))
        self.assertIn("GPU is too full", self.dispatcher.status()["note"])
        self.psutil.virtual_memory.return_value.available = 1 << 30
        self.dispatcher._plan()
        self.assertEqual(management.EXTRA_RESERVED_VRAM, 5, "no child can start without RAM")
        management.get_free_memory.return_value, self.psutil.virtual_memory.return_value.available = (1 << 30, 0), 1 << 40
        self.dispatcher._plan()
        self.receive("ready")
        self.assertEqual(management.EXTRA_RESERVED_VRAM, 5 + memory.WORKING_BYTES)
        self.configure(samples_ahead=False)
        self.dispatcher._plan()
        self.assertEqual(management.EXTRA_RESERVED_VRAM, 5)

    def test_dynamic_vram_makes_room_for_a_child_on_a_full_gpu(self):
        gpu = {"get_torch_device": lambda: torch.device("cuda"), "get_free_memory": mock.Mock(return_value=(0, 0)), "EXTRA_RESERVED_VRAM": 0}
        self.patch(mock.patch.multiple(comfy.model_management, **gpu))
        control = sys.modules["comfy_aimdo.control"] = mock.Mock()
        sys.modules["comfy.memory_management"] = mock.Mock(aimdo_enabled=True)
        sys.modules["comfy.cli_args"] = mock.Mock(**{"args.reserve_vram": 1.0})
        self.start([self.prompt(1), self.prompt(2)])
        self.assertEqual(len(self.state.pool), 0, "ComfyUI has not evicted its weights yet")
        gpu["get_free_memory"].return_value = (1 << 30, 0)
        self.dispatcher._plan()
        self.receive("ready")
        self.assertEqual(self.started(), ["1"])
        self.configure(samples_ahead=False)
        self.dispatcher._plan()
        self.assertEqual([call.args[0] >> 20 for call in control.lib.set_simple_vram_headroom.call_args_list], [1024 + 768, 1024])


class Switching(Planning):
    SETTINGS = {"uses_other_pcs": True}

    def prompt(self, seed, **changes):
        return unchanged(**{"sampler": sampler(seed=seed), **changes})

    def step(self, steps, seconds=1.0, here=True, there=False):
        for value in steps:
            self.now += seconds
            if here:
                self.dispatcher.record_step(self.state.running, "sampler", value, 4, [])
            if there:
                self.receive("progress", node="sampler", value=value, total=4)
            self.dispatcher._plan()

    def warm_up(self, seconds=1.0, **changes):
        """Runs one prompt alone, and lets the other PC repeat it."""
        self.begin(self.prompt(99, **changes))
        self.step(range(1, 5))
        self.assertEqual(len(self.state.pool), 0, "a single prompt shares its CPU with no child")
        self.dispatcher.end(self.state.running, is_success=True)
        self.dispatcher._plan()
        self.receive("ready")
        self.assertIn("attic is copying", self.dispatcher.status()["note"])
        self.step(range(1, 5), seconds, here=False, there=True)
        self.receive("end")
        self.assertEqual((self.dispatcher.status()["warm_pcs"], self.state.jobs), (["attic"], {}))

    def test_job_has_the_clusters_loaders_for_one_pc(self):
        self.warm_up()
        self.start([self.prompt(1), self.prompt(2)])
        request = self.child.sent[-1]
        self.assertEqual((self.started(), request["original"]), (["1"], self.prompt(1)))
        self.assertEqual({request["prompt"][name]["inputs"]["excludes"] for name in ("model", "clip", "vae")}, {"den"})
        self.assertEqual(list(request["final"]), ["decode"])

    def test_cold_pc_gets_the_last_prompt_and_keeps_loading_without_it(self):
        self.start([self.prompt(seed) for seed in (1, 2, 3)])
        self.assertEqual(self.child.sent[-1]["original"], self.prompt(3))
        self.assertEqual([self.begin_next().replay for _ in range(3)], [None] * 3)
        self.dispatcher.end(self.state.running, is_success=True)
        self.dispatcher._plan()
        self.assertEqual([message["type"] for message in self.child.sent], ["job"])

    def test_job_on_a_lost_pc_ends(self):
        self.warm_up()
        self.start([self.prompt(1), self.prompt(2)])
        self.step(range(1, 4), there=True)
        running, self.survey.household = self.begin_next(), machines.Household(("den",))
        self.dispatcher._plan()
        self.assertEqual((running.replay.job.is_done, running.replay._loss), (True, "attic does not answer, or is paused"))

    def test_number_that_changes_with_each_prompt_prevents_no_job(self):
        def changes(line):
            return {"words": node("OtherWildcards", line=line), "text": node("CLIPTextEncode", clip=["clip", 0], text=["words", 0])}

        self.warm_up(**changes(0))
        self.start([self.prompt(seed, **changes(seed)) for seed in range(1, 9)])
        self.assertEqual(self.started(), ["1"])

    def test_cold_pc_leaves_the_only_child_to_a_warm_one(self):
        self.warm_up()
        self.psutil.virtual_memory.return_value.available = 1 << 30
        self.survey.household = machines.Household(("annex", "attic", "den"), ("annex", "attic"))
        self.start([self.prompt(seed) for seed in range(1, 9)])
        self.assertEqual([job.machine for job in self.state.jobs.values()], ["attic"])

    def test_late_job_ends_with_its_first_step(self):
        self.warm_up()
        self.start([self.prompt(seed) for seed in range(1, 8)])
        self.step(range(1, 5))
        key = self.begin_next().item.plan.key
        self.assertIn(key, self.state.jobs)
        self.step([1], there=True)
        self.assertNotIn(key, self.state.jobs)

    def test_only_a_slow_pc_returns_a_prompt_that_missed(self):
        for seconds in (1, 5):
            self.setUp()
            self.warm_up(seconds)
            self.start([self.prompt(seed) for seed in range(1, 12)])
            self.assertEqual(list(map(self.dispatcher.is_sooner_here, self.state.jobs.values())), [seconds == 5])

    def test_loading_in_a_warm_up_delays_no_later_job(self):
        self.begin(self.prompt(99))
        self.step(range(1, 5))
        self.dispatcher.end(self.state.running, is_success=True)
        self.dispatcher._plan()
        self.receive("ready")
        self.step(range(1, 5), here=False, there=True)
        self.now += 60  # for the copy of the VAE
        self.receive("end")
        self.start([self.prompt(1), self.prompt(2)])
        self.assertEqual(self.started(), ["1"])

    def test_pc_that_was_slow_once_is_measured_again(self):
        self.warm_up(seconds=20)
        self.start([self.prompt(seed) for seed in range(1, 8)])
        self.assertEqual(self.started(), ["7"])
        self.step(range(1, 5), there=True)
        self.receive("end")
        self.assertEqual(self.started(), ["2", "7"])

    def test_one_slow_decoding_does_not_exclude_a_pc(self):
        self.warm_up()
        self.start([self.prompt(seed) for seed in range(1, 8)])
        for seconds in (600, 0):
            self.step(range(1, 5), here=False, there=True)
            self.now += seconds
            self.receive("end")
        self.assertEqual(self.started(), ["1", "3", "7"])

    def test_slow_pc_gets_one_trial_in_ten_minutes(self):
        self.warm_up(seconds=20)
        self.start([self.prompt(seed) for seed in range(1, 8)])
        self.step(range(1, 3), 20, here=False, there=True)
        self.assertEqual([self.begin_next().replay for _ in range(7)], [None] * 7)
        self.receive("end", error="interrupted")
        self.start([self.prompt(seed) for seed in range(11, 18)])
        self.assertEqual(self.started(), [])

    def test_first_child_starts_before_the_first_prompt(self):
        self.dispatcher._plan()
        self.receive("ready")
        self.enqueue([self.prompt(1), self.prompt(2)])
        self.begin(self.prompt(0))
        self.dispatcher._plan()
        self.assertEqual(self.child.sent[-1]["original"], self.prompt(2))

    def test_unused_first_child_ends_and_is_not_replaced(self):
        self.dispatcher._plan()
        self.receive("ready")
        self.now += 3600
        self.assertEqual([self.dispatcher._plan(), self.dispatcher._plan(), len(self.state.pool), self.child.is_stopped], [self.module.IDLE_SECONDS] * 2 + [0, True])

    def test_child_outlasts_a_short_pause_of_its_pc(self):
        self.dispatcher._plan()
        self.receive("ready")
        self.survey.household = machines.Household(("den",))
        self.assertEqual((self.dispatcher._plan(), self.child.is_stopped), (self.module.IDLE_SECONDS, False))
        self.now += 3600
        self.dispatcher._plan()
        self.assertTrue(self.child.is_stopped)

    def test_no_child_starts_without_another_pc(self):
        self.survey.household = machines.Household(("den",))
        self.assertEqual((self.dispatcher._plan(), len(self.state.pool)), (self.module.IDLE_SECONDS, 0))

    def test_no_child_starts_without_comfyuis_cache(self):
        self.module.settings.has_cache.return_value = False
        self.assertEqual((self.dispatcher._plan(), len(self.state.pool)), (self.module.IDLE_SECONDS, 0))

    def test_first_child_starts_again_without_a_pack_that_crashed_it(self):
        self.dispatcher._plan()
        self.receive("importing", pack="other")
        with self.assertLogs("distorch", "WARNING"):
            self.receive("exit", code=1)
        self.assertEqual(len(self.state.pool), 1)

    def test_planning_begins_when_the_server_starts(self):
        server, hooks = mock.Mock(app=types.SimpleNamespace(frozen=False, on_startup=[])), self.load("hooks")
        with mock.patch.object(hooks, "Dispatcher") as dispatcher:
            hooks.Hooks(server).install()
        dispatcher().start.assert_not_called()
        asyncio.run(server.app.on_startup[0](server.app))
        dispatcher().start.assert_called_once_with()

    def test_trial_takes_no_prompt_from_another_pc(self):
        self.warm_up(seconds=20)
        self.survey.household = machines.Household(("attic", "cellar", "den"), ("attic", "cellar"))
        self.state.switch._find(self.state.latest.plan).warm.add("cellar")
        self.start([self.prompt(seed) for seed in range(1, 8)])
        choices = self.load("choices")
        self.assertEqual(choices._find_trial(self.state, "attic", choices.make_schedule(self.state, True)).id, "6")

    def test_comfyui_encodes_the_text_of_a_trial(self):
        self.warm_up(seconds=20)
        local = {"clip": node("CLIPLoader", clip_name="encoder.pt")}
        self.start([self.prompt(seed, **local, text=node("CLIPTextEncode", clip=["clip", 0], text=str(seed))) for seed in range(1, 8)])
        self.assertEqual([item.id for item in self.dispatcher.find_missing_inputs()], ["7"])

    def test_miss_never_repeats_an_unknown_node(self):
        def changes(seed):
            return {"lora": node("OtherStack", model=["model", 0]), "sampler": sampler(seed=seed, model=["lora", 0])}

        self.warm_up(5, **changes(99))
        self.start([self.prompt(seed, **changes(seed)) for seed in range(1, 12)])
        self.assertEqual(list(map(self.dispatcher.is_sooner_here, self.state.jobs.values())), [False])

    def test_encoder_that_the_cluster_refuses_stays_in_comfyui(self):
        running = self.begin(self.prompt(99))
        self.assertIn("text", running.item.plan.list_conditionings())
        self.dispatcher._plan()
        self.dispatcher.offer(running, {running.item.plan.digests["text"]: self.load("local").Held([[torch.ones(1)]], frozenset([0]))})
        self.dispatcher.end(running, is_success=True)
        self.dispatcher._plan()
        self.receive("ready")
        self.assertIn("clip", self.child.sent[-1]["prompt"])
        self.receive("end", error="it fits nowhere", failed_node="text")
        self.assertEqual(set(self.child.sent[-1]["prompt"]), {"model", "vae", "text", "sampler", "decode"})
        self.assertIn("encodes this workflow's texts for attic, because it fits nowhere", self.dispatcher.status()["note"])
        self.survey.household = machines.Household(("den",))
        self.dispatcher._plan()
        self.assertIn("clip", self.state.latest.plan.moves, "the loss of the PC may have caused the refusal")

    def test_outage_during_the_first_text_is_no_refusal(self):
        self.start([self.prompt(1)])
        self.dispatcher._keep(*self.state.jobs.values(), "text", self.module.ClusterError("any text", "unavailable"), None, 0, 0)
        self.receive("end", error="any text", failed_node="text")
        self.assertIn("clip", self.state.latest.plan.moves)

    def test_sidebar_names_the_pcs_before_the_first_prompt(self):
        self.survey.read = mock.Mock(return_value={})
        self.dispatcher.status()
        self.assertTrue(self.dispatcher._wake.is_set())
        self.dispatcher._plan()
        self.assertEqual((self.survey.read.called, self.dispatcher.status()["other_pcs"]), (True, ["attic"]))

    def test_returning_pc_is_warmed_up_again(self):
        self.dispatcher.end(self.begin(self.prompt(99)), is_success=True)
        self.dispatcher._plan()
        self.receive("ready")
        both, self.survey.household = self.survey.household, machines.Household(("den",))
        self.dispatcher._plan()
        self.survey.household, self.now = both, 60.0
        self.dispatcher._plan()
        self.receive("ready")
        self.assertEqual([job.is_loading for job in self.state.jobs.values()], [True])

    def test_next_image_is_not_prepared_if_a_replay_saves_no_time(self):
        self.configure(prepares_next=True)
        self.warm_up()
        for _ in range(2):
            self.state.forecast.record_after(plan_of(self.prompt(1)), 6.0)
        self.expect(1)
        self.assertEqual(self.state.jobs, {})

    def test_child_ends_while_a_prepared_image_waits(self):
        self.configure(prepares_next=True)
        self.warm_up()
        self.expect(1)
        self.step(range(1, 5), here=False, there=True)
        self.receive("end")
        self.now += 3600
        self.assertEqual((self.dispatcher._plan(), len(self.state.pool)), (self.module.IDLE_SECONDS, 0))
        self.assertIsNotNone(self.begin(self.prompt(1)).job)

    def expect(self, seed):
        self.dispatcher.expect(self.prompt(seed), {}, ["save"])
        self.dispatcher._plan()

    def test_next_image_is_prepared_only_with_its_setting(self):
        self.warm_up()
        self.expect(1)
        self.assertEqual(self.state.jobs, {})
        self.configure(prepares_next=True)
        self.expect(1)
        self.assertEqual([entry["is_next"] for entry in self.dispatcher.status()["prompts"]], [True])

    def test_presses_without_pauses_alternate_between_the_pcs(self):
        self.warm_up()
        self.configure(prepares_next=True)
        served = []
        for seed in range(1, 7):
            self.enqueue([self.prompt(seed)])
            self.expect(seed + 1)
            served.append(self.begin_next().job is not None)
            if not served[-1]:
                if self.child.sent[-1]["type"] == "cancel":
                    self.receive("end", error="interrupted")
                self.step(range(1, 5), there=True)
                self.receive("end")
            self.dispatcher.end(self.state.running, is_success=True)
            self.dispatcher._plan()
        self.assertEqual(served, [False, True] * 3)

    def mode_of_next(self, seconds=1.0, **changes):
        running = self.begin(self.prompt(self.now, **changes))
        self.step(range(1, 5), seconds)
        self.dispatcher.end(running, is_success=True)
        return running.item.plan.mode

    def test_single_images_are_shared_only_for_a_clear_gain(self):
        self.configure(shares_images=True)
        self.warm_up()
        self.assertIs(self.mode_of_next(), Mode.OTHER_PCS)

    def test_shared_workflow_returns_if_it_is_no_faster(self):
        self.configure(shares_images=True)
        self.warm_up(seconds=0.5)
        modes = [self.mode_of_next(seconds) for seconds in (0.5, 1.5, 0.5, 1.5, 1.5, 1.5, 1.0, 1.0)]
        self.assertEqual(modes, [Mode.SHARED] * 6 + [Mode.OTHER_PCS] * 2)
        self.assertRegex(self.dispatcher.status()["returned"][0], "single images .* no faster 3 times")
        self.dispatcher.retry_returned()
        self.assertEqual((self.mode_of_next(), self.dispatcher.status()["returned"]), (Mode.SHARED, []))

    def time_prompt(self, seconds, is_served=True, is_cold=False, is_success=True, extra=()):
        """Runs a sampler through a Turn, and returns the notices about returned workflows."""
        running = self.dispatcher.begin(self.prompt(self.now), "0", dict(extra), ["save"])
        turn = self.load("turn").Turn(self.dispatcher, mock.Mock(), running, Cache())
        running.times.is_substituted, running.replay = is_served, Replay(self.dispatcher, None) if is_served else None

        async def sample(*_):
            for step in range(1, 5):
                self.now += seconds / 4
                turn.update_handler("sampler", step, 4)

        if is_cold:
            asyncio.run(turn.run_node("model", mock.AsyncMock(), None, {}))
        asyncio.run(turn.run_node("sampler", sample, None, {"model": []}))
        self.dispatcher.end(running, is_success)
        return self.dispatcher.status()["returned"]

    def test_repeatedly_slower_workflow_returns_until_the_user_retries(self):
        self.warm_up()
        self.time_prompt(4, is_served=False)
        self.assertEqual([self.time_prompt(seconds) for seconds in (8, 8, 4.5, 8, 8)], [[]] * 5)
        self.assertRegex(self.time_prompt(8)[0], r"large\.safetensors itself again.* 8 s instead of 4 s")
        self.start([self.prompt(1), self.prompt(2)])
        self.assertEqual(self.started(), [])
        self.assertIn("made this workflow slower", self.dispatcher.status()["note"])
        self.assertFalse(self.state.switch.has_returned(plan_of(self.prompt(1, sampler=sampler(steps=40)))))
        self.dispatcher.retry_returned()
        self.dispatcher._plan()
        self.assertEqual((self.started(), self.dispatcher.status()["returned"]), (["1"], []))

    def test_shared_workflow_returns_by_its_whole_time(self):
        self.configure(shares_images=True)
        self.time_prompt(4, is_served=False)
        self.warm_up(seconds=0.5)
        self.assertEqual([len(self.time_prompt(8)) for _ in range(3)], [0, 0, 1])
        self.assertIs(self.mode_of_next(), Mode.OTHER_PCS)

    def test_only_warm_prompts_that_the_switch_has_moved_count_as_slow(self):
        self.assertEqual([self.time_prompt(60) for _ in range(4)], [[]] * 4, "there is no baseline")
        self.time_prompt(4, is_served=False)
        for options in ({"is_cold": True}, {"is_success": False}, {"is_served": False}, {"extra": {"distorch_run_on": "attic"}}):
            self.assertEqual([self.time_prompt(60, **options) for _ in range(4)], [[]] * 4, options)

    def test_workflow_with_an_untried_node_is_not_shared(self):
        self.configure(shares_images=True)
        self.warm_up(seconds=0.5)
        stack = {"lora": node("OtherStack", model=["model", 0]), "sampler": sampler(model=["lora", 0])}
        self.assertEqual([self.mode_of_next(), self.mode_of_next(**stack)], [Mode.SHARED, Mode.OTHER_PCS])


class Start(Case):
    def test_file_whose_copies_differ_is_not_substituted(self):
        files, nodes = self.load("files"), plan_of(unchanged()).child_prompt
        checked = {("vae", "ae.safetensors"): {"warning": ""}}
        self.patch(mock.patch.object(endpoint_state.cluster, "_checked", checked))
        files.check_copies(nodes)
        checked["vae", "ae.safetensors"]["warning"] = "the copies on den and attic differ"
        self.assertRaisesRegex(files.ClusterError, "den and attic differ", files.check_copies, nodes)

    def test_half_written_settings_change_nothing(self):
        settings, folder = self.load("settings"), self.enterContext(tempfile.TemporaryDirectory())
        self.patch(mock.patch.object(folder_paths, "get_user_directory", lambda: folder, create=True))
        previous = settings.Settings(uses_other_pcs=True)
        self.assertEqual(settings.read(previous), settings.Settings())
        os.mkdir(os.path.join(folder, "default"))
        open(os.path.join(folder, "default", "comfy.settings.json"), "w").close()
        self.assertEqual(settings.read(previous), previous)

    def test_child_finds_comfyui_before_the_modules_of_other_packs(self):
        sys.modules["comfy.cli_args"] = mock.Mock()
        self.patch(mock.patch.object(folder_paths, "get_input_directory", str, create=True))
        self.patch(mock.patch.object(folder_paths, "get_temp_directory", str, create=True))
        known = mock.Mock(**{"list_trusted_packs.return_value": set()})
        with mock.patch.object(sys, "path", [os.path.join(PACKS, "other"), *sys.path]):
            path = self.load("settings").describe_comfyui(known, "")["path"]
        self.assertEqual(path[:2], [os.path.dirname(folder_paths.__file__), os.path.join(PACKS, "other")])

    def test_child_cannot_read_the_secrets_of_the_setup(self):
        sys.modules["comfy.cli_args"] = mock.Mock()
        self.patch(mock.patch.object(folder_paths, "get_input_directory", str, create=True))
        self.patch(mock.patch.object(folder_paths, "get_temp_directory", str, create=True))
        data = os.path.realpath(self.enterContext(tempfile.TemporaryDirectory()))
        with mock.patch.dict(os.environ, DISTORCH_DATA_DIR=data):
            hidden = self.load("settings").describe_comfyui(mock.MagicMock(), "")["secret_files"]
        self.assertLessEqual({data, os.path.join(folder_paths.get_user_directory(), "distorch-setup-connection.txt")}, set(hidden))

    def test_unknown_executor_leaves_the_pack_usable(self):
        instance = types.SimpleNamespace(prompt_queue=object())  # it lacks queue_updated
        status = lookahead.Status()
        with self.assertLogs("distorch", "WARNING"):
            lookahead.install(instance, status)
        self.assertEqual((status.read()["note"], status.read()["readiness"]["state"]), (lookahead.UNKNOWN_COMFYUI, "failed"))
