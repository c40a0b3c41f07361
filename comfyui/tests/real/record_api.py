# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Records a real ComfyUI's answers for the Go tests of the worker endpoint. Run it with ComfyUI's Python:

record_api.py CHECKOUT

It sends the requests and prompts in coordinator/comfy/testdata/recordings again, and replaces their answers. To add a
case, add an item with a name and a request. Values that vary become marks, such as <ms>, and so does ComfyUI's prose.
It also replaces the node classes of the scripted worker.
"""

import asyncio
import io
import json
import os
import re
import signal
import struct
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import aiohttp
import yarl
from comfyui_process import ComfyUIProcess, wait_for_api
from PIL import Image

ROOT = Path(__file__).resolve().parents[3]
RECORDINGS = ROOT / "coordinator/comfy/testdata/recordings"
WORKER_CLASSES = ROOT / "test/support/comfyworker/classes.json"

MODELS = {"unet": "diffusion_models", "clip": "text_encoders", "vae": "vae", "lora": "loras", "ckpt": "checkpoints"}
UNKNOWN_ID = "ffffffff-0000-4000-8000-000000000000"
# The value that is sent for each mark.
VALUES = {
    **{f"<{name}>": f"{name}.safetensors" for name in MODELS},
    **{f"<prompt:{n}>": f"00000000-0000-4000-8000-{n:012}" for n in range(20)},
    **{f"<client:{n}>": f"client-{n:02}" for n in range(20)},
    "<uuid>": UNKNOWN_ID,
    "<name>": "uploaded",
}
PATTERNS = {
    r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}": "<uuid>",
    r"^[0-9a-f]{32}$": "<hex32>",
    r"(?<=_temp_)[a-z]{5}": "<5 letters>",
    r"(?<=_)[0-9]{5}(?=_\.)": "<n>",
    r"^\{'samples': (?s:.*)": "<repr>",
}
# The mark for the value of each key.
KEYS = {
    **dict.fromkeys(["timestamp", "create_time", "execution_start_time", "execution_end_time"], "<ms>"),
    **dict.fromkeys(["size", "modified", "created", "priority"], "<number>"),
    **dict.fromkeys(["tooltip", "description", "short_description", "deploy_environment", "os"], "<text>"),
    **{key: [mark] for key, mark in {"traceback": "<line>", "argv": "<argument>", "folders": "<path>"}.items()},
    **{key: ["<text>"] for key in ("output_tooltips", "search_aliases")},
    "migrated": "<bool>",
    "installed": "<version>",
}
# The part of an answer that is kept, by the name of its item.
EXCERPTS: dict[str, Callable[[Any], Any]] = {
    "all": lambda _: {"<each class>": "as below"},
    "assets": lambda body: {"error": body["error"] | {"message": "<text>"}},
    "default_workflow": lambda _: {},
    "experiment_models": lambda body: body[:1],
    "extensions": lambda _: ["<path>"],
    "index": lambda _: "<text>",
    "internal_files": lambda _: ["<file>"],
    "internal_folder_paths": lambda body: {folder: ["<path>"] for folder in body},
    "internal_logs": lambda _: "<text>",
    "internal_logs_raw": lambda body: {
        "entries": [dict.fromkeys(body["entries"][0], "<text>")],
        "size": dict.fromkeys(body["size"], "<number>"),
    },
    "max_items_2": lambda body: {"ids_in_order": list(body)},
    "max_items_1_offset_minus_2": lambda body: {"ids_in_order": list(body)},
}
# The feature flags of the socket of an item.
FLAGS = {
    "feature_flags": {"supports_preview_metadata": True},
    "partly_cached_preview_metadata": {"supports_preview_metadata": True},
    "loop_with_metadata": {"supports_preview_metadata": True, "supports_progress_text_metadata": True},
}

Item = dict[str, Any]


def fill(text: str) -> str:
    """Replaces the marks of a request with values."""
    for name, value in VALUES.items():
        text = text.replace(name, value)
    return text


def mark(value: Any, key: str = "") -> Any:
    """Replaces the varying parts of an answer with marks."""
    if key in KEYS and value != [] and not isinstance(value, dict):
        return KEYS[key]
    if re.search("ram_(total|free)$", key):
        return "<bytes>"
    if key.endswith("_version"):
        return "<version>"
    if isinstance(value, dict):
        return {mark(name): mark(member, name) for name, member in value.items()}
    if isinstance(value, list):
        is_queue_item = len(value) == 5 and isinstance(value[1], str) and isinstance(value[2], dict)
        return ["<number>" if is_queue_item and i == 0 else mark(member) for i, member in enumerate(value)]
    if not isinstance(value, str):
        return value
    if key == "required":  # of a package
        return "<version>"
    for name, known in VALUES.items():
        value = re.sub(rf"\b{re.escape(known)}", name, value)
    for pattern, name in PATTERNS.items():
        value = re.sub(pattern, name, value)
    return value


def describe_image(content: bytes) -> dict[str, Any]:
    """Returns the format of an image, and the header and text keys of a whole PNG."""
    if not content.startswith(b"\x89PNG"):
        return {"image": "webp" if content.startswith(b"RIFF") else "jpeg"}
    if len(content) < 26:
        return {"image": "png"}
    header = dict(
        zip(("width", "height", "bit_depth", "colour_type"), struct.unpack(">IIBB", content[16:26]), strict=True)
    )
    return {"image": "png", **header, "text_chunks": [["tEXt", key] for key in Image.open(io.BytesIO(content)).text]}


def describe_binary(frame: bytes) -> dict[str, Any]:
    """Returns the parts of a binary frame. A progress text is a list of its prompt id, its node id and the text."""
    event, number = struct.unpack(">II", frame[:8])
    if event == 1:
        return {"binary_event": 1, "format": number, "image": describe_image(frame[8:])}
    head, rest = frame[8 : 8 + number], frame[8 + number :]
    if event == 4:
        return {"binary_event": 4, "metadata": json.loads(head), "image": describe_image(rest)}
    end = 4 + int.from_bytes(rest[:4], "big")
    return {"binary_event": event, "texts": [head.decode(), rest[4:end].decode(), rest[end:].decode()]}


def build_form(item: Item) -> aiohttp.MultipartWriter:
    """Returns the form of an upload."""
    form = aiohttp.MultipartWriter("form-data")
    for key, value in item["request"]["body"]["multipart"].items():
        if key != "image":
            form.append(fill(value)).set_content_disposition("form-data", name=key)
            continue
        png = io.BytesIO()
        Image.new("RGB", (8, 9 if item["name"] == "upload_same_name_other_content" else 8)).save(png, "PNG")
        form.append(png.getvalue()).set_content_disposition(
            "form-data", quote_fields=False, name=key, filename=fill(value)
        )
    return form


def is_preview(frame: dict[str, Any]) -> bool:
    return "binary_event" in frame


def is_end(frame: dict[str, Any]) -> bool:
    return frame.get("type") == "executing" and frame["data"]["node"] is None


def read_remaining(frame: dict[str, Any]) -> int | None:
    """Returns the length of the queue in a status frame."""
    return frame["data"]["status"]["exec_info"]["queue_remaining"] if frame.get("type") == "status" else None


class Socket:
    """A WebSocket that keeps its frames."""

    def __init__(self, connection: aiohttp.ClientWebSocketResponse) -> None:
        self.connection = connection
        self.frames: list[dict[str, Any]] = []

    async def read_until(self, is_last: Callable[[dict[str, Any]], bool]) -> list[dict[str, Any]]:
        """Returns all frames so far, with marks."""
        while True:
            data = (await self.connection.receive(timeout=60)).data
            self.frames.append(describe_binary(data) if isinstance(data, bytes) else json.loads(data))
            if is_last(self.frames[-1]):
                return mark(self.frames)


class Recorder:
    """A client of one ComfyUI. Each method record_NAME updates the items of the recording NAME."""

    def __init__(self, session: aiohttp.ClientSession, port: int) -> None:
        self.session, self.url = session, f"http://127.0.0.1:{port}"

    async def call(self, path: str, body: Any = None) -> Any:
        """Returns the JSON of a successful answer."""
        method, data = ("GET", None) if body is None else ("POST", fill(json.dumps(body)))
        async with self.session.request(method, self.url + fill(path), data=data, raise_for_status=True) as response:
            return json.loads(await response.read() or "null")

    async def send(self, item: Item) -> Any:
        """Sends an item's request, stores the answer, and returns its body without marks."""
        request = item["request"]
        body, headers = request.get("body"), request.get("headers", {})
        if isinstance(body, dict) and "multipart" in body:
            body = build_form(item)
            headers = {"Content-Type": body.content_type}
        elif body is not None:
            body = fill(body if isinstance(body, str) and item["name"] != "settings_set" else json.dumps(body)).encode()
        url = yarl.URL(self.url + fill(request["path"]).replace("<n>", "00001"), encoded=True)
        async with self.session.request(
            request["method"], url, data=body, headers=headers, skip_auto_headers=["Content-Type"]
        ) as response:
            content = await response.read()
        if response.content_type.startswith("image/"):
            answer = describe_image(content)
        else:
            answer = json.loads(content) if response.content_type == "application/json" else content.decode()
        kept = ["content-type", "content-disposition", *(["cache-control"] if item["name"] == "index" else [])]
        shown = mark(EXCERPTS.get(item["name"], lambda whole: whole)(answer))
        if isinstance(shown, dict) and isinstance(shown.get("number"), int):
            shown["number"] = "<number>"
        item["response"] = {
            "status": response.status,
            "headers": {name: mark(response.headers[name]) for name in kept if name in response.headers},
            "body": shown,
        }
        return answer

    async def connect(self, client: str, flags: dict[str, bool] | None = None) -> Socket:
        socket = Socket(await self.session.ws_connect(f"{self.url}/ws?clientId={fill(client)}"))
        await socket.read_until(lambda _: True)
        if flags:
            await socket.connection.send_json({"type": "feature_flags", "data": flags})
            await socket.read_until(lambda frame: frame.get("type") == "feature_flags")
        return socket

    async def submit(self, queue_item: list[Any], **fields: Any) -> None:
        """Queues a prompt as a recorded queue or history shows it."""
        extra = {key: value for key, value in queue_item[3].items() if key != "create_time"}
        fields |= {key: extra.pop(key) for key in ("client_id", "workflow_metadata") if key in extra}
        await self.call(
            "/api/prompt", {"prompt": queue_item[2], "prompt_id": queue_item[1], "extra_data": extra, **fields}
        )

    async def await_history(self, prompt_id: str) -> dict[str, Any]:
        """Returns the history entry of a prompt, once its last frames have been sent."""
        async with asyncio.timeout(120):
            while not (history := await self.call(f"/api/history/{prompt_id}")):
                await asyncio.sleep(0.05)
        await asyncio.sleep(0.2)
        return history[fill(prompt_id)]

    async def record_requests(self, items: list[Item]) -> None:
        for item in items:
            await self.send(item)

    async def record_object_info(self, items: list[Item]) -> None:
        await self.record_requests(items)
        for item in items:
            item["response"] = json.loads(
                re.sub(f"<({'|'.join(MODELS)})>|example.png", "<file>", json.dumps(item["response"]))
            )
        classes = {name: info for item in items[1:] for name, info in item["response"]["body"].items()}
        lines = [f'"{name}": {encode(classes[name])}' for name in json.loads(WORKER_CLASSES.read_text())]
        WORKER_CLASSES.write_text("{\n" + ",\n".join(lines) + "\n}\n")

    async def record_prompt_accepted(self, items: list[Item]) -> None:
        values = {
            "own_number_history_prompt_0": lambda queued: queued[0],
            "front_number_is_negative": lambda queued: queued[0] < 0,
            "extra_data_in_history": lambda queued: queued[3],
            "numbers_as_text_in_history": lambda queued: queued[2]["1"]["inputs"],
            "big_seed_in_history": lambda queued: queued[2]["3"]["inputs"]["seed"],
            "partial_outputs": lambda queued: queued[4],
        }
        queued = None
        for item in items:
            if "request" in item:
                queued = (await self.await_history((await self.send(item))["prompt_id"]))["prompt"]
            else:
                item["value"] = mark(values[item["name"]](queued))

    async def record_queue(self, items: list[Item]) -> None:
        watcher, queue = await self.connect("watcher"), items[0]["response"]["body"]
        for queued in sorted(queue["queue_running"] + queue["queue_pending"], key=lambda queued: queued[1]):
            await self.submit(queued, front=queued[1] == "<prompt:3>")
            await asyncio.sleep(0.5)
        for item in items:
            if item["name"] == "front_goes_first":
                item["value"] = mark([queued[1] for queued in sorted((await self.call("/api/queue"))["queue_pending"])])
            elif item["name"] == "status_frames":
                item["value"] = list(
                    map(read_remaining, await watcher.read_until(lambda frame: read_remaining(frame) == 0))
                )
            else:
                await self.send(item)

    async def record_history(self, items: list[Item]) -> None:
        queued = items[0]["response"]["body"]["<prompt:4>"]["prompt"]
        for n in (4, 5, 6):
            await self.submit([0, f"<prompt:{n}>", *queued[2:]])
            await self.await_history(f"<prompt:{n}>")
        for item in items:
            if "request" in item:
                await self.send(item)
            else:
                item["value"] = mark(list(await self.call("/api/history?offset=1")))

    async def record_run(self, item: Item) -> None:
        """Records the frames and the history of the item's prompt."""
        [(prompt_id, entry)] = item["history"].items()
        client = entry["prompt"][3].get("client_id")
        socket = await self.connect(client or "<client:14>", FLAGS.get(item["name"]))
        await self.submit(entry["prompt"])
        if item["name"] == "interrupted":
            await socket.read_until(is_preview)
            await self.call("/api/interrupt", {})
        item["frames"] = await socket.read_until(is_end if client else lambda frame: read_remaining(frame) == 0)
        item["history"] = {prompt_id: mark(await self.await_history(prompt_id))}

    async def record_ws(self, items: list[Item]) -> None:
        graphs = {item["name"]: entry["prompt"][2] for item in items for entry in item.get("history", {}).values()}
        bystander = None
        for item in items:
            name = item["name"]
            if name in ("connect", "connect_without_client_id", "feature_flags"):
                client = item["frames"][0]["data"]["sid"].replace("<hex32>", "")
                item["frames"] = mark((await self.connect(client, FLAGS.get(item["name"]))).frames)
            elif name == "interrupt":
                bystander = await self.connect("<client:8>")
            elif name == "interrupted_seen_by_another_client":
                item["frames"] = await bystander.read_until(lambda frame: read_remaining(frame) == 0)
            elif name == "interrupt_other_prompt_id":
                socket = await self.connect("<client:9>")
                await self.submit([0, "<prompt:6>", graphs["interrupted"], {"client_id": "<client:9>"}])
                await socket.read_until(is_preview)
            elif name == "still_running_after_that":
                await asyncio.sleep(1)
                item["value"] = bool((await self.call("/api/queue"))["queue_running"])
            elif name == "then_status":
                item["value"] = (await self.await_history("<prompt:6>"))["status"]["status_str"]
            elif name == "run_after_idle_interrupt":
                await self.submit([0, "<prompt:7>", graphs["success"], {}])
                item["value"] = (await self.await_history("<prompt:7>"))["status"]["status_str"]
            elif name == "reconnect_while_running":
                socket = await self.connect("<client:13>")
                await self.submit([0, "<prompt:10>", graphs["interrupted"], {"client_id": "<client:13>"}])
                await socket.read_until(is_preview)
                item["frames"] = await (await self.connect("<client:13>")).read_until(is_preview)
                await self.call("/api/interrupt", {})
                await self.await_history("<prompt:10>")
            if "history" in item:
                await self.record_run(item)
            elif "request" in item:
                await self.send(item)


