# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The nodes through which the coordinator takes values from workers, and gives values to them.

Send writes a value into the temp folder. The coordinator downloads the file and uploads it
to the other worker's input folder, where Receive reads it. No node contacts a cluster.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import time
import uuid
from typing import Any, BinaryIO

import comfy.model_management
import folder_paths

from ..comfy_internals.host import values

CATEGORY = "distorch/internal"
SENT_FOLDER = "distorch"  # in ComfyUI's temp folder
RECEIVED_FOLDER = "distorch-values"  # in ComfyUI's input folder
KEY = re.compile(r"[A-Za-z0-9_-]{1,128}")
RECEIVED_NAME = re.compile(RECEIVED_FOLDER + r"/([A-Za-z0-9_-][A-Za-z0-9_.() -]{0,200})")

MAX_AGE_SECONDS = 3600
MIN_AGE_SECONDS = 600  # a younger file may still be on its way
MAX_FOLDER_BYTES = 8 << 30


class AnyType(str):
    """A link type that matches every type, also in older ComfyUIs and for inputs with choices."""

    def __ne__(self, other: object) -> bool:
        return False


ANY = AnyType("*")


class Send:
    DESCRIPTION = "Writes a value for another worker. The coordinator adds this node when it partitions a prompt."
    CATEGORY, FUNCTION = CATEGORY, "send"
    OUTPUT_NODE = INPUT_IS_LIST = DEV_ONLY = True
    RETURN_TYPES = ()

    @classmethod
    def INPUT_TYPES(cls) -> dict[str, Any]:
        return {
            "required": {
                "value": (ANY, {"tooltip": "Tensors, text, numbers, or lists and dictionaries of them."}),
                "key": ("STRING", {"default": "value", "tooltip": "The file's name, without its extension."}),
            }
        }

    @classmethod
    def IS_CHANGED(cls, **inputs: Any) -> str:
        """Disables the cache, because the file of an earlier run may have been deleted."""
        return uuid.uuid4().hex

    def send(self, value: list[Any], key: list[str]) -> dict[str, Any]:
        if not KEY.fullmatch(key[0]):
            raise ValueError(f"the key {key[0][:140]!r} is invalid. Use 1 to 128 letters, digits, - and _")
        folder, name = _sent_folder(), key[0] + ".safetensors"
        os.makedirs(folder, exist_ok=True)
        _delete_old_files()
        partial = os.path.join(folder, uuid.uuid4().hex + ".part")
        try:
            with open(partial, "wb") as file:
                values.write(list(value), file)
            os.replace(partial, os.path.join(folder, name))
        except OSError as e:
            raise RuntimeError(f"cannot write a value for another worker into {folder}: {e.strerror}") from None
        finally:
            with contextlib.suppress(OSError):
                os.remove(partial)
        return {"ui": {"distorch_values": [{"filename": name, "subfolder": SENT_FOLDER, "type": "temp"}]}}


class ExportText:
    DESCRIPTION = "Writes an encoded text for a stream. The coordinator uses this node when a stream's prompt is text."
    CATEGORY, FUNCTION = CATEGORY, "export"
    OUTPUT_NODE = DEV_ONLY = True
    RETURN_TYPES = ()
    IS_CHANGED = Send.IS_CHANGED

    @classmethod
    def INPUT_TYPES(cls) -> dict[str, Any]:
        return {"required": {"conditioning": ("CONDITIONING", {"tooltip": "One encoded text."})}}

    def export(self, conditioning: list[Any]) -> dict[str, Any]:
        """Unlike Save Conditioning, it needs no MODEL, and its file is deleted later."""
        if len(conditioning) != 1:
            raise ValueError(f"the conditioning has {len(conditioning)} prompts. Export one at a time")
        sent = Send().send([conditioning[0][0].float().contiguous()], [uuid.uuid4().hex])
        return {"ui": {"conditioning": sent["ui"]["distorch_values"]}}


