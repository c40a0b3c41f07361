# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Uploads tensors as files of weights.

A file is named by its SHA-256, and is streamed from its tensors. Hashing can be nearly as slow as the link, so the
next files are hashed while others are sent. The coordinator reserves space for all files before the first is sent.
"""

from __future__ import annotations

import contextlib
import hashlib
import re
import threading
import uuid
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait

import torch

from ... import wire
from ...comfy_internals.host import interrupt
from ...errors import ClusterError
from ..client import BLOB_SECONDS, PATIENCE_SECONDS, Call, Client
from .meter import Meter, run_interruptibly

FIRST_FILE_BYTES = 32 << 20  # the link is idle while the first file is hashed
GROWTH_DIVISOR = 4  # files grow by a quarter, so hashing stays ahead if it is 1.25 times as fast as the link
MAX_FILE_BYTES = 1 << 30  # unless one module is larger
PARALLEL_FILES = 2  # one keeps the link busy while the coordinator finishes hashing the other
MAX_ATTEMPTS = 3  # of an upload whose reservation is lost, as in a restart of the coordinator
END_SECONDS = 2.0  # to end a reservation, which otherwise expires
# Without it, agents would take a tensor such as weight_scale for a part of a quantised weight.
METADATA = {"distorch_plain": "1"}
# The module of a weight, as the coordinator groups weights into blocks.
_NUMBERED_MODULE = re.compile(r"(.*\.transformer_blocks\.\d+|(?:.*?\.)??\d+(?:\.\d+)?)\.")


class Changed(ClusterError):
    """The tensors of a file were changed in place after it was hashed."""

    __module__ = __name__.rsplit(".", 3)[0] + ".uploads"  # the released name, which ComfyUI reports


class WeightFile:
    """A safetensors file that exists only as its tensors."""

    def __init__(self, tensors: dict[str, torch.Tensor], metadata: dict[str, str] = METADATA):
        self.tensors, self.metadata = tensors, metadata
        self._header, self.size = wire.encode_header(tensors, metadata)
        self.known_digest = ""  # empty until the file is hashed

    @property
    def digest(self) -> str:
        return self.known_digest or self.hash(Call())

    def hash(self, call: Call) -> str:
        """Returns the file's SHA-256, which is computed once."""
        if not self.known_digest:
            sha256 = hashlib.sha256()
            for chunk in self.iterate_chunks(call):
                sha256.update(chunk)
            self.known_digest = sha256.hexdigest()
        return self.known_digest

    def iterate_chunks(self, call: Call) -> Iterator[bytes | memoryview]:
        yield self._header
        for chunk in wire.iterate_data(self.tensors):
            call.check()
            yield chunk


