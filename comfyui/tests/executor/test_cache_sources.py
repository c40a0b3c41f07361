# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Only the outputs of an outdated source, and the objects that have read it, leave ComfyUI's cache."""

import types
import unittest
from unittest import mock

from rig.workflows import node

from comfyui.executor.cache_sources import CacheSources, Helper, PromptSources
from comfyui.executor.hooks import Hooks
from comfyui.executor.loaded_files import LoadedFiles, identify_instance
from comfyui.executor.running import RunningPrompt
from comfyui.executor.ways.shared_forward import SharedForward
from comfyui.prompts.graph import Rewritten
from comfyui.prompts.plan import Plan
from comfyui.workers.planning.files import Reference
from comfyui.workers.running import adapter

LORA = Reference("", "style.safetensors")
PROMPT = {
    "model": node("Loader", name="model.safetensors"),
    "lora": node("Lora", model=["model", 0], name=LORA.name),
    "text": node("Text"),
    "sampler": node("Sampler", model=["lora", 0], text=["text", 0]),
    "unused": node("Save", image=["deleted", 0]),
}


class Sources(unittest.TestCase):
    def setUp(self):
        self.sources = CacheSources()
        self.own = PromptSources()
        self.own.add_plan(PROMPT, Plan())

    def list_evicted(self, *outdated):
        return [key for key in PROMPT if not self.sources.is_current(key, outdated)]

    def test_a_source_reaches_only_descendants(self):
        self.own.add(["text"], [Helper("attic")])
        self.sources.record(PROMPT, self.own, str)
        self.assertEqual(self.list_evicted(LORA), ["lora", "sampler"])
        self.assertEqual(self.list_evicted(Helper("attic")), ["text", "sampler"])
        self.assertEqual(self.list_evicted(Helper("den")), [])

    def test_a_cached_output_passes_its_earlier_sources_on(self):
        self.own.add(["text"], [Helper("attic")])
        self.sources.record({"text": PROMPT["text"]}, self.own, str)
        self.sources.record(PROMPT, PromptSources(), str)
        self.assertEqual(self.list_evicted(Helper("attic")), ["text", "sampler"])

    def test_an_output_without_a_record_is_evicted(self):
        self.sources.record(Rewritten(PROMPT, PROMPT, {}, {"unused": "unused"}), self.own, str)
        self.assertEqual(self.list_evicted(), ["unused"])

    def test_only_the_objects_that_have_got_a_replaced_file_are_evicted(self):
        lora, counter = types.SimpleNamespace(), types.SimpleNamespace(count=2)
        loaded = LoadedFiles()
        loaded.record(PROMPT["lora"], {"name": [LORA.name]}, lora)
        loaded.record(PROMPT["text"], {}, counter)
        readers = loaded.forget([LORA])
        expanded = types.SimpleNamespace(cache={"lora": lora, "counter": counter}, subcaches={})
        objects = types.SimpleNamespace(cache=dict(expanded.cache), subcaches={"loop": expanded})
        outputs = types.SimpleNamespace(cache={}, subcaches={})
        executor = types.SimpleNamespace(caches=types.SimpleNamespace(outputs=outputs, objects=objects))
        adapter.evict(executor, bool, lambda instance: identify_instance(instance) not in readers)
        self.assertEqual([list(objects.cache), list(expanded.cache)], [["counter"], ["counter"]])


class SharedSteps(unittest.TestCase):
    def test_the_latent_of_an_excluded_partner_leaves_the_cache(self):
        dispatcher = mock.Mock()
        dispatcher.query.return_value = False, False  # No check needs this prompt.
        dispatcher.checks.take_wrong_dividers.return_value = set()
        running = RunningPrompt(mock.Mock(plan=Plan()), mock.Mock())
        team = mock.Mock(partners=[mock.Mock(gpu="attic")])
        way = SharedForward(dispatcher, running, {"sampler": mock.Mock(team=team)}, {}.get)
        way.begin()
        outputs = mock.Mock(cache=dict.fromkeys(["text", "sampler"]), subcaches={})
        outputs.cache_key_set.get_data_key = str
        executor = mock.Mock(caches=mock.Mock(outputs=outputs, objects=mock.Mock(cache={}, subcaches={})))
        call = mock.Mock(prompt=PROMPT, executor=executor)
        followed = mock.Mock(call=call, prompt=PROMPT, turn=mock.Mock(way=way), sources=PromptSources())
        hooks = Hooks(mock.Mock(), dispatcher, mock.Mock(), mock.Mock())
        hooks._tracer = mock.Mock()
        hooks._record_sources(followed, running)
        for excluded, kept in (("den", ["text", "sampler"]), ("attic", ["text"])):
            dispatcher.apply_exclusions().excluded = [excluded]
            hooks._evict_excluded(executor)
            self.assertEqual(list(outputs.cache), kept)
