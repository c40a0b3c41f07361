# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Planning takes a number of calls that is linear in a prompt's nodes."""

import sys
import unittest
from unittest import mock

import prompts
from prompts import node, sampler

from comfyui.prompts.plan import Mode, NodeClass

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
        cut = plan.cut(lambda _: False, unavailable=["absent"])
    finally:
        sys.setprofile(earlier)
    return events.count("call") + events.count("c_call"), plan, cut


class Chains(unittest.TestCase):
    def test_ten_times_the_samplers_take_ten_times_the_calls(self):
        self.enterContext(mock.patch.dict(prompts.CLASSES, ImagePatch=NodeClass(("MODEL",))))
        for add_link in (add_sampler, add_sampler_with_switch, add_sampler_with_patch):
            for mode in (Mode.OTHER_PCS, Mode.EXPLICIT):
                with self.subTest(add_link.__name__, mode=mode):
                    few, _, _ = count_calls(add_link, SHORT, mode)
                    many, plan, cut = count_calls(add_link, LONG, mode)
                    self.assertEqual(len(plan.samplers), LONG)
                    self.assertTrue(cut.targets, plan.obstacle)
                    self.assertLess(many / few, MAX_GROWTH)