class Receive:
    DESCRIPTION = "Reads a value from another worker. The coordinator adds this node when it partitions a prompt."
    CATEGORY, FUNCTION = CATEGORY, "receive"
    DEV_ONLY = True
    RETURN_TYPES, RETURN_NAMES, OUTPUT_IS_LIST = (ANY,), ("value",), (True,)

    @classmethod
    def INPUT_TYPES(cls) -> dict[str, Any]:
        tooltip = f"{RECEIVED_FOLDER}/NAME in the input folder. The pieces of a large file take one line each."
        return {"required": {"file": ("STRING", {"default": "", "multiline": True, "tooltip": tooltip})}}

    @classmethod
    def IS_CHANGED(cls, file: str) -> str:
        """Returns the content's digest. ComfyUI calls this before a prompt runs, so it also marks the files as used."""
        digest = hashlib.sha256()
        for path in _resolve_pieces(file):
            with contextlib.suppress(OSError):
                os.utime(path)
            with open(path, "rb") as piece:
                while chunk := piece.read(1 << 20):
                    digest.update(chunk)
        return digest.hexdigest()

    def receive(self, file: str) -> tuple[list[Any]]:
        """Returns the list that Send got. An empty name means that the sender's branch was blocked."""
        if not file:
            from comfy_execution.graph import ExecutionBlocker

            return ([ExecutionBlocker(None)],)
        paths = _resolve_pieces(file)
        try:
            with contextlib.ExitStack() as stack:
                pieces = _Pieces([stack.enter_context(open(path, "rb")) for path in paths])
                value = values.read(pieces.read_into, pieces.size, comfy.model_management.get_torch_device())
            if not isinstance(value, list):
                raise values.Malformed("it holds no list of outputs")
        except values.Malformed as e:
            raise ValueError(f"cannot read the value in {file.splitlines()[0]}: {e}") from None
        _delete_old_files()
        return (value,)


class _Pieces:
    """Reads several files as one. ComfyUI limits an upload to 100 MB, so large values arrive in pieces."""

    def __init__(self, files: list[BinaryIO]) -> None:
        self.files: list[Any] = files
        self.size = sum(os.fstat(file.fileno()).st_size for file in files)

    def read_into(self, buffer: memoryview) -> None:
        while len(buffer):
            if not self.files:
                raise values.Malformed("it became shorter while it was read")
            count = self.files[0].readinto(buffer)
            if not count:
                self.files.pop(0)
            buffer = buffer[count:]


def _sent_folder() -> str:
    return os.path.join(folder_paths.get_temp_directory(), SENT_FOLDER)


def _received_folder() -> str:
    return os.path.join(folder_paths.get_input_directory(), RECEIVED_FOLDER)


def _resolve_pieces(names: str) -> list[str]:
    """Returns the path of each line's file. Only regular files in the folder of received values are accepted."""
    paths = []
    for name in names.splitlines():
        match = RECEIVED_NAME.fullmatch(name)
        if not match:
            raise ValueError(f"{name[:220]!r} is not the name of a file in input/{RECEIVED_FOLDER}")
        path = os.path.join(_received_folder(), match[1])
        if os.path.islink(path) or not os.path.isfile(path):
            raise FileNotFoundError(f"the input folder has no file {name}. Queue the prompt again on the coordinator")
        paths.append(path)
    return paths


def _delete_old_files() -> None:
    """Deletes values that were last used an hour ago, and the oldest values of a folder that is too large."""
    now = time.time()
    for folder in (_sent_folder(), _received_folder()):
        files = []
        with contextlib.suppress(OSError), os.scandir(folder) as entries:
            files = [(entry.stat(), entry.path) for entry in entries if entry.is_file(follow_symlinks=False)]
        total = sum(stat.st_size for stat, _ in files)
        for stat, path in sorted(files, key=lambda file: file[0].st_mtime):
            if now - stat.st_mtime > (MIN_AGE_SECONDS if total > MAX_FOLDER_BYTES else MAX_AGE_SECONDS):
                with contextlib.suppress(OSError):  # Windows cannot delete a file that is being downloaded
                    os.remove(path)
                    total -= stat.st_size
