# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later
"""Sends the same seeded requests to a ComfyUI and to a farm of two ComfyUIs, and compares the answers.

`make test-comfyui` runs it as the check Differential. For other seeds, run it with ComfyUI's Python:
differential.py --comfyui DIR --distorch FILE [--seed N] [--rounds N]
"""

import argparse
import contextlib
import hashlib
import http.client
import io
import json
import math
import os
import random
import re
import signal
import sys
import unittest
import urllib.parse
from collections.abc import Callable
from pathlib import Path
from typing import Any

import processes
from comparison.rig import start_farm
from PIL import Image

NAMES = ["a", "two words", "\u732b", "a#b&c", "50%", "a+b", "x:y", "CON", "it's", "a (1)", ".hidden", "A"]
SUBFOLDERS = ["", "", "job", "job/", "a/b", "./c", "d e", "../out"]
PREFIXES = ["p", "sub/p", "%date:yyyy-MM-dd%/a", "portraits\\face", "\u732b", "a b", "q?", "%width%x%height%"]
VIEWS = [
    {},
    {"channel": "rgb"},
    {"channel": "a"},
    {"preview": "jpeg;90"},
    {"preview": "webp"},
    {"filename": "absent.png"},
]
VALUES = [
    math.nan,
    math.inf,
    -math.inf,
    "nan",
    "-inf",
    "7",
    "x",
    1.5,
    -1,
    10**30,
    True,
    None,
    {},
    [],
    ["9", 0],
    ["1", 5],
]
RESIZES = [
    ("scale dimensions", {"width": 16, "height": 4, "crop": "center"}),
    ("scale by multiplier", {"multiplier": 2}),
    ("scale longer dimension", {"longer_size": 12}),
]
ROUNDS = 30

Graph = dict[str, dict[str, Any]]


def wait_for(condition: Callable[[], Any], subject: str) -> Any:
    """Returns the first true result of condition. A failed connection counts as a false result."""

    def attempt() -> Any:
        with contextlib.suppress(OSError):
            return condition()
        return None

    return processes.wait_for(subject, 180, attempt, every=0.02)


def result_series(file: dict[str, str]) -> str:
    """Returns a result's type and path without the parts in which the farm is meant to differ.

    The farm has its own counter, and reads a backslash as a separator. A preview has a random name.
    """
    path = os.path.join(file["subfolder"], file["filename"]).replace("\\", "/")
    return file["type"] + ":" + re.sub(r"_temp_[a-z]+|_[0-9]{5}_", "", path)


def node(class_type: str, **inputs: Any) -> dict[str, Any]:
    """Returns a node in the API format."""
    return {"class_type": class_type, "inputs": inputs}


def random_png(rng: random.Random) -> bytes:
    """Returns an image with random colours and alpha."""
    out = io.BytesIO()
    Image.frombytes("RGBA", (8, 8), rng.randbytes(256)).save(out, "PNG")
    return out.getvalue()


class Client:
    """A client of ComfyUI's API that logs the comparable part of each answer."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.log: list[str] = []
        self.image_count = 0  # of all prompts

    def note(self, *parts: Any) -> None:
        """Logs one observation. It is text, because NaN is not equal to itself."""
        self.log.append(json.dumps(parts, sort_keys=True))

    def call(self, path: str, body: bytes | None = None, kind: str = "application/json") -> tuple[int, bytes]:
        """Returns the status and the body."""
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=60)) as connection:
            connection.request("GET" if body is None else "POST", path, body, {"Content-Type": kind})
            answer = connection.getresponse()
            return answer.status, answer.read()

    def get(self, path: str) -> Any:
        """Returns the JSON of a successful answer, or an empty dict."""
        status, body = self.call(path)
        return json.loads(body) if status == 200 else {}

    def view(self, file: dict[str, str], options: dict[str, str]) -> None:
        """Logs the status and the pixels of a file."""
        status, body = self.call("/api/view?" + urllib.parse.urlencode(file | options))
        pixels = None
        if status == 200:
            image = Image.open(io.BytesIO(body))
            pixels = [image.format, image.mode, image.size, hashlib.sha256(image.tobytes()).hexdigest()[:16]]
        self.note("view", options, status, pixels)

    def upload(self, route: str, name: str, content: bytes, fields: dict[str, str]) -> dict[str, str] | None:
        """Returns the stored file as /api/view names it, or None after a refusal."""
        part = "--boundary\r\nContent-Disposition: form-data; name="
        head = "".join(f'{part}"{key}"\r\n\r\n{value}\r\n' for key, value in fields.items())
        body = f'{head}{part}"image"; filename="{name}"\r\n\r\n'.encode() + content + b"\r\n--boundary--\r\n"
        status, body = self.call(route, body, "multipart/form-data; boundary=boundary")
        answer = json.loads(body) if status == 200 else {}
        # Intended difference: the farm returns the subfolder normalised.
        subfolder = os.path.normpath(answer.get("subfolder", ""))
        self.note(route, name, fields.get("subfolder"), status, answer.get("name"), subfolder, answer.get("type"))
        return (
            {"filename": answer["name"], "subfolder": answer["subfolder"], "type": answer["type"]} if answer else None
        )

    def execute(self, graph: Graph, is_ordered: bool = True) -> list[dict[str, str]]:
        """Logs a prompt's errors or outputs, and returns its images."""
        status, body = self.call("/api/prompt", json.dumps({"prompt": graph}).encode())
        answer = json.loads(body) if status in (200, 400) else {}
        errors = {
            key: sorted(e["extra_info"].get("loop_error_type", e["type"]) for e in value["errors"])
            for key, value in answer.get("node_errors", {}).items()
        }
        self.note("prompt", status, answer.get("error", {}).get("type"), errors)
        if status != 200:
            return []
        prompt_id = answer["prompt_id"]
        entry = wait_for(lambda: self.get(f"/api/history/{prompt_id}").get(prompt_id), "a prompt")
        images = [file for _, output in sorted(entry["outputs"].items()) for file in output.pop("images", [])]
        self.note("history", entry["status"]["status_str"], entry["outputs"], [result_series(file) for file in images])
        self.image_count += len(images)
        first = len(self.log)
        for file in images:
            self.view(file, {})
        if not is_ordered:
            self.log[first:] = sorted(self.log[first:])
        return images


