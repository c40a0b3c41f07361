# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Where the connection line to the cluster is found, and what it says.

The first of these that is there counts: the environment variable
DISTORCH_CONNECTION, the setting "distorch.connection" of ComfyUI, the file
distorch.txt in ComfyUI's user directory, the managed line that the setup in the
sidebar stores in a file of its own. The variable and the setting may hold
the line itself or the path of a file with it. The line holds a secret: it is
never an input of a node, so no workflow or picture carries it.

On a paired ComfyUI, the setting counts only after the owner has confirmed its value.
"""

from __future__ import annotations

import base64
import binascii
import json
import os
import re
from dataclasses import dataclass

import folder_paths

from .endpoint import confirmed_line
from ..comfy_internals.host import private_file, text_file, user_settings
from ..errors import NEW_LINE, SEE_TAB, ClusterError, Unreachable
from ..comfy_internals.host import bundle

PREFIX = "distorch1."
JOIN = "distorch-join-1."  # begins the other kind of token, which machines take
VARIABLE = "DISTORCH_CONNECTION"
SETTING = "distorch.connection"
FILE = "distorch.txt"
MANAGED_FILE = "distorch-setup-connection.txt"
MANAGED_SOURCE = "this PC's setup"
LIMIT = 64 << 10  # bytes of a line


@dataclass(frozen=True)
class Connection:
    addresses: tuple[tuple[str, int], ...]
    ca: str  # PEM
    token: str
    source: str  # where the line was found, for errors


def _words() -> tuple[tuple[str, str], ...]:
    """What stands in the places before the file, and what they are called."""
    return (
        (f"the environment variable {VARIABLE}", os.environ.get(VARIABLE, "").strip()),
        ("ComfyUI's setting distorch › Connection", _read_confirmed_setting()),
    )


def _file() -> str:
    return os.path.join(folder_paths.get_user_directory(), FILE)


def _managed_file() -> str:
    return os.path.join(folder_paths.get_user_directory(), MANAGED_FILE)


def given() -> bool:
    """Returns whether there is a line, valid or not."""
    return bool(find_configured_source() or read_managed())


def is_managed() -> bool:
    """Returns whether ComfyUI uses the cluster that the pack starts."""
    return read_managed() is not None and not find_configured_source()


def find_configured_source() -> str:
    """Returns where the user has put a line, valid or not, or ""."""
    for source, text in _words():
        if text:
            return source
    try:
        with open(_file(), "rb") as f:
            return _file() if f.read(LIMIT).strip() else ""
    except OSError:
        return ""


def read_managed() -> str | None:
    """Returns the managed line. It is "" until the cluster's first start, and None if the pack starts no cluster."""
    try:
        with open(_managed_file(), encoding="utf-8", errors="replace") as f:
            return f.read(LIMIT)
    except OSError:
        return None


def set_managed(line: str | None) -> None:
    """Stores the result of read_managed. It outlasts a restart, so that the first prompts wait for the cluster."""
    if line == read_managed():
        return
    if line is None:
        os.remove(_managed_file())
    else:
        private_file.write(_managed_file(), line)


def list_secret_files() -> list[str]:
    """Returns the files that hold a connection line, or may do so."""
    named = [text for _, text in _words() if text and PREFIX not in text]
    return [_file(), _managed_file(), *named, *([user_settings.find_file()] if PREFIX in _setting() else [])]


def save(line: str):
    """Puts a line into the file, which only this user can read."""
    private_file.write(_file(), line.strip() + "\n")


def find() -> Connection:
    """The connection, or a ClusterError that says where a line belongs."""
    for source, text in _words():
        if text and not names_file(text):
            return parse(text, source)
        if text:
            return _read(text, f"the file {text} that {source} names")
    if is_managed():
        if line := read_managed():
            return parse(line, MANAGED_SOURCE)
        raise Unreachable(f"distorch has not started on this PC yet; {SEE_TAB}", "unavailable")
    path = _file()
    if not os.path.exists(path):
        if bundle.is_set_up_in_tab():
            raise ClusterError("this ComfyUI uses no cluster; set one up in the distorch tab of its sidebar", "no_connection")
        raise ClusterError(
            f"no cluster is set: put a connection line into {path} or into ComfyUI's settings under distorch; {NEW_LINE}",
            "no_connection",
        )
    return _read(path, path)


