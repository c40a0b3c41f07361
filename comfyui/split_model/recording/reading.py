# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Downloads the weights behind a value that Python reads, and computes that value in this process."""

from __future__ import annotations

import contextlib
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence

import torch

from ...lru import LRU
from . import calls, graph
from . import state as recording_state
from .calls import TensorType
from .graph import Value, Weight

MAX_SMALL_BYTES = 1 << 20  # of the weights behind a value that may be read while downloads are forbidden
MAX_CACHED_BYTES = 256 << 20  # of recent downloads, so that a patch may read a weight in every step

Fetch = Callable[[], torch.Tensor]


class Downloads:
    """A cache of downloaded weights, and the permission to download large ones. Any thread may use it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._cache: LRU[weakref.ref[Fetch], torch.Tensor] = LRU(
            max_bytes=MAX_CACHED_BYTES, count_bytes=lambda data: data.nbytes
        )
        self._forbidding = 0  # open contexts of forbidden, which threads may leave in any order

    @contextlib.contextmanager
    def forbidden(self) -> Iterator[None]:
        """Makes can_download false in all threads.

        A hand-written sampling uses it, because its modules lack the LoRAs.
        """
        with self._lock:
            self._forbidding += 1
        try:
            yield
        finally:
            with self._lock:
                self._forbidding -= 1

    def can_download(self, weights: Sequence[Value]) -> bool:
        """Returns whether weights may be downloaded whatever their size."""
        return not self._forbidding and all(v.source.fetch for v in weights)

    def download(self, fetch: Fetch) -> torch.Tensor:
        """Returns a weight's values, which the caller must not change."""
        key = weakref.ref(fetch)
        with self._lock:
            if (known := self._cache.use(key)) is not None:
                return known
        data = fetch().detach().to(calls.CPU)
        with self._lock:
            self._cache[key] = data
        return data


def find_weights(roots: Sequence[Value]) -> list[Value]:
    """Returns the distinct weights that values are made of."""
    leaves = graph.find_leaves(*graph.inline_subgraphs(roots))
    return list({(v.source.file, v.source.name): v for v in leaves if type(v.source) is Weight}.values())


def compute(root: Value, of: TensorType, weights: Sequence[Value]) -> torch.Tensor:
    """Returns a new real tensor for a view of a root value. weights is the result of find_weights."""
    with calls.unrecorded():
        if type(root.source) is Weight:
            assert root.source.fetch is not None
            data = (
                recording_state.downloads.download(root.source.fetch)
                .to(calls.NAMED[root.type.layout.dtype])
                .contiguous()
            )
            start = of.layout.offset * calls.NAMED[of.layout.dtype].itemsize
            span = data.view(-1).view(torch.uint8)[start : start + of.layout.bytes].to(of.device, copy=True)
            return of.layout._replace(offset=0).view(span.untyped_storage())
        fetches = {(v.source.file, v.source.name): v.source.fetch for v in weights}
        (data,) = graph.evaluate(
            graph.build([root]), lambda file, name: recording_state.downloads.download(fetches[file, name])
        )
        return of.layout.view(data.to(of.device).untyped_storage())
