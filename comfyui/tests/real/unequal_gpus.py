# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A worker on another model of GPU, which draws other random numbers, takes the samplers that draw on the GPU."""

import held_prompts
import torch
from graph import Graph
from one_pc.pc import SECOND_GPU

GPU_SAMPLERS = ("dpmpp_sde_gpu", "dpmpp_2m_sde_gpu", "dpmpp_3m_sde_gpu")


class PC(held_prompts.PC):
    GPUS = ("rtx3060", "rtx3090")


class UnequalGPUs(held_prompts.SecondGPU):
    @classmethod
    def setUpClass(cls) -> None:
        cls.pc = PC(cls.world, cls.__name__, ("--force-fp32", "--cache-classic"), has_other_packs=False)
        cls.addClassCleanup(cls.pc.stop)
        (cls.pc.base / "user" / "distorch-lookahead.txt").write_text("DistorchTestPaced\n")
        cls.pc.set_switch(True)

    def make_prompt(self, seed: int, sampler: str) -> Graph:
        return self.prompt(seed, habit=lambda _, inputs: inputs.update(sampler_name=sampler))

    def test_run_on_takes_each_gpu_sampler(self) -> None:
        for sampler in GPU_SAMPLERS:
            with self.subTest(sampler):
                (chosen,) = self.queue([self.make_prompt(1, sampler)], extra_data={"distorch_run_on": SECOND_GPU})
                latent = self.latent(chosen)
                self.assertEqual(self.pc.find_engine(chosen), "comfyui", self.status()["note"])
                self.assertNotIn(chosen.graph.tag, self.journal("start", "comfyui"))
                (alone,) = self.run_alone([chosen.graph.recipe])
                self.assertTrue(torch.equal(latent, self.latent(alone)))

    def test_a_queued_gpu_sampler_is_served(self) -> None:
        self.image(*self.queue([self.make_prompt(0, GPU_SAMPLERS[1])]))
        self.wait_until_warm()
        served = self.serve_one([self.make_prompt(seed, GPU_SAMPLERS[1]) for seed in range(1, 7)])
        self.assertTrue(self.is_served(served), self.status()["note"])
        (alone,) = self.run_alone([served.graph.recipe])
        self.assertTrue(torch.equal(self.latent(served), self.latent(alone)))
