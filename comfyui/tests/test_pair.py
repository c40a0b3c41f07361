# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Two loaders of a pair of models, as WAN 2.2's workflows have them, share a deployment."""

import unittest.mock

import case


class Pairs(case.Connected):
    def setUp(self):
        super().setUp()
        high = self.server.model
        high.update(name="wan_high_noise.safetensors", pair={"first": high["id"], "second": "1234low"})
        self.low = {**high, "id": "1234low", "name": "wan_low_noise.safetensors"}
        self.server.others = {"1234low": self.low, "wan_low_noise.safetensors": self.low}

    def puts(self):
        return ["/v1/deployments/" + name for name in self.server.placed]

    def forwards(self):
        return [path.split("/")[3] for _, path in self.server.requests if path.endswith("/forward")]

    def test_both_loaders_have_one_deployment(self):
        for first, second in ((True, False), (False, True)):  # whichever samples first
            with self.subTest(high_first=first):
                self.server.requests.clear()
                self.server.placed.clear()
                for name in [n for n in self.server.deployments if n != "there"]:
                    del self.server.deployments[name]
                high, low = self.load("wan_high_noise.safetensors"), self.load("wan_low_noise.safetensors")
                for model in (high, low) if first else (low, high):
                    self.sample(model, steps=2)
                for model in (high, low):  # the next picture
                    self.sample(model, steps=1)
                name = "studio-wan-high-noise"
                order = [name, name + ".low"]
                got = self.forwards()
                self.assertEqual(got, [o for o in (order if first else order[::-1]) for _ in range(2)] + order)
                self.assertEqual(self.puts(), ["/v1/deployments/" + name])
                self.assertEqual(self.server.deployments[name]["with"], "1234low")
                self.assertEqual(self.server.deployments[name]["model"], self.server.model["id"])

    def test_the_first_loader_follows_a_replaced_second_model(self):
        high = self.server.model
        for low in ("1234low", "5678low"):
            high["pair"] = {"first": high["id"], "second": low}
            self.server.others[low] = {**self.low, "id": low}
            checked = {"id": high["id"], "version": low, "changed": True, "warning": ""}
            with unittest.mock.patch.object(self.cluster.client(), "send", lambda *_, checked=checked: checked):
                self.assertEqual(self.load("wan_high_noise.safetensors").remote.target.pair["with"]["id"], low)

    def test_each_model_names_its_own_loras(self):
        client = self.cluster.client()
        with unittest.mock.patch.object(client, "call", wraps=client.call) as call:
            for name in ("wan_high_noise.safetensors", "wan_low_noise.safetensors"):
                self.sample(self.load(name), steps=1)
        paths = [c.args[1] for c in call.call_args_list if c.args[1].startswith("/v1/deployments?")]
        self.assertEqual([path.replace("?", "&").split("&")[-1] for path in paths], ["loras=", "second_loras="])

    def test_alone_where_it_is_placed_by_hand(self):
        self.sample(self.load("wan_low_noise.safetensors", vram=1.0), steps=1)
        self.assertEqual(self.forwards(), ["studio-wan-low-noise"])
        self.assertNotIn("with", self.server.deployments["studio-wan-low-noise"])

    def test_a_second_model_that_fits_nowhere(self):
        low = self.load("wan_low_noise.safetensors")
        self.sample(low, steps=1)
        self.server.deployments["studio-wan-high-noise.low"].update(state="infeasible", message="8 GB short")
        low = self.load("wan_low_noise.safetensors")
        with self.refused("studio-wan-high-noise.low is infeasible", "8 GB short"):
            self.sample(low, steps=1)
