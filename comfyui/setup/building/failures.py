# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Words each failure of a build, with its fix."""

from __future__ import annotations

import errno
import pathlib
import re
from collections.abc import Sequence

from ..program import SetupError
from .pins import BUILD_FOLDER
from .progress import Step

# The toolchain, the libraries, Go's cache and the program take 1.5 GB. Go also keeps a copy of each compiled package
# until the build ends.
DISK_BYTES = 2_500_000_000
DISK_SIZE = f"{DISK_BYTES / 1e9:g} GB"
CHECK_NETWORK = "Check the internet connection, or set `HTTPS_PROXY` or `GOPROXY` and restart ComfyUI."
CHANGE_PROXY = "Try again. If that fails too, set `GOPROXY` to another Go module proxy and restart ComfyUI."
# Go reports the operating system's errors only as text, which is English on every system.
DISK_FULL = re.compile(r"no space left on device|disk quota exceeded|not enough space on the disk", re.IGNORECASE)
READ_ONLY = re.compile(r"read-only file system|(mkdir|open) .*: (permission denied|access is denied)", re.IGNORECASE)
MAX_DETAIL_CHARACTERS = 300


def explain_full_disk(clone: pathlib.Path) -> SetupError:
    return SetupError(f"The disk with {clone} is too full.", f"Free {DISK_SIZE} on it, and try again.")


def explain_read_only(clone: pathlib.Path) -> SetupError:
    return SetupError(f"ComfyUI cannot write to {clone}.", "Make that folder writable, and try again.")


def explain_file_error(error: OSError, clone: pathlib.Path) -> SetupError:
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return explain_full_disk(clone)
    if error.errno in (errno.EROFS, errno.EACCES, errno.EPERM):
        return explain_read_only(clone)
    return SetupError(f"A file of the build cannot be used: {error}.", f"Delete {clone / BUILD_FOLDER}, and try again.")


def explain_other_build() -> SetupError:
    return SetupError("Another ComfyUI is building distorch in the same folder.", "Wait until it has finished.")


def explain_damaged_clone(clone: pathlib.Path) -> SetupError:
    return SetupError(f"Files of {clone} are missing or damaged.", "Delete that folder, and clone distorch again.")


def explain_unpinned_system(system: str, min_version: str) -> SetupError:
    fix = f"Install Go {min_version} or newer from go.dev/dl, and restart ComfyUI."
    return SetupError(f"distorch cannot download Go for {system}.", fix)


def explain_no_proxy() -> SetupError:
    fix = "Unset that variable or set it to a Go module proxy, and restart ComfyUI."
    return SetupError("Go cannot be downloaded, because `GOPROXY` names no server.", fix)


def explain_unreachable(host: str, reason: object) -> SetupError:
    return SetupError(f"Go could not be downloaded from {host}: {str(reason).rstrip('.')}.", CHECK_NETWORK)


def explain_cut_off(host: str) -> SetupError:
    return SetupError(f"The download of Go from {host} was cut off.", "Try again, which continues the download.")


def explain_wrong_checksum() -> SetupError:
    return SetupError("The download of Go had the wrong checksum, so it was deleted.", CHANGE_PROXY)


def explain_blocked(program: pathlib.Path) -> SetupError:
    fix = "Allow programs in that folder in your virus scanner or in the drive's mount options, and try again."
    return SetupError(f"This PC does not let {program} run.", fix)


def explain_go_output(lines: Sequence[str], step: Step, clone: pathlib.Path) -> SetupError:
    """lines are the last messages of a failed build, and step is the one that has failed."""
    output = "\n".join(lines)
    if DISK_FULL.search(output):
        return explain_full_disk(clone)
    if READ_ONLY.search(output):
        return explain_read_only(clone)
    if "checksum mismatch" in output:
        return SetupError("A downloaded library had the wrong checksum, so it was not used.", CHANGE_PROXY)
    if step is Step.LIBRARIES:
        return SetupError("The program's libraries could not be downloaded.", CHECK_NETWORK)
    detail = lines[-1][:MAX_DETAIL_CHARACTERS].rstrip(".") if lines else "it printed no reason"
    fix = f"Try again. If that fails too, delete {clone / BUILD_FOLDER}. ComfyUI's log has Go's output."
    return SetupError(f"Go could not build the program: {detail}.", fix)
