# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The conversion of saved workflows into prompts, which feeds the counts of workflows that are sampled ahead."""

import json
import tempfile
import unittest
from pathlib import Path

import saved_workflows
import test_workflows
from saved_workflows import BYPASSED, MUTED

MODES = [{"key": "off", "inputs": {}}, {"key": "on", "inputs": {"required": {"width": ["INT", {"default": 8}]}}}]
OBJECT_INFO = {
    "Sampler": {
        "input": {"required": {"model": ["MODEL"], "seed": ["INT"], "steps": ["INT", {"default": 20}]}},
        "output": ["LATENT"],
        "python_module": "nodes",
    },
    "Resize": {
        "input": {
            "required": {
                "size": ["INT", {"forceInput": True, "lazy": True}],
                "mode": ["COMFY_DYNAMICCOMBO_V3", {"options": MODES}],
                "method": [["area", "cubic"]],
            }
        },
        "output": [["a", "b"]],
        "output_node": True,
        "python_module": "custom_nodes.pack",
    },
}


def node(key, kind, inputs=(), outputs=(), values=(), **fields):
    """Returns a saved node. An input is (name, type, source), and a source is (node id, slot) or None."""
    widget = {"INT": {"widget": {}}}
    return {
        "id": key,
        "type": kind,
        "inputs": [{"name": name, "type": t, "link": source, **widget.get(t, {})} for name, t, source in inputs],
        "outputs": [{"type": t} for t in outputs],
        "widgets_values": values if isinstance(values, dict) else list(values),
        **fields,
    }


def graph(*nodes, **fields):
    links = []
    for target in nodes:
        for slot, socket in enumerate(target["inputs"]):
            if socket["link"]:
                links.append([len(links), *socket["link"], target["id"], slot, socket["type"]])
                socket["link"] = len(links) - 1
    return {"nodes": list(nodes), "links": links, **fields}


def subgraph(key, inputs, result, *nodes):
    saved = graph(*nodes, id=key, inputs=[{"name": name} for name in inputs])
    links = [*saved["links"], [99, *result, -20, 0]]
    keys = ("id", "origin_id", "origin_slot", "target_id", "target_slot")
    return {**saved, "links": [dict(zip(keys, link)) for link in links]}


def loader(key=1, **fields):
    return node(key, "UNETLoader", outputs=["MODEL"], values=["a.safetensors"], **fields)


def sampler(key, model, seed=None, values=(5, "fixed", 4), **fields):
    return node(key, "Sampler", [("model", "MODEL", model), ("seed", "INT", seed)], ["LATENT"], values, **fields)


def convert(*nodes, **fields):
    return saved_workflows.to_prompt(graph(*nodes, **fields), OBJECT_INFO)


def inputs_of(converted):
    return {key: entry["inputs"] for key, entry in converted.prompt.items()}


class Links(unittest.TestCase):
    def test_examples_equal_their_api_form(self):
        def describe(prompt):
            links = {k: {i: v for i, v in n["inputs"].items() if isinstance(v, list)} for k, n in prompt.items()}
            return {key: (entry["class_type"], links[key]) for key, entry in prompt.items()}

        names = test_workflows.names("", ".json")
        self.assertTrue(names)
        for name in names:
            with self.subTest(name):
                converted = saved_workflows.to_prompt(test_workflows.read(name + ".json"), {})
                self.assertEqual(describe(converted.prompt), describe(test_workflows.read("api", name + ".json")))

    def test_muted_source_is_left_out(self):
        self.assertEqual(inputs_of(convert(loader(mode=MUTED), sampler(2, (1, 0)))), {"2": {"seed": 5, "steps": 4}})

    def test_bypass_passes_the_input_of_the_same_type(self):
        patch = node(2, "Patch", [("clip", "CLIP", (4, 0)), ("model", "MODEL", (1, 0))], ["MODEL"], mode=BYPASSED)
        found = inputs_of(convert(loader(), patch, sampler(3, (2, 0)), node(4, "Encoder", outputs=["CLIP"])))
        self.assertEqual((sorted(found), found["3"]["model"]), (["1", "3", "4"], ["1", 0]))

    def test_reroutes_variables_and_notes_disappear(self):
        converted = convert(
            loader(),
            node(2, "Reroute", [("", "*", (1, 0))], ["MODEL"]),
            node(3, "SetNode", [("MODEL", "MODEL", (2, 0))], ["*"], ["base"]),
            node(4, "GetNode", [], ["MODEL"], ["base"]),
            node(5, "MarkdownNote", values=["- [a.safetensors](https://example.com/a) (1.5 GB)\n- b.gguf: 2 MB"]),
            node(6, "Fast Groups Muter (rgthree)", outputs=["*"]),
            sampler(7, (4, 0)),
        )
        self.assertEqual((sorted(converted.prompt), inputs_of(converted)["7"]["model"]), (["1", "7"], ["1", 0]))
        self.assertEqual(converted.model_bytes, {"a.safetensors": 3 << 29, "b.gguf": 2 << 20})

    def test_use_everywhere_fills_free_inputs_that_match(self):
        rules = {"ue_properties": {"title_regex": "first"}}
        sender = node(2, "Anything Everywhere", [("anything", "*", (1, 0))], properties=rules)
        found = inputs_of(convert(loader(), sender, sampler(3, None, title="first"), sampler(4, None)))
        self.assertEqual({key: i.get("model") for key, i in found.items()}, {"1": None, "3": ["1", 0], "4": None})

    def test_use_everywhere_prefers_recorded_links(self):
        sender = node(2, "Anything Everywhere", [("anything", "*", (1, 0))])
        extra = {"ue_links": [{"upstream": "4", "upstream_slot": 0, "downstream": 3, "downstream_slot": 0}]}
        converted = convert(loader(), sender, sampler(3, None), loader(4), extra=extra)
        self.assertEqual(inputs_of(converted)["3"]["model"], ["4", 0])

    def test_group_node(self):
        inner = [node(0, "Patch", [("model", "MODEL", None)], ["MODEL"]), sampler(0, None)]
        extra = {"groupNodes": {"both": {"nodes": inner, "links": [[None, 0, 0, 0], [0, 0, 1, 0]]}}}
        group = node(2, "workflow>both", [("model", "MODEL", (1, 0))], ["LATENT"])
        found = inputs_of(convert(loader(), group, node(3, "Save", [("x", "LATENT", (2, 0))]), extra=extra))
        self.assertEqual([found["2:0"]["model"], found["2:1"]["model"]], [["1", 0], ["2:0", 0]])
        self.assertEqual(found["3"], {"x": ["2:1", 0]})


