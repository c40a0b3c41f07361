# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The line below a node is never left over from an earlier prompt. See rig/."""

from rig import OTHER_PC
from rig.scene import Scene
from rig.workflows import make_prompt


class NodeTexts(Scene):
    def read_page(self):
        """Returns the text below each node in a page that has been open since ComfyUI's start."""
        latest = {event["node"]: event["text"] for event in self.comfyui.read_events() if event["kind"] == "text"}
        return {node: text for node, text in latest.items() if text.strip()}

    def test_a_prompt_with_the_switch_off_clears_the_line(self):
        self.assert_served(self.rig.run_queue([make_prompt(), make_prompt()])[1])
        self.assertIn(f"Made on {OTHER_PC} in ", self.read_page()["sampler"])
        self.assertIn(OTHER_PC, self.comfyui.request("/distorch/sidebar")["image"]["detail"])
        self.rig.write_settings({})
        prompt_id, gate = self.rig.hold(make_prompt())
        self.assertEqual(self.read_page(), {})
        self.comfyui.open_gate(gate)
        self.assert_local(self.comfyui.wait_for_result(prompt_id))
        self.assertEqual(self.read_page(), {})
        self.assertNotIn("image", self.comfyui.request("/distorch/sidebar"), "the tab's last image is an older one")
