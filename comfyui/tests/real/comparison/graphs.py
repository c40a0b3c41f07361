# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Draws the graphs of the seeded sequences. No node needs a model."""

import random
from collections.abc import Callable
from typing import Any

from graph import Graph

Link = list[Any]
Output = Callable[[Graph, Link, str], object]  # It adds an output for an image. The text is a prefix for files.


def add_text(graph: Graph, image: Link) -> Link:
    """Adds a text that depends on an image."""
    return graph.add("PreviewAny", source=image)


def add_video(graph: Graph, image: Link, prefix: str) -> None:
    options = {"frame_rate": 8, "loop_count": 0, "format": "image/gif", "pingpong": False, "save_output": True}
    graph.add("VHS_VideoCombine", images=image, filename_prefix=prefix, **options)


def add_count(graph: Graph, image: Link, prefix: str) -> None:
    graph.add("PreviewAny", source=graph.add("SequenceCount", image=image, text=prefix))


# Each output is drawn only if ComfyUI has the class that is its key.
CORE_OUTPUTS: dict[str, Output] = {
    "SaveImage": lambda g, image, prefix: g.add("SaveImage", images=image, filename_prefix=prefix),
    "PreviewImage": lambda g, image, prefix: g.add("PreviewImage", images=image),
    "PreviewAny": lambda g, image, prefix: add_text(g, image),
    "ImageCompare": lambda g, image, prefix: g.add("ImageCompare", image_a=image, image_b=image, compare_view=""),
    "SaveAnimatedPNG": lambda g, image, prefix: g.add(
        "SaveAnimatedPNG", images=image, filename_prefix=prefix, fps=6.0, compress_level=1
    ),
    "SaveText": lambda g, image, prefix: g.add(
        "SaveText", text=add_text(g, image), filename_prefix=prefix, format="txt"
    ),
}
PACK_OUTPUTS: dict[str, Output] = {
    "SequenceCount": add_count,
    "SequenceReport": lambda g, image, prefix: g.add(
        "PreviewImage", images=g.add("SequenceReport", image=image, text=prefix)
    ),
    "SaveImageWebsocket": lambda g, image, prefix: g.add("SaveImageWebsocket", images=image),
    "VHS_VideoCombine": add_video,
    "Image Comparer (rgthree)": lambda g, image, prefix: g.add("Image Comparer (rgthree)", image_a=image),
    "ShowText|pysssss": lambda g, image, prefix: g.add("ShowText|pysssss", text=add_text(g, image)),
    "easy showAnything": lambda g, image, prefix: g.add("easy showAnything", anything=add_text(g, image)),
    "CacheBackendData //Inspire": lambda g, image, prefix: g.add(
        "CacheBackendData //Inspire", key=prefix, tag="", data=image
    ),
}


def add_colour(graph: Graph, rng: random.Random) -> Link:
    """Adds one or two images of a random colour."""
    return graph.add("EmptyImage", width=8, height=8, batch_size=rng.randint(1, 2), color=rng.randrange(1 << 24))


def add_invalid_output(graph: Graph, rng: random.Random, image: Link) -> None:
    """Adds an output that fails ComfyUI's validation."""
    class_type, inputs = rng.choice(
        [
            ("ImageInvert", {}),
            ("ImageFromBatch", {"image": image, "batch_index": "first", "length": 1}),
            ("ImageFromBatch", {"image": image, "batch_index": 0, "length": 0}),
            ("ImageScaleBy", {"image": image, "upscale_method": "absent", "scale_by": 1.0}),
            ("PrimitiveInt", {"value": 1}),
        ]
    )
    graph.add("PreviewImage", images=graph.add(class_type, **inputs))


def draw_graph(rng: random.Random, outputs: list[Output], prefixes: list[str], files: list[str]) -> Graph:
    """Returns a graph that is valid, partly valid, invalid or failing. It may load one of the files."""
    graph = Graph()
    image = graph.add("LoadImage", image=rng.choice(files)) if files and rng.random() < 0.5 else add_colour(graph, rng)
    if rng.random() < 0.3:
        image = graph.add("ImageInvert", image=image)
    kind = rng.choices(["valid", "partly valid", "invalid", "failing", "unknown class"], [12, 3, 1, 3, 1])[0]
    if kind == "failing":  # ComfyUI runs a ready output first, so this one has its result before the failure.
        graph.add("SaveImage", images=image, filename_prefix=rng.choice(prefixes))
        graph.add("PreviewImage", images=graph.add("SequenceFail", image=image, text="a planned failure"))
    elif kind != "invalid":
        for output in rng.sample(outputs, rng.randint(1, 3)):
            output(graph, image, rng.choice(prefixes))
        if rng.random() < 0.5:
            graph.add("SaveImage", images=graph.add("ImageInvert", image=image), filename_prefix=rng.choice(prefixes))
    if kind in ("partly valid", "invalid"):
        add_invalid_output(graph, rng, image)
    if kind == "unknown class":
        graph.add("AbsentClass")
    return graph