class Subgraphs(unittest.TestCase):
    def convert(self, **fields):
        inner = subgraph("inner", ["m", "s"], (7, 0), sampler(7, (-10, 0), (-10, 1), [5, "randomize", 4]))
        nested = node(6, "inner", [("m", "MODEL", (-10, 0)), ("s", "INT", (-10, 1))], ["LATENT"])
        definitions = {"subgraphs": [inner, subgraph("outer", ["model", "seed"], (6, 0), nested)]}
        instance = node(2, "outer", [("model", "MODEL", (1, 0))], ["LATENT"], **fields)
        return convert(loader(), instance, node(3, "Save", [("x", "LATENT", (2, 0))]), definitions=definitions)

    def test_nested_nodes_are_linked(self):
        converted = self.convert()
        self.assertEqual(inputs_of(converted)["2:6:7"], {"model": ["1", 0], "seed": 5, "steps": 4})
        self.assertEqual(inputs_of(converted)["3"], {"x": ["2:6:7", 0]})
        self.assertEqual((converted.outputs, converted.samplers), (["3"], ["2:6:7"]))

    def test_promoted_widgets_in_each_format(self):
        proxies = {"proxyWidgets": [["6", "other"], ["-1", "seed"]]}
        named = {"widgets_values_named": {"seed": 9}}
        for fields in {"values": [9]}, {"values": [None, 9], "properties": proxies}, named:
            with self.subTest(fields):
                converted = self.convert(**fields)
                self.assertEqual(inputs_of(converted)["2:6:7"]["seed"], 9)
                self.assertEqual(converted.seed_inputs, [("2:6:7", "seed")])

    def test_inner_widget_feeds_the_other_targets_of_its_input(self):
        inner = subgraph("s", ["seed"], (7, 0), sampler(7, None, (-10, 0)), node(8, "Show", [("x", "*", (-10, 0))]))
        self.assertEqual(inputs_of(convert(node(1, "s"), definitions={"subgraphs": [inner]}))["1:8"], {"x": 5})

    def test_inactive_instance_has_no_nodes(self):
        for mode in MUTED, BYPASSED:
            found = inputs_of(self.convert(mode=mode))
            self.assertEqual((sorted(found), found["3"]), (["1", "3"], {}))


