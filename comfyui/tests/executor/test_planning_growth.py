# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Planning takes a number of calls that is linear in a prompt's nodes."""

import sys
import unittest
from unittest import mock

import prompts
from prompts import node, sampler

from comfyui.prompts.plan import NO_JOB, Mode, NodeClass
from comfyui.workers.planning import version_keys

SHORT = 10
LONG = 100
MAX_GROWTH = 1.1 * LONG / SHORT


def add_sampler(nodes, name, last):
    nodes[name] = sampler(latent_image=[last, 0], cfg=4)


def add_sampler_with_switch(nodes, name, last):
    nodes[f"{name} sampler"] = sampler(latent_image=[last, 0])
    nodes[name] = node("OtherSwitch", choice="a", a=[f"{name} sampler", 0], b=[last, 0])


def add_sampler_with_patch(nodes, name, last):
    nodes[f"{name} image"] = node("LoadImage", image="a.png")
    nodes[f"{name} patch"] = node("ImagePatch", model=["model", 0], image=[f"{name} image", 0], weight=1)
    nodes[name] = sampler(model=[f"{name} patch", 0], latent_image=[last, 0])


def add_sampler_with_linked_menu(nodes, name, last):
    earlier = f"{last} choice"
    nodes[f"{name} choice"] = node("OtherText", text=[earlier, 0] if earlier in nodes else "euler")
    nodes[name] = sampler(latent_image=[last, 0], sampler_name=[f"{name} choice", 0])


def add_refused_upscaler(nodes, name, last):
    nodes[f"{name} upscaler"] = node("OtherDetailer", image=[last, 0], ckpt_name="a.onnx")
    nodes["save"]["inputs"][name] = [f"{name} upscaler", 0]
    nodes[name] = sampler(latent_image=[last, 0])


def add_detailer_with_shared_vaes(nodes, name, last):
    """Each detailer shares a VAE with the one before it, and ComfyUI saves the VAE of the last one."""
    vae = [f"{name} vae", 0]
    earlier = f"{last} vae"
    nodes[vae[0]] = node("VAELoader", vae_name=f"{name}.safetensors")
    nodes[name] = node("OtherDetailer", image=[last, 0], vae=vae, other=[earlier, 0] if earlier in nodes else vae)
    nodes["save"]["inputs"]["vae"] = vae


def count_calls(add_link, length, mode):
    nodes, last = prompts.unchanged() if mode is Mode.OTHER_PCS else prompts.prompt(), "sampler"
    for index in range(1, length):
        add_link(nodes, f"link {index}", last)
        last = f"link {index}"
    nodes["decode"]["inputs"]["samples"] = [last, 0]
    events, earlier = [], sys.getprofile()
    sys.setprofile(lambda frame, event, argument: events.append(event))
    try:
        plan = prompts.plan_of(nodes, mode)
        job = plan.find_job() or NO_JOB
        job.cut(lambda _: False, unavailable=["absent"])
        version_keys.make_key(job)
    finally:
        sys.setprofile(earlier)
    return events.count("call") + events.count("c_call"), plan


class Chains(unittest.TestCase):
    def test_ten_times_the_samplers_take_ten_times_the_calls(self):
        self.enterContext(mock.patch.dict(prompts.CLASSES, ImagePatch=NodeClass(("MODEL",))))
        adders = (add_sampler_with_switch, add_sampler_with_patch, add_sampler_with_linked_menu, add_refused_upscaler)
        for add_link in (add_sampler, *adders):
            for mode in (Mode.OTHER_PCS, Mode.EXPLICIT):
                with self.subTest(add_link.__name__, mode=mode):
                    few, _ = count_calls(add_link, SHORT, mode)
                    many, plan = count_calls(add_link, LONG, mode)
                    self.assertEqual(len(plan.samplers), LONG)
                    self.assertEqual(plan.can_move, mode is Mode.OTHER_PCS, plan.refusal)
                    self.assertLess(many / few, MAX_GROWTH)

    def test_nodes_that_share_models_through_each_other_leave_the_job_in_linear_time(self):
        few, _ = count_calls(add_detailer_with_shared_vaes, SHORT, Mode.OTHER_PCS)
        many, plan = count_calls(add_detailer_with_shared_vaes, 4 * SHORT, Mode.OTHER_PCS)
        self.assertEqual(set(plan.find_job().targets), {"text", "sampler"})
        self.assertLess(many / few, 1.1 * 4)
