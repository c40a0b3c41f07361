# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A client that records all that it receives."""

import contextlib
import hashlib
import io
import json
import struct
import threading
import time
import urllib.parse
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

from differential import Client
from frames import Closed, WebSocket
from PIL import Image, ImageSequence
from processes import wait_for

TIMEOUT_SECONDS = 120
FEATURES = '{"type":"feature_flags","data":{"supports_preview_metadata":true,"supports_progress_text_metadata":true}}'

Message = dict[str, Any]


@dataclass
class Observation:
    """One answer. owner is the index of the prompt that made a viewed file."""

    request: str
    status: int
    body: Any
    owner: int | None = None


@dataclass
class Record:
    """All that a client has received from one server during one seed."""

    is_on_one_worker: bool
    first_number: int = 0  # the queue number of the first prompt
    prompt_ids: list[str] = field(default_factory=list)  # of the accepted prompts
    cached: dict[str, list[str]] = field(default_factory=dict)  # the cached nodes of each prompt that has run
    observations: list[Observation] = field(default_factory=list)
    messages: dict[str, list[Message]] = field(default_factory=dict)  # by client id


def describe_content(content: bytes) -> dict[str, Any]:
    """Returns the pixels and the metadata of an image, or the digest of any other file."""
    try:
        image = Image.open(io.BytesIO(content))
    except OSError:
        return {"bytes": hashlib.sha256(content).hexdigest()[:16]}
    metadata = {key: json.loads(image.info[key]) for key in ("prompt", "workflow") if key in image.info}
    frames = [hashlib.sha256(frame.tobytes()).hexdigest()[:16] for frame in ImageSequence.Iterator(image)]
    return {"format": image.format, "size": image.size, "frames": frames, "metadata": metadata}


def decode_frame(frame: str | bytes, has_features: bool) -> Message:
    """Returns a WebSocket frame in the form of a JSON message."""
    if isinstance(frame, str):
        return json.loads(frame)
    event, size = struct.unpack(">II", frame[:8])
    head, rest = frame[8 : 8 + size], frame[8 + size :]
    if event == 4:
        data = json.loads(head) | describe_content(rest)
    elif event == 3 and has_features:
        data = {"prompt_id": head.decode(), "text": repr(rest)}
    elif event == 3:
        data = {"text": repr(frame[4:])}
    else:
        data = describe_content(frame[8:])
    return {"type": f"binary {event}", "data": data}


def find_files(value: Any) -> Iterator[dict[str, str]]:
    """Yields the files that a prompt's outputs name, in an order that does not depend on the order of execution."""
    if isinstance(value, dict) and "filename" in value:
        yield {key: value[key] for key in ("filename", "subfolder", "type")}
    elif isinstance(value, dict | list):
        for child in value if isinstance(value, list) else [value[key] for key in sorted(value)]:
            yield from find_files(child)


class Session:
    """Sends requests, and adds their answers and the sockets' messages to a record."""

    def __init__(self, stack: contextlib.ExitStack, port: int, record: Record) -> None:
        self.stack, self.client, self.record = stack, Client(port), record

    def wait_for(self, subject: str, condition: Callable[[], Any]) -> Any:
        return wait_for(subject, TIMEOUT_SECONDS, condition, every=0.005)

    def connect(self, client_id: str, has_features: bool) -> None:
        """Opens a socket, which replaces the client's earlier one, and waits for the greeting."""
        socket = WebSocket("127.0.0.1", self.client.port, f"/ws?clientId={client_id}")
        messages = self.record.messages.setdefault(client_id, [])
        earlier = len(messages)

        def listen() -> None:
            with contextlib.suppress(Closed):
                while True:
                    messages.append(decode_frame(socket.receive(), has_features))

        listener = threading.Thread(target=listen)
        listener.start()
        self.stack.callback(listener.join)
        self.stack.callback(socket.close)
        socket.send(FEATURES if has_features else '{"type":"feature_flags","data":{}}')
        self.wait_for("the feature flags", lambda: any(m["type"] == "feature_flags" for m in messages[earlier:]))

    def wait_for_message(self, client_id: str, kind: str, **data: Any) -> None:
        messages = self.record.messages[client_id]
        self.wait_for(
            f"the message {kind} with {data}",
            lambda: any(m["type"] == kind and data.items() <= m["data"].items() for m in messages),
        )

    def request(self, path: str, body: Any = None) -> Any:
        """Sends a GET, or a POST if there is a body. Returns the answer's JSON, or else its text."""
        status, content = self.client.call(path, None if body is None else json.dumps(body).encode())
        try:
            answer = json.loads(content)
        except ValueError:
            answer = content.decode()
        request = f"GET {path}" if body is None else f"POST {path} {json.dumps(body)}"
        self.record.observations.append(Observation(request, status, answer))
        return answer

    def submit(self, body: dict[str, Any]) -> str | None:
        """Returns the id of a prompt, or None if it is refused."""
        answer = self.request("/api/prompt", body)
        prompt_id = answer.get("prompt_id") if isinstance(answer, dict) else None
        if prompt_id:
            if not self.record.prompt_ids:
                self.record.first_number = answer["number"]
            self.record.prompt_ids.append(prompt_id)
        accepted = time.time_ns() // 1_000_000  # Jobs are sorted by this millisecond, so no two may share it.
        self.wait_for("the next millisecond", lambda: time.time_ns() // 1_000_000 > accepted)
        return prompt_id

    def upload(self, name: str, content: bytes, fields: dict[str, str]) -> dict[str, str] | None:
        """Returns the stored file, or None after a refusal."""
        file = self.client.upload("/api/upload/image", name, content, fields)
        self.record.observations.append(Observation(f"upload {name} {fields}", 200 if file else 400, file))
        return file

    def view(self, file: dict[str, str], owner: int | None) -> None:
        path = "/api/view?" + urllib.parse.urlencode(file)
        status, content = self.client.call(path)
        body = describe_content(content) if status == 200 else None
        self.record.observations.append(Observation(f"GET {path}", status, body, owner))