class Widgets(unittest.TestCase):
    def read(self, kind, values, inputs=()):
        return inputs_of(convert(node(1, kind, inputs, ["MODEL"], values)))["1"]

    def test_dynamic_combo(self):
        self.assertEqual(self.read("Resize", ["on", 3, "cubic"]), {"mode": "on", "mode.width": 3, "method": "cubic"})
        self.assertEqual(self.read("Resize", ["off", "cubic"]), {"mode": "off", "method": "cubic"})
        self.assertEqual(self.read("Resize", ["on"]), {"mode": "on", "mode.width": 8, "method": "area"})

    def test_autogrow_inputs_keep_their_names(self):
        join = node(2, "Join", [("models.a", "MODEL", (1, 0)), ("models.b", "MODEL", None)], ["MODEL"])
        self.assertEqual(inputs_of(convert(loader(), join))["2"], {"models.a": ["1", 0]})

    def test_dict_widgets(self):
        lora = {"on": True, "lora": "b.safetensors", "strength": 1}
        self.assertEqual(self.read("Power Lora Loader (rgthree)", [{}, {"type": "x"}, lora, ""]), {"lora_1": lora})
        self.assertEqual(self.read("Combine", {"rate": 8, "videopreview": {}}), {"rate": 8})

    def test_unknown_class(self):
        self.assertEqual(self.read("Other", [3], [("count", "INT", None)]), {"count": 3})
        self.assertEqual(self.read("Other", [3, ["1", 0]]), {"widget_0": 3, "widget_1": {"__value__": ["1", 0]}})

    def test_button_after_a_seed_is_no_input(self):
        self.assertEqual(
            self.read("Other", [7, None, 20], [("seed", "INT", None), ("steps", "INT", None)]), {"seed": 7, "steps": 20}
        )

    def test_input_without_a_type(self):
        saved = {"nodes": [{"id": 1, "type": "Other", "inputs": [{"name": "a"}]}]}
        self.assertEqual(list(saved_workflows.to_prompt(saved, {}).prompt), ["1"])

    def test_loaders_come_from_the_table(self):
        self.assertEqual(self.read("UNETLoader", ["a"]), {"unet_name": "a", "weight_dtype": "default"})
        found = self.read("UnetLoaderGGUFDisTorch2MultiGPU", ["a", "cuda:1"])
        self.assertEqual((found["unet_name"], found["compute_device"]), ("a", "cuda:1"))


class Seeds(unittest.TestCase):
    def test_only_changing_seeds_if_there_are_some(self):
        converted = convert(loader(), sampler(2, (1, 0)), sampler(3, (1, 0), values=[5, "increment", 4]))
        self.assertEqual(converted.seed_inputs, [("3", "seed")])

    def test_fixed_seeds_that_reach_a_sampler(self):
        unrelated = node(3, "Noise", [("seed", "INT", None)], ["NOISE"], [1, "fixed"])
        self.assertEqual(convert(loader(), sampler(2, (1, 0)), unrelated).seed_inputs, [("2", "seed")])

    def test_source_of_a_linked_seed(self):
        for kind, values, expected in [
            ("PrimitiveNode", [7, "randomize"], ("3", "seed")),
            ("Seed (rgthree)", [-1, "", "", ""], ("2", "seed")),
            ("Number", [7], ("2", "widget_0")),
        ]:
            with self.subTest(kind):
                nodes = loader(), node(2, kind, [], ["INT"], values), sampler(3, (1, 0), (2, 0), [5, "randomize", 4])
                converted = convert(*nodes)
                self.assertEqual(converted.seed_inputs, [expected])
                self.assertEqual(inputs_of(converted)[expected[0]][expected[1]], values[0])


class Classes(unittest.TestCase):
    def test_known_and_inferred(self):
        core = {"cnr_id": "comfy-core"}
        classes = convert(
            node(1, "Resize"),
            node(2, "NewSwitch", [("on_true", "*", None)], ["*"], properties=core),
            node(3, "GeminiImage", [], ["IMAGE"], properties=core),
            node(4, "Image Saver", [], ["STRING"]),
            node(5, "Seed Generator (Image Saver)", [], ["INT"]),
        ).classes
        self.assertEqual(
            {kind: (c["outputs"], c["lazy_inputs"], {k for k in c if c[k] is True}) for kind, c in classes.items()},
            {
                "Resize": (["COMBO"], ["size"], {"is_known", "is_output"}),
                "NewSwitch": (["*"], ["on_true"], {"is_builtin"}),
                "GeminiImage": (["IMAGE"], [], {"is_builtin", "is_api"}),
                "Image Saver": (["STRING"], [], {"is_output"}),
                "Seed Generator (Image Saver)": (["INT"], [], set()),
            },
        )


class Templates(unittest.TestCase):
    def test_local_samplers_by_usage(self):
        upscaler = node(1, "LatentUpsampler", [("model", "UPSCALE_MODEL", None)], ["LATENT"])
        names = ["rare", "common", "api_image", "h3", "upscale"]
        with tempfile.TemporaryDirectory() as target:
            folder = Path(target, "comfyui_workflow_templates_json", "templates")
            folder.mkdir(parents=True)
            index = [{"name": n, "usage": i, "models": ["MiniMax H3"] * (n == "h3")} for i, n in enumerate(names)]
            (folder / "index.json").write_text(json.dumps([{"templates": index}]))
            for name in names:
                workflow = graph(upscaler) if name == "upscale" else graph(loader(), sampler(2, (1, 0)))
                (folder / f"{name}.json").write_text(json.dumps(workflow))
            found = saved_workflows.list_templates(target)
        self.assertEqual([template[:2] for template in found], [("common", 1), ("rare", 0)])
        self.assertTrue(saved_workflows.to_prompt(found[0][2], {}).classes["UNETLoader"]["is_builtin"])