def load_and_save(client: Client, rng: random.Random, file: dict[str, str]) -> list[dict[str, str]]:
    """Saves the colours and the mask of a stored file."""
    name = os.path.join(file["subfolder"], file["filename"])
    if rng.random() < 0.5 or file["type"] != "input":
        name += f" [{file['type']}]"
    return client.execute(
        {
            "1": node("LoadImage", image={"__value__": name} if rng.random() < 0.1 else name),
            "2": node("SaveImage", images=["1", 0], filename_prefix=rng.choice(PREFIXES)),
            "3": node("MaskToImage", mask=["1", 1]),
            "4": node("PreviewImage", images=["3", 0]),
        }
    )


def exercise_files(client: Client, rng: random.Random) -> None:
    """Uploads an image, views and loads it, and then masks it and loads its result."""
    fields = {"subfolder": rng.choice(SUBFOLDERS), "type": rng.choice(["input", "input", "temp", "output"])}
    fields["overwrite"] = rng.choice(["true", "false", "1"])
    file = client.upload("/api/upload/image", rng.choice(NAMES) + ".png", random_png(rng), fields)
    if file is None:
        return
    client.view(file, rng.choice(VIEWS))
    results = load_and_save(client, rng, file)
    fields = {"subfolder": "clipspace", "original_ref": json.dumps(file)}
    if masked := client.upload("/api/upload/mask", rng.choice(NAMES) + ".png", random_png(rng), fields):
        load_and_save(client, rng, masked)
    if results:
        load_and_save(client, rng, results[0])


def exercise_folders(client: Client, rng: random.Random) -> None:
    """Uploads images and captions into a new folder, and loads it, its parent or a missing one."""
    # ComfyUI's cache would not notice new files in a folder that it has loaded.
    parent = f"set {rng.randrange(1 << 32)}"
    folder = rng.choice([parent, f"{parent}/{rng.choice(NAMES)}"])
    for name in rng.sample(NAMES, rng.randint(1, 3)):
        client.upload("/api/upload/image", name + ".png", random_png(rng), {"subfolder": folder})
        if rng.random() < 0.5:
            client.upload("/api/upload/image", name + ".txt", b"a caption", {"subfolder": folder})
    if rng.random() < 0.3:
        client.upload("/api/upload/image", "nested.png", random_png(rng), {"subfolder": folder + "/more"})
    loader = rng.choice(["LoadImageDataSetFromFolder", "LoadImageTextDataSetFromFolder"])
    graph = {
        "1": node(loader, folder=rng.choice([folder, folder, folder, parent, folder + "/absent"])),
        "2": node("SaveImage", images=["1", 0], filename_prefix=rng.choice(PREFIXES)),
    }
    client.note("input", graph["1"])
    client.execute(graph, is_ordered=False)  # These loaders use the file system's order.


def exercise_values(client: Client, rng: random.Random) -> None:
    """Sends a prompt in which one input has an odd value or is missing."""
    graph = {
        "1": node("EmptyImage", width=8, height=8, batch_size=1, color=rng.randrange(1 << 24)),
        "2": node("PreviewImage", images=["1", 0]),
        "3": node("PrimitiveFloat", value=rng.random()),
        "4": node("PreviewAny", source=["3", 0]),
    }
    graph["1"]["is_changed"] = [math.nan]
    key, name = rng.choice(
        [("1", "width"), ("1", "color"), ("2", "images"), ("3", "value"), ("3", "value"), ("4", "source")]
    )
    graph[key]["inputs"][name] = rng.choice(VALUES)
    if rng.random() < 0.1:
        del graph[key]["inputs"][name]
    client.note("input", graph[key])
    client.execute(graph)


