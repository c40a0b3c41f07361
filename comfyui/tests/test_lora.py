# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later


import hashlib
import json
import types
import unittest
import unittest.mock

import torch

import case
from comfyui.split_model import lora
from comfyui import wire

QKV = "diffusion_model.double_blocks.0.img_attn.qkv.weight"
H = 32


class LoRAAdapter:
    name = "lora"

    def __init__(self, up, down, alpha=None, mid=None, dora=None, reshape=None):
        self.weights = (up, down, alpha, mid, dora, reshape)


class Adapter:
    """One of ComfyUI's others: LoHa, LoKr."""

    def __init__(self, name, *weights):
        self.name, self.weights = name, weights


def swap_scale_shift(weight):
    return weight


def other_function(weight):
    return weight


def pair(seed, rows=3 * H, rank=2):
    g = torch.Generator().manual_seed(seed)
    return torch.randn(rows, rank, generator=g), torch.randn(rank, H, generator=g)


def pack(found):
    file = found.to_file()
    return wire.pack(file.tensors, file.metadata)


class Patches(case.Connected):
    def blobs(self, patcher):
        self.server.forwards.clear()
        self.sample(patcher, steps=1)
        uses = json.loads(self.server.forwards[0][0].get("loras", "[]"))
        return uses, [wire.unpack(bytearray(self.server.blobs[u["digest"]])) for u in uses]

    def test_blob(self):
        up, down = pair(1, H)
        key_norm = torch.ones(16)
        patcher = self.load().clone()
        taken = patcher.add_patches(
            {
                (QKV, (0, H, H)): LoRAAdapter(up, down, 4.0),
                ("diffusion_model.final_layer.adaLN_modulation.1.weight", None, swap_scale_shift): LoRAAdapter(
                    *pair(2, 2 * H)
                ),
                "diffusion_model.double_blocks.0.img_attn.qkv.bias": ("diff", (torch.full((3 * H,), 0.5),)),
                # ComfyUI of 2026 has another name than the checkpoint for the scales of norms
                "diffusion_model.double_blocks.0.img_attn.norm.key_norm.weight": ("diff", (key_norm,)),
                "diffusion_model.no_such_layer.weight": LoRAAdapter(up, down),
            },
            0.75,
        )
        self.assertEqual(len(taken), 4)
        uses, files = self.blobs(patcher)
        self.assertEqual([u["strength"] for u in uses], [0.75])
        tensors, metadata = files[0]
        self.assertEqual(
            json.loads(metadata["distorch_lora"]),
            [
                {
                    "alpha": None,
                    "function": None,
                    "key": "double_blocks.0.img_attn.norm.key_norm.scale",
                    "offset": None,
                    "tensors": ["0.diff"],
                    "type": "diff",
                },
                {
                    "alpha": None,
                    "function": None,
                    "key": "double_blocks.0.img_attn.qkv.bias",
                    "offset": None,
                    "tensors": ["1.diff"],
                    "type": "diff",
                },
                {
                    "alpha": 4.0,
                    "function": None,
                    "key": "double_blocks.0.img_attn.qkv.weight",
                    "offset": [0, H, H],
                    "tensors": ["2.up", "2.down"],
                    "type": "lora",
                },
                {
                    "alpha": None,
                    "function": "swap_scale_shift",
                    "key": "final_layer.adaLN_modulation.1.weight",
                    "offset": None,
                    "tensors": ["3.up", "3.down"],
                    "type": "lora",
                },
            ],
        )
        self.assertTrue(
            torch.equal(tensors["2.up"], up)
            and torch.equal(tensors["2.down"], down)
            and torch.equal(tensors["0.diff"], key_norm)
        )

    def test_other_forms(self):
        """LoKr, LoHa and DoRA go with the parts named as in files; 1x1 convolutions as matrices."""
        up, down = pair(1)
        scale = torch.ones(1, H)
        for value, kind, want in (
            (
                Adapter("lokr", up, None, 2.0, None, None, up, down, None, None),
                "lokr",
                ("lokr_w1", "lokr_w2_a", "lokr_w2_b"),
            ),
            (
                Adapter("loha", up, down, 2.0, up, down, None, None, scale),
                "loha",
                ("hada_w1_a", "hada_w1_b", "hada_w2_a", "hada_w2_b", "dora_scale"),
            ),
            (
                LoRAAdapter(up[..., None, None], down[..., None, None], 2, dora=scale),
                "lora",
                ("up", "down", "dora_scale"),
            ),
        ):
            with self.subTest(kind):
                tensors, metadata = wire.unpack(pack(lora.read({QKV: value}, {QKV: "k"}, 1)))
                (entry,) = json.loads(metadata["distorch_lora"])
                self.assertEqual((entry["type"], entry["alpha"]), (kind, 2.0))
                self.assertEqual(entry["tensors"], [f"0.{n}" for n in want])
                self.assertEqual(set(tensors), set(entry["tensors"]))
                self.assertTrue(all(t.dim() == 2 for t in tensors.values()))

    def test_several_and_strengths(self):
        a, b = LoRAAdapter(*pair(1)), LoRAAdapter(*pair(2))
        first = self.load().clone()
        first.add_patches({QKV: a}, 0.5)
        second = first.clone()
        second.add_patches({QKV: b}, -1.0)
        one, two = self.blobs(first)[0], self.blobs(second)[0]
        self.assertEqual([u["strength"] for u in two], [0.5, -1.0])
        self.assertEqual(one, two[:1], "a clone's LoRA changed the one it was made from")
        again = self.load().clone()
        before = len(self.server.blobs)
        again.add_patches({QKV: a}, 0.9)
        third = self.blobs(again)[0]
        self.assertEqual(
            (third[0]["digest"], third[0]["strength"], len(self.server.blobs)), (one[0]["digest"], 0.9, before)
        )

    def test_one_upload_precedes_the_deployment(self):
        patcher, client = self.load("tiny").clone(), self.cluster.client()
        patcher.add_patches({QKV: LoRAAdapter(*pair(1))}, 1.0)
        with unittest.mock.patch.object(client, "call", wraps=client.call) as call:
            digest = self.blobs(patcher)[0][0]["digest"]
            self.sample(patcher, steps=2)
        requests = [c.args for c in call.call_args_list if digest in c.args[1]]
        self.assertEqual([r[0] for r in requests], ["HEAD", "PUT", "POST", "POST"])
        self.assertTrue(callable(requests[1][2]), "the file is not streamed")
        self.assertRegex(requests[2][1], f"^/v1/deployments.*[?&]loras={digest}$")

    def test_digest_is_of_the_content(self):
        up, down = pair(1)
        file = pack(lora.read({QKV: LoRAAdapter(up, down)}, {QKV: "k"}, 1))
        again = pack(lora.read({QKV: LoRAAdapter(up.clone(), down.clone())}, {QKV: "k"}, 2))
        self.assertEqual(hashlib.sha256(file).hexdigest(), hashlib.sha256(again).hexdigest())
        digests = lora.Digests()
        self.assertEqual(
            digests.of(lora.read({QKV: LoRAAdapter(up, down)}, {QKV: "k"}, 1)), hashlib.sha256(file).hexdigest()
        )

    def test_digests_are_not_of_freed_tensors(self):
        digests, seen = lora.Digests(), set()
        for seed in range(50):  # freed tensors' ids come again
            seen.add(digests.of(lora.read({QKV: LoRAAdapter(*pair(seed))}, {QKV: "k"}, 1)))
        self.assertEqual(len(seen), 50)

    def test_misfits_are_skipped_with_a_warning(self):
        up, down = pair(1)
        bias = QKV.replace(".weight", ".bias")
        for name, at, value in (
            ("ranks", QKV, LoRAAdapter(up, torch.ones(3, H))),
            ("columns", QKV, LoRAAdapter(up, torch.ones(2, H + 1))),
            ("rows of a slice", (QKV, (0, H, H)), LoRAAdapter(up, down)),
            ("difference", QKV, ("diff", (torch.ones(3 * H, H, 1, 1),))),
            ("LoHa", QKV, Adapter("loha", up[:H], down, None, up[:H], down, None, None, None)),
            ("LoKr", QKV, Adapter("lokr", torch.ones(2, 2), torch.ones(3, 3), *[None] * 7)),
        ):
            patcher = self.load().clone()
            with self.subTest(name):
                with self.assertLogs("distorch", "WARNING") as logs:
                    taken = patcher.add_patches({at: value, bias: ("diff", (torch.ones(3 * H),))})
                self.assertIn("img_attn.qkv.weight is skipped", logs.output[0])
                self.assertCountEqual(taken, [at, bias])
                ((_, metadata),) = self.blobs(patcher)[1]
                self.assertEqual([e["key"] for e in json.loads(metadata["distorch_lora"])], [bias[len(lora.PREFIX) :]])

    def test_lokr_of_whole_factors_ignores_an_infinite_alpha(self):
        whole = Adapter("lokr", torch.ones(3, 2), torch.ones(H, H // 2), float("inf"), *[None] * 6)
        self.assertIsNone(lora.read({QKV: whole}, {QKV: "k"}, 1).patches[0].alpha)
        paired = Adapter("lokr", torch.ones(3, 1), None, float("inf"), None, None, *pair(1, H), None, None)
        with self.assertRaisesRegex(Exception, "alpha is inf"):
            lora.read({QKV: paired}, {QKV: "k"}, 1)

    def test_replaced_norms_go_at_strength_one(self):
        norm = "diffusion_model.double_blocks.0.img_attn.norm.key_norm.weight"
        patcher = self.load().clone()
        patcher.add_patches({QKV: LoRAAdapter(*pair(1)), norm: ("set", (torch.ones(16),))}, 0.5)
        uses, files = self.blobs(patcher)
        self.assertEqual([u["strength"] for u in uses], [0.5, 1.0])
        self.assertEqual([json.loads(m["distorch_lora"])[0]["type"] for _, m in files], ["lora", "set"])

    def test_refused(self):
        up, down = pair(1)
        for name, value, at in (
            ("hada_t1", Adapter("loha", up, down, None, up, down, torch.ones(1), torch.ones(1), None), QKV),
            ("lokr_t2", Adapter("lokr", up, None, None, None, None, up, down, torch.ones(1), None), QKV),
            ("OFT", types.SimpleNamespace(name="oft", weights=()), QKV),
            ("lora_mid", LoRAAdapter(up, down, mid=torch.ones(1)), QKV),
            ("reshape_weight", LoRAAdapter(up, down, reshape=[1, 2]), QKV),
            ("alpha is nan", LoRAAdapter(up, down, float("nan")), QKV),
            ("kind set", ("set", (up,)), QKV),
            ("pad_weight", ("diff", (up, {"pad_weight": True})), QKV),
            ("other_function", LoRAAdapter(up, down), (QKV, None, other_function)),
        ):
            patcher = self.load().clone()
            with self.subTest(name), self.refused("img_attn.qkv.weight", name):
                patcher.add_patches({at: value})
            self.assertEqual(patcher.patches, {}, "half of a LoRA was taken")


class Wire(unittest.TestCase):
    def test_round_trip(self):
        for dtype in wire.DTYPES.values():
            t = {
                "b": torch.arange(6).reshape(2, 3).to(dtype),
                "a": torch.zeros(0, 4, dtype=dtype),
                "s": torch.ones((), dtype=dtype),
            }
            body = wire.pack(t, {"z": "1", "a": "ö"})
            got, metadata = wire.unpack(body)
            self.assertEqual(metadata, {"a": "ö", "z": "1"})
            self.assertTrue(all(torch.equal(got[k], t[k]) and got[k].dtype == dtype for k in t))
            self.assertEqual(body, wire.pack(dict(reversed(t.items())), {"a": "ö", "z": "1"}))

    def test_refused(self):
        good = bytes(wire.pack({"a": torch.ones(4)}))

        def header(text):
            return len(text).to_bytes(8, "little") + text

        for body in (
            b"",
            good[:7],
            good[:20],
            good[:-1],
            header(b"[]"),
            header(b"{"),
            header(b'{"a":1}'),
            (1 << 60).to_bytes(8, "little") + good[8:],
            header(b'{"a":{"dtype":"F9","shape":[1],"data_offsets":[0,4]}}') + bytes(4),
            header(b'{"a":{"dtype":"F32","shape":[-1],"data_offsets":[0,4]}}') + bytes(4),
            header(b'{"a":{"dtype":"F32","shape":[1.0],"data_offsets":[0,4]}}') + bytes(4),
            header(b'{"a":{"dtype":"F32","shape":[true],"data_offsets":[0,4]}}') + bytes(4),
            header(b'{"a":{"dtype":"F32","shape":[1],"data_offsets":[4,8]}}') + bytes(4),
            header(b'{"a":{"dtype":"F32","shape":[4611686018427387904,4],"data_offsets":[0,0]}}'),
            header(b'{"__metadata__":[],"a":{"dtype":"F32","shape":[1],"data_offsets":[0,4]}}') + bytes(4),
        ):
            with self.subTest(body[:60]), self.assertRaises(wire.Malformed):
                wire.unpack(bytearray(body))