def encode(value: Any) -> str:
    return json.dumps(value, separators=(",", ":"))


async def record(port: int) -> None:
    """Updates the recordings, with one item on each line. Their order matters for ComfyUI's cache and files."""
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as session:
        recorder = Recorder(session, port)
        for name in (
            "http-reading",
            "object-info",
            "prompt-errors",
            "ws",
            "history",
            "queue",
            "prompt-accepted",
            "files",
        ):
            file = RECORDINGS / f"{name}.json"
            items = json.loads(file.read_text())
            await getattr(recorder, "record_" + name.replace("-", "_"), recorder.record_requests)(items)
            file.write_text("[\n" + ",\n".join(map(encode, items)) + "\n]\n")
            await recorder.call("/api/history", {"clear": True})
            print(f"{name}: {len(items)} items", flush=True)


def main() -> None:
    checkout = Path(sys.argv[1]).resolve()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that ComfyUI is stopped
    packs = {
        "instant_models.py": Path(__file__).with_name("instant_models.py"),
        "websocket_image_save.py": checkout / "custom_nodes" / "websocket_image_save.py",
    }
    with tempfile.TemporaryDirectory() as folder:
        base = Path(folder)
        files = [f"models/{models}/{name}.safetensors" for name, models in MODELS.items()]
        for file in (*files, "input/example.png", "output/example.png", "front/index.html"):
            (base / file).parent.mkdir(parents=True, exist_ok=True)
            (base / file).touch()
        env = {**os.environ, "PYTHONDONTWRITEBYTECODE": "1"}
        comfyui = ComfyUIProcess(Path(sys.executable), checkout, base, env, packs=packs)
        try:
            print("ComfyUI", wait_for_api(comfyui, comfyui.port)["system"]["comfyui_version"], flush=True)
            asyncio.run(record(comfyui.port))
        finally:
            comfyui.stop()


if __name__ == "__main__":
    main()