def split(tensors: dict[str, torch.Tensor]) -> list[dict[str, torch.Tensor]]:
    """Divides tensors among files of growing size. The result depends only on their names and sizes.

    A numbered module stays in one file, and neighbours stay together, so that a stage reads few files.
    """
    modules: dict[str, dict[str, torch.Tensor]] = {}
    for name in sorted(tensors, key=lambda name: (re.sub(r"\d+", lambda n: n[0].zfill(9), name), name)):
        found = _NUMBERED_MODULE.match(name)
        modules.setdefault(found[1] if found else name, {})[name] = tensors[name]
    files: list[dict[str, torch.Tensor]] = []
    total = end = 0  # bytes so far, and at the end of the last file if it were full
    for module in modules.values():
        size = sum(t.nbytes for t in module.values())
        if not files or total + size > end:
            files.append({})
            end = total + min(FIRST_FILE_BYTES + total // GROWTH_DIVISOR, MAX_FILE_BYTES)
        files[-1].update(module)
        total += size
    return files


def send(client: Client, files: Iterable[WeightFile], call: Call | None = None) -> None:
    """Uploads the files that the coordinator lacks. None of the files is evicted meanwhile.

    Without call, it raises ComfyUI's interrupt. After an error, the coordinator keeps only the complete files.
    """
    distinct = list({f.known_digest or id(f): f for f in files}.values())
    if all(client.has_blob(f.known_digest) for f in distinct):
        return
    if call is None:
        run_interruptibly(lambda own: send(client, distinct, own))
        return
    with _uploading(client, call):
        _Upload(client, distinct, call).run()


def send_lora(client: Client, digest: str, make_file: Callable[[], WeightFile], call: Call) -> None:
    """Uploads a LoRA as a blob, unless the coordinator has it."""
    if client.has_blob(digest):
        return
    with _uploading(client, call):
        if not client.has_blob(digest) and not client.probe_blob(digest, call):
            file = make_file()
            file.known_digest = digest
            _Upload(client, [file], call, "a LoRA").put_blobs()
        client.remember_blobs([digest])


@contextlib.contextmanager
def _uploading(client: Client, call: Call) -> Iterator[None]:
    """Waits until no other upload runs. The branches of a step need the same files."""
    while not client.uploading.acquire(timeout=interrupt.POLL_SECONDS):
        call.check()
    try:
        yield
    finally:
        client.uploading.release()


class _Upload:
    """One call of send, with its reservation on the coordinator."""

    def __init__(self, client: Client, files: list[WeightFile], call: Call, subject: str = "weights"):
        self.client, self.files, self.call = client, files, call
        self.route = f"/v1/uploads/{uuid.uuid4().hex}"
        self.meter = Meter(f"sending {subject} to the cluster", sum(f.size for f in files))
        self.hashes: list[Future[str]] = []  # of the files
        self.sending: dict[Future[None], Call] = {}  # the requests in flight
        self.meter_lock = threading.Lock()

    def run(self) -> None:
        hashing = Call()
        with self.meter, ThreadPoolExecutor(1, "distorch-hash") as thread:
            self.hashes = [thread.submit(f.hash, hashing) for f in self.files]
            try:
                self._send_with_retries()
            finally:
                hashing.cancel()
                with contextlib.suppress(ClusterError):
                    self.client.call("DELETE", self.route, timeout=END_SECONDS)
        self.client.remember_blobs([f.digest for f in self.files])

    def put_blobs(self) -> None:
        """Sends all files as blobs, without a reservation."""
        with self.meter:
            for file in self.files:
                self._put(f"/v1/blobs/{file.digest}", file, self.call)

    def _send_with_retries(self) -> None:
        for attempts_left in reversed(range(MAX_ATTEMPTS)):
            self.meter.done = self.meter.skipped = 0
            try:
                return self._send_files()
            except ClusterError as e:
                if e.code != "not_found" or not attempts_left:
                    raise

    def _await_hashes(self, hashes: list[Future[str]]) -> None:
        for _ in interrupt.until_done(hashes):
            self.call.check()
            self._count(0)

    def _count(self, size: int) -> None:
        with self.meter_lock:
            self.meter.add(size)

    def _send_files(self) -> None:
        """Sends the missing files. After an error, it cancels the other requests and waits for their threads."""
        with ThreadPoolExecutor(PARALLEL_FILES, "distorch-upload") as threads:
            try:
                for file, hashed in zip(self.files, self.hashes):
                    self._await_hashes([hashed])
                    self._await_requests(PARALLEL_FILES - 1)
                    if file.digest in self._reserve():
                        call = Call()
                        self.sending[threads.submit(self._put, f"{self.route}/files/{file.digest}", file, call)] = call
                    else:
                        with self.meter_lock:
                            self.meter.skip(file.size)
                self._await_requests(0)
            finally:
                while self.sending:
                    self.sending.popitem()[1].cancel()

    def _await_requests(self, max_left: int) -> None:
        """Waits until at most max_left requests are in flight. Raises the error of a failed one."""
        while len(self.sending) > max_left:
            self.call.check()
            for done in wait(self.sending, interrupt.POLL_SECONDS, FIRST_COMPLETED).done:
                del self.sending[done]
                done.result()

    def _reserve(self) -> list[str]:
        """Creates or renews the reservation. Returns the missing digests among those that are known."""
        digests = [f.known_digest for f in self.files if f.known_digest]
        body = {"bytes": self.meter.total, "files": digests}
        try:
            return list(self.client.send("PUT", self.route, body, call=self.call, patience=PATIENCE_SECONDS)["missing"])
        except ClusterError as e:
            if e.code != "no_space" or len(digests) == len(self.files):
                raise
        self._await_hashes(self.hashes)  # the coordinator may have the other files already
        return self._reserve()

    def _put(self, route: str, file: WeightFile, call: Call) -> None:
        sent = 0  # bytes of the latest attempt

        def iterate_body() -> Iterator[bytes | memoryview]:
            nonlocal sent
            self._count(-sent)
            sent = 0
            for chunk in file.iterate_chunks(call):
                self.call.check()
                yield chunk
                sent += len(chunk)
                self._count(len(chunk))

        headers = {"Content-Type": "application/octet-stream", "Content-Length": str(file.size)}
        try:
            self.client.call("PUT", route, iterate_body, headers, BLOB_SECONDS, PATIENCE_SECONDS, call)
        except ClusterError as e:
            if e.code == "bad_request" and WeightFile(file.tensors, file.metadata).hash(call) != file.digest:
                raise Changed(
                    f"a node changed {min(file.tensors)} or a weight beside it before its upload had ended; "
                    "load the model again",
                    "changed",
                ) from None
            raise