def exercise_dynamic_inputs(client: Client, rng: random.Random) -> None:
    """Sends a prompt with a dynamic menu and a growing input, one of whose parts may be odd or missing."""
    graph = {
        "1": node("EmptyImage", width=8, height=8, batch_size=1, color=rng.randrange(1 << 24)),
        "2": node("ResizeImageMaskNode", input=["1", 0], scale_method="area"),
        "3": node("BatchImagesNode", **{f"images.image{n}": ["2", 0] for n in rng.sample(range(3), rng.randint(1, 3))}),
        "4": node("PreviewImage", images=["3", 0]),
    }
    key, parts = rng.choice(RESIZES)
    parts = {f"resize_type.{name}": value for name, value in parts.items()}
    if rng.random() < 0.4:
        parts[rng.choice(list(parts))] = rng.choice(["7", "x", -1, 10**30, None, [], ["1", 0]])
    elif rng.random() < 0.2:
        del parts[rng.choice(list(parts))]
    graph["2"]["inputs"] |= {"resize_type": key, **parts}
    client.note("input", graph["2"], graph["3"])
    client.execute(graph)


def exercise_loops(client: Client, rng: random.Random) -> None:
    """Sends one or two nested loops. Some links lead to other earlier nodes."""
    start = {"mode": "simple", "mode.num_iterations": 2, "cache_iterations": False}
    graph = {"0": node("PrimitiveInt", value=rng.randrange(1 << 24))}
    depth = rng.randint(1, 2)
    for kind in ["StartLoop"] * depth + ["EndLoop"] * depth:
        source = [rng.choice(list(graph)) if rng.random() < 0.25 else str(len(graph) - 1), 0]
        inputs = (
            {**start, "parent_iteration": source}
            if kind == "StartLoop"
            else {"output_value": source, "accumulate": False}
        )
        graph[str(len(graph))] = node(kind, **inputs)
    for index, source in enumerate([str(len(graph) - 1), *rng.sample(list(graph), rng.randint(0, 1))]):
        graph[f"image {index}"] = node("EmptyImage", width=8, height=8, batch_size=1, color=[source, 0])
        graph[f"show {index}"] = node("PreviewImage", images=[f"image {index}", 0])
    client.note("input", graph)
    client.execute(graph)


def compare(comfyui: Path, distorch: Path, seed: int, rounds: int) -> int:
    """Prints the first difference of each case, and returns the number of cases that differ."""
    cases = [
        (exercise, f"{seed}/{n}")
        for n in range(rounds)
        for exercise in (exercise_files, exercise_folders, exercise_values, exercise_dynamic_inputs, exercise_loops)
    ]
    failures, exercises_with_images = 0, set()
    with contextlib.ExitStack() as stack:
        started = start_farm(stack, comfyui, distorch, workers=2, others=1)
        farm, reference = Client(started.port), Client(started.servers[-1].port)
        for exercise, case_seed in cases:
            earlier_images = reference.image_count
            for client in (reference, farm):
                client.log = []
                exercise(client, random.Random(case_seed))
            if reference.image_count > earlier_images:
                exercises_with_images.add(exercise)
            if reference.log != farm.log:
                failures += 1
                want, got = next(
                    pair
                    for pair in zip([*reference.log, "end"], [*farm.log, "end"], strict=False)
                    if pair[0] != pair[1]
                )
                print(
                    f"{exercise.__name__} {case_seed}: {reference.log[0]}\n  ComfyUI: {want}\n  farm:    {got}",
                    flush=True,
                )
    print(f"{len(cases) - failures} of {len(cases)} cases are equal")
    # Two refusals are equal too, for example if this ComfyUI lacks a node class.
    if rounds >= ROUNDS and (
        idle := {exercise.__name__ for exercise, _ in cases if exercise not in exercises_with_images}
    ):
        raise AssertionError(f"ComfyUI made no image in {sorted(idle)}, so no pixels were compared; check its version")
    return failures


class Differential(unittest.TestCase):
    """The comparison as a check of `make test-comfyui`."""

    options: argparse.Namespace

    def test_farm_answers_like_comfyui(self) -> None:
        """Compares the cases of the first seed."""
        self.assertEqual(
            compare(self.options.comfyui, self.options.distorch, 1, ROUNDS), 0, "cases differ; the output has them"
        )


def main() -> int:
    """Returns 1 if any answer differs."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--comfyui", type=Path, required=True)
    parser.add_argument("--distorch", type=Path, required=True)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the servers are stopped
    return int(compare(args.comfyui, args.distorch, args.seed, args.rounds) > 0)


if __name__ == "__main__":
    sys.exit(main())
