# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The memory that children take from ComfyUI's PC: the core's reserve and caps, and how the driver applies them."""

import sys
import types
import unittest
from unittest import mock

import comfy.model_management
import execution
import torch
from scripted import NO_RAM, SWITCH_OFF, WITH_AGENTS, Script

from comfyui.checking.automatic import Checker
from comfyui.lookahead.core import actions, events
from comfyui.lookahead.core.retries import caps, failures
from comfyui.lookahead.driver.effects import Effects
from comfyui.lookahead.driver.hardware import memory
from comfyui.lookahead.driver.processes import job_errors

MIB = 1 << 20


class Reserves(Script):
    SETTINGS = SWITCH_OFF

    def read_reserve(self):
        reserve = self.list_actions(actions.ReserveMemory)[-1]
        return reserve.starting_children, reserve.children

    def test_too_little_ram_for_a_child(self):
        self.facts["ram_shortage"] = NO_RAM
        self.start(self.prompts(2))
        self.assertEqual(len(self.state.pool), 0)
        self.assertIn(NO_RAM, self.read_tab()["note"])

    def test_children_count_in_the_reserve_of_the_gpu(self):
        self.facts = {"is_gpu_full": True}
        self.start(self.prompts(2))
        self.assertEqual((len(self.state.pool), self.read_reserve()), (0, (1, 1)))
        self.assertIn("GPU is too full", self.read_tab()["note"])
        self.facts["ram_shortage"] = NO_RAM
        self.tick()
        self.assertEqual(self.read_reserve(), (0, 0), "no child can start without RAM")
        self.facts = {}
        self.tick()
        self.make_ready()
        self.assertEqual((self.list_started(), self.read_reserve()), (["1"], (0, 1)))
        self.configure(samples_ahead=False)
        self.tick()
        self.assertEqual(self.read_reserve(), (0, 0))


class Caps(Script):
    SETTINGS = WITH_AGENTS

    def read_job_bytes(self):
        return self.list_actions(actions.ReserveMemory)[-1].job_bytes

    def test_reserve_follows_the_childs_cap(self):
        self.run_alone()
        self.report(events.JobMemoryRaised(self.job.id, 700 * MIB))
        self.assertEqual(self.read_job_bytes(), 700 * MIB)

    def test_job_that_runs_out_of_memory_gets_more_three_times(self):
        self.run_alone()
        for cap in (256 * MIB, 512 * MIB, 1024 * MIB, 2048 * MIB):
            self.tick()
            self.assertEqual(self.read_tab()["failures"], [])
            self.assertEqual((self.list_actions(actions.SendJob)[-1].gpu_bytes, self.read_job_bytes()), (cap, cap))
            self.end_job(failures.Failure(failures.CHILD_MEMORY, "out of memory", ""))
        self.assertEqual(len(self.list_sent()), 4)
        self.assertEqual(self.read_tab()["failures"][0]["stage"], failures.CHILD_MEMORY)
        self.assertEqual(self.read_job_bytes(), 256 * MIB)

    def test_idle_comfyui_evicts_weights_for_a_child_once(self):
        self.facts["is_gpu_full"] = True
        for _ in range(3):
            self.wait(5)
        self.assertEqual((len(self.state.pool), len(self.list_actions(actions.EvictWeights))), (0, 1))


class Driver(unittest.TestCase):
    def setUp(self):
        gpu = {"get_torch_device": lambda: torch.device("cuda"), "EXTRA_RESERVED_VRAM": 5, "freed": []}
        self.enterContext(mock.patch.multiple(comfy.model_management, **gpu))
        self.queue = execution.PromptQueue()
        self.effects = Effects(None, None, None, None, self.queue, Checker())

    def reserve(self, starting_children, children):
        self.effects._carry_out(actions.ReserveMemory(starting_children, children, caps.WORKING_BYTES))
        return comfy.model_management.EXTRA_RESERVED_VRAM

    def test_reserve_is_added_to_comfyuis(self):
        self.assertEqual(self.reserve(1, 1), 5 + memory.CONTEXT_BYTES + caps.WORKING_BYTES)
        self.assertEqual(self.reserve(0, 1), 5 + caps.WORKING_BYTES)
        self.assertEqual(self.reserve(0, 0), 5)

    def test_dynamic_vram_leaves_headroom_for_a_child(self):
        headrooms = []
        library = types.SimpleNamespace(set_simple_vram_headroom=headrooms.append)
        modules = {
            "comfy_aimdo.control": types.SimpleNamespace(lib=library),
            "comfy.memory_management": types.SimpleNamespace(aimdo_enabled=True),
            "comfy.cli_args": types.SimpleNamespace(args=types.SimpleNamespace(reserve_vram=1.0)),
        }
        with mock.patch.dict(sys.modules, modules):
            for counts in ((1, 1), (0, 1), (0, 0)):
                self.reserve(*counts)
        self.assertEqual(headrooms, [(1024 + 768) * MIB, 1024 * MIB])

    def test_pytorchs_cache_is_no_space_for_a_child(self):
        for cached_bytes, is_full in ((512 * MIB, True), (0, False)):
            with mock.patch.object(comfy.model_management, "get_free_memory", return_value=(1 << 30, cached_bytes)):
                self.assertEqual(memory.is_gpu_full(), is_full)

    def test_shortage_of_ram_names_both_amounts(self):
        budget = self.effects.budget
        budget.child_ram_bytes = 512 * MIB
        self.assertEqual(budget.find_ram_shortage(), "")
        with mock.patch.object(memory.psutil, "virtual_memory", return_value=types.SimpleNamespace(available=1 << 30)):
            self.assertIn("needs 1.5 GiB of free RAM, and this PC has 1.0 GiB", budget.find_ram_shortage())

    def test_execution_thread_evicts_the_weights(self):
        memory.free_on_request(self.queue)
        self.effects._carry_out(actions.EvictWeights())
        self.assertEqual(comfy.model_management.freed, [])
        self.queue.get_flags()
        self.assertEqual(comfy.model_management.freed, [(1024 * MIB, torch.device("cuda"))])

    def test_cap_follows_latents_and_conditioning_but_not_images(self):
        def count(**inputs):
            return (memory.count_gpu_bytes(0, inputs) - caps.WORKING_BYTES) // MIB

        tensor = torch.empty(MIB // 4)
        guider = types.SimpleNamespace(original_conds={"positive": [{"cross_attn": tensor}]})
        self.assertEqual(count(image=[tensor]), 0)
        self.assertEqual(count(latent=[{"samples": tensor}]), 24)
        self.assertEqual(count(latent=[{"samples": types.SimpleNamespace(tensors=[tensor, tensor])}]), 48)
        self.assertEqual(count(positive=[[[tensor, {"concat_latent_image": tensor}]]]), 8)
        self.assertEqual(count(guider=[guider]), 4)

    def test_drivers_own_error_is_also_a_lack_of_memory(self):
        errors = [torch.OutOfMemoryError(), torch.AcceleratorError(), torch.AcceleratorError()]
        errors[1].error_code = 2
        errors[2].error_code = 700
        stages = [job_errors.describe_error(error, "")["stage"] for error in errors]
        self.assertEqual(stages, ["child_memory", "child_memory", "node"])
