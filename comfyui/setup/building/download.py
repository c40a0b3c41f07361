# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Downloads the toolchain's archive by Go's module proxy protocol (go.dev/ref/mod#goproxy-protocol)."""

from __future__ import annotations

import base64
import http.client
import pathlib
import re
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator
from typing import Any

from ..program import SetupError
from . import failures
from .pins import Archive
from .progress import Progress, Report, Step

MODULE = "golang.org/toolchain"
DEFAULT_PROXY = "https://proxy.golang.org"  # as in Go's go.env
TIMEOUT_SECONDS = 30.0
CHUNK_BYTES = 1 << 18
MAX_SIZE_FACTOR = 2  # A proxy may compress the same files differently.
NETWORK_ERRORS = (OSError, ValueError, http.client.HTTPException)


def list_proxies(setting: str) -> list[tuple[str, bool]]:
    """Returns the URLs in a value of GOPROXY, each with whether any error lets the next one be tried.

    After a comma, Go tries the next one only if the file was not found.
    """
    proxies = []
    for entry, separator in re.findall(r"([^,|\s]+)\s*([,|]?)", setting or DEFAULT_PROXY):
        if entry in ("direct", "off"):
            break
        proxies.append(((entry if ":/" in entry else f"https://{entry}").rstrip("/"), separator == "|"))
    return proxies


def fetch(archive: Archive, setting: str, file: pathlib.Path, report: Report) -> None:
    """Completes a file, which may have the start of the archive. Raises SetupError, or OSError if it cannot write."""
    failure = failures.explain_no_proxy()
    for proxy, skips_errors in list_proxies(setting):
        host = re.sub(r"^.*@|^\w+://", "", proxy)  # without a password
        offset = file.stat().st_size if file.exists() else 0
        report(Progress(Step.DOWNLOAD, offset, archive.size_bytes))
        try:
            response = _open(f"{proxy}/{MODULE}/@v/{archive.module_version}.zip", offset)
        except urllib.error.HTTPError as e:
            e.close()
            if e.code == http.HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE:  # The file is complete.
                return
            failure = failures.explain_unreachable(host, f"it answered with status {e.code}")
            skips_errors |= e.code in (http.HTTPStatus.NOT_FOUND, http.HTTPStatus.GONE)
        except NETWORK_ERRORS as e:
            failure = failures.explain_unreachable(host, getattr(e, "reason", e))
        else:
            try:
                return _save(response, host, archive, file, report)
            except SetupError as e:
                failure = e
        if not skips_errors:
            break
    raise failure


def _open(url: str, offset: int) -> Any:
    """A new opener reads the current HTTP proxy from the environment, or from the settings of Windows or macOS."""
    parts = urllib.parse.urlsplit(url)
    credentials, _, host = parts.netloc.rpartition("@")
    request = urllib.request.Request(parts._replace(netloc=host).geturl())
    if offset:
        request.add_header("Range", f"bytes={offset}-")
    if credentials:
        encoded = base64.b64encode(urllib.parse.unquote_to_bytes(credentials)).decode()
        request.add_unredirected_header("Authorization", f"Basic {encoded}")
    return urllib.request.build_opener().open(request, timeout=TIMEOUT_SECONDS)


def _save(response: Any, host: str, archive: Archive, file: pathlib.Path, report: Report) -> None:
    with response, file.open("ab" if response.status == http.HTTPStatus.PARTIAL_CONTENT else "wb") as out:
        for chunk in _read_chunks(response, host):
            out.write(chunk)
            if out.tell() > MAX_SIZE_FACTOR * archive.size_bytes:  # The checksum then rejects it.
                return
            report(Progress(Step.DOWNLOAD, out.tell(), archive.size_bytes))


def _read_chunks(response: Any, host: str) -> Iterator[bytes]:
    try:
        while chunk := response.read1(CHUNK_BYTES):
            yield chunk
    except NETWORK_ERRORS:
        raise failures.explain_cut_off(host) from None
    if getattr(response, "length", None):  # the number of announced bytes that have not arrived
        raise failures.explain_cut_off(host)