def _read(path: str, source: str) -> Connection:
    try:
        with open(path, "rb") as f:
            text = text_file.decode(f.read(2 * LIMIT + 4))
    except (OSError, ValueError) as e:
        raise ClusterError(
            f"{source} cannot be read ({getattr(e, 'strerror', None) or e}); {NEW_LINE}", "bad_connection"
        ) from None
    return parse(text.strip(), source)


def _setting() -> str:
    value = (user_settings.read() or {}).get(SETTING)
    return value.strip() if isinstance(value, str) else ""


def names_file(text: str) -> bool:
    """Returns whether the value of the variable or the setting is a path, and not a line or a token."""
    return bool(text) and PREFIX not in text and JOIN not in text


def _read_named_file(setting: str) -> bytes:
    """Returns b"" if the setting names no readable file."""
    if not names_file(setting):
        return b""
    try:
        with open(setting, "rb") as f:
            return f.read(2 * LIMIT + 4)
    except (OSError, ValueError):
        return b""


def _read_confirmed_setting() -> str:
    setting = _setting()
    return setting if setting and confirmed_line.allows(setting, _read_named_file) else ""


def find_unconfirmed_setting() -> str:
    """Returns the setting's value if it is ignored until the owner confirms it, or ""."""
    setting = _setting()
    return setting if setting and not confirmed_line.allows(setting, _read_named_file) else ""


def confirm_setting(setting: str) -> None:
    """Makes this the only value of the setting that counts. It raises OSError."""
    confirmed_line.write(setting, _read_named_file(setting))


def require_confirmation() -> None:
    """Starts to ignore new values of the setting. The value that is in use stays valid. It raises OSError."""
    if not confirmed_line.is_required():
        confirm_setting(_setting())


def end_confirmation() -> None:
    """Undoes require_confirmation. It first discards an unconfirmed value, which would count now. It raises OSError."""
    if not confirmed_line.is_required() or user_settings.read() is None:
        return
    if not find_unconfirmed_setting() or user_settings.write(SETTING, ""):
        confirmed_line.delete()


def parse(line: str, source: str) -> Connection:
    """Reads distorch1. and base64url of {"a": [host:port], "ca": PEM, "t": secret}."""
    bad = ClusterError(
        f"{source} does not hold a connection line ({PREFIX} followed by one long word); {NEW_LINE}", "bad_connection"
    )
    if JOIN in line:
        raise ClusterError(
            f"{source} holds a join token, which is for a PC, but ComfyUI needs a connection line; {NEW_LINE}", "bad_connection"
        )
    _, found, after = line.partition(PREFIX)
    if len(line) > LIMIT or not found:
        raise bad
    try:
        d = _body(after)
        addresses = tuple(_address(a) for a in d["a"])
        ca, token = d["ca"], d["t"]
    except (binascii.Error, RecursionError, ValueError, KeyError, TypeError, AttributeError):
        raise bad from None
    if not (
        addresses
        and isinstance(ca, str)
        and isinstance(token, str)
        and ca.isascii()
        and token.isascii()
        and token.isprintable()
    ):
        raise bad
    return Connection(addresses, ca, token, source)


def _body(text: str) -> dict:
    """What the word in front of text says. It may be in quotes, in JSON, or broken into lines."""
    for whole in (text, re.sub(r"[\s>]", "", text)):
        word = re.sub(r"[^A-Za-z0-9_-].*", "", whole, flags=re.DOTALL)
        try:
            return json.loads(base64.b64decode(word + "=" * (-len(word) % 4), altchars=b"-_", validate=True))
        except ValueError:  # of base64, UTF-8 or JSON
            continue
    raise ValueError("no connection line")


def _address(text: str) -> tuple[str, int]:
    host, colon, port = text.rpartition(":")
    if not (colon and host and 0 < int(port) < 1 << 16):
        raise ValueError(text)
    return host.strip("[]"), int(port)
