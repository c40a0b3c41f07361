# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Limits the native reads of a guest with Landlock, in two steps.

The first step hides the owner's folders and distorch's keys from the threads of the start. It denies nothing else,
because the GPU driver and the node packs read their settings then. The second step leaves the thread of the jobs only
code, system files and the model files of its jobs.

Landlock can only allow a path with everything below it. So a folder that contains a hidden path is replaced by its
other entries, and a later entry of that folder is hidden too.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import dataclasses
import functools
import glob
import os
import pathlib
import re
import sys
import sysconfig
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence

from . import audit, linux, selftest

# These patterns match the system's libraries, the GPU driver's files, and the settings that libraries read.
SYSTEM_PATHS = (
    *"/usr /lib /lib32 /lib64 /sys /nix/store /gnu/store /run/nvidia*".split(),
    *(f"/opt/{name}" for name in "cuda* nvidia* rocm* amdgpu* intel/oneapi".split()),
    *(f"/etc/{name}" for name in "ld.so.cache localtime nsswitch.conf passwd group os-release".split()),
    *(f"/etc/{name}" for name in "fonts mime.types nvidia OpenCL".split()),
    *(f"/proc/{name}" for name in "self driver sys devices modules filesystems version cpuinfo loadavg".split()),
    *(f"/proc/{name}" for name in "stat uptime meminfo swaps vmstat zoneinfo".split()),
    *linux.DEVICES,
    "/dev/random",
    "/dev/urandom",
    linux.SHARED_MEMORY,
)
CODE_FILE = re.compile(r".*\.(py|so(\.\d+)*)")
SKIPPED_FOLDER = re.compile(r"\..*|__pycache__|node_modules")
COMFYUI_PACKAGE = re.compile(r"comfy(_\w+)?")  # These also hold tokenisers and the configurations of models.
# ComfyUI-GGUF lists the folder of a text encoder, and Transformers lists the one with a model's configuration.
LISTING_ENDINGS = (".gguf", "config.json")
LIBRARY_FOLDERS = ("site-packages", "dist-packages")
OWN_PACKAGE = os.path.dirname(os.path.dirname(os.path.dirname(os.path.realpath(__file__))))
READ = linux.READ_FILE | linux.READ_FOLDER


@dataclasses.dataclass(frozen=True)
class ReadLimits:
    """Both steps limit the calling thread and the threads that it starts later.

    Each returns whether it has succeeded.
    """

    work: str  # The writable folder. Its parent is the scratch folder.
    kernel_cache: str  # It is empty without compilers.
    comfyui: str
    packs: Sequence[str]
    packs_folders: Sequence[str]  # A job can list them, as the catalog of node classes does.
    secrets: Sequence[str]  # Files and folders, which need not exist. A job reads only its models there.
    private: Sequence[str]  # A job reads only the code and the models that lie in these folders.

    def hide_secrets(self) -> bool:
        rules = dict.fromkeys(_carve([os.sep], _resolve(self.secrets)), linux.READ_FILE)
        return linux.restrict_reads(linux.READ_FILE, rules, self._list_samples())

    def restrict_jobs(self, models: Collection[str]) -> bool:
        """Call it after all imports. It succeeds only if a self-test with native reads passes."""
        probe = os.path.join(os.path.dirname(self.work), selftest.FOLDER)
        targets = [probe, os.path.join(probe, selftest.READ_TARGET)]
        has_targets = all(map(linux.can_open, targets))
        files = list(filter(os.path.isfile, _resolve(models)))
        listed = _resolve(os.path.dirname(path) for path in models if path.lower().endswith(LISTING_ENDINGS))
        listable = _carve(listed, _resolve([*self.secrets, *self.private]))
        rules = {**dict.fromkeys(listable, linux.READ_FOLDER), **self._common_rules, **dict.fromkeys(files, READ)}
        is_applied = linux.restrict_reads(READ, rules, [*self._list_samples(), *files])
        return is_applied and has_targets and not any(map(linux.can_open, targets))

    @functools.cached_property
    def _common_rules(self) -> dict[str, int]:
        """The rights of every job, by path."""
        secrets = _resolve(self.secrets)
        private = secrets | _resolve(self.private)
        packs_folders = _resolve(self.packs_folders)
        root = os.path.realpath(self.comfyui)
        packs = _resolve(self.packs) - {OWN_PACKAGE}
        packages = filter(_is_comfyui_package, _list_entries(root))
        system = (path for pattern in SYSTEM_PATHS for path in glob.glob(pattern))
        trees = _resolve([self.work, self.kernel_cache, OWN_PACKAGE, *packages, *_list_python_folders(), *system])
        # Code lies beside settings or the owner's files in these places, so only its own files are allowed.
        mixed = packs | {path for path in _resolve(_list_imported()) if path != root and not _is_within(path, trees)}
        excluded = private | trees | {root}
        code = [file for path in mixed for file in _walk_code(path, excluded)]
        code += (file for folder in {root, *_list_library_folders()} for file in _list_code(folder))
        files = {file for file in _resolve(code) if CODE_FILE.fullmatch(file)}  # A link may lead to another file.
        readable = _drop_within(trees | files, secrets)
        listable = _drop_within(mixed | packs_folders, secrets)  # Python lists a package before it imports from it.
        rules = dict.fromkeys(_carve(listable, private), linux.READ_FOLDER)
        hidden = {*private, *packs_folders, root, *filter(os.path.isdir, packs)}
        rules.update(dict.fromkeys(_carve(readable, hidden), READ))
        return rules

    def _list_samples(self) -> list[str]:
        """Returns some of the code, which must stay readable."""
        modules = (sys.modules.get(name) for name in ("os", "torch", "numpy", "nodes", "comfy.sd"))
        return [__file__, os.path.join(self.comfyui, "main.py"), *filter(None, map(_find_file, modules))]


class JobThread:
    """Runs a guest's jobs with limited reads. Without Landlock, they run on the caller's thread.

    A thread's limits cannot be widened. So a further model file needs a new thread, which inherits no limits from a
    thread that does nothing else. Only the thread that has created this object may use it.
    """

    def __init__(self, limits: ReadLimits, exempt: audit.ExemptFiles) -> None:
        """Takes the first step. Call it after confine with the same exempt, while the process has one thread."""
        self._exempt = exempt
        self._limits = limits
        self._models: set[str] = set()
        self._thread: concurrent.futures.ThreadPoolExecutor | None = None
        self._starter = concurrent.futures.ThreadPoolExecutor(1)
        self.is_confined = linux.has_landlock()  # Once a self-test has failed, it stays False.
        if self.is_confined:
            self._starter.submit(lambda: None).result()  # That starts its thread.
            self.is_confined = limits.hide_secrets()

    def allow_models(self, paths: Collection[str]) -> None:
        """Lets all later jobs read these files, wherever they are. The first call takes the second step."""
        self._exempt.add(paths)
        if not linux.has_landlock():
            return
        if self._thread is not None:
            if self._thread.submit(all, map(linux.can_open, paths)).result():
                return
            self._thread.shutdown()
        self._models.update(paths)
        thread = self._thread = concurrent.futures.ThreadPoolExecutor(1)
        has_passed = self._starter.submit(thread.submit, self._limits.restrict_jobs, self._models).result()
        self.is_confined &= has_passed.result()

    def run(self, function: Callable[[], None]) -> None:
        if self._thread is None:
            function()
        else:
            self._thread.submit(function).result()


def _resolve(paths: Iterable[str]) -> set[str]:
    return {os.path.realpath(path) for path in paths if path}


def _is_within(path: str, folders: Collection[str]) -> bool:
    """Returns whether a real path is one of the folders, or lies below one."""
    parent = os.path.dirname(path)
    return path in folders or parent != path and _is_within(parent, folders)


def _drop_within(paths: Iterable[str], folders: Collection[str]) -> list[str]:
    return [path for path in paths if not _is_within(path, folders)]


def _list_entries(folder: str) -> list[str]:
    with contextlib.suppress(OSError):
        return [os.path.join(folder, name) for name in os.listdir(folder)]
    return []


def _carve(paths: Iterable[str], hidden: Collection[str]) -> Iterator[str]:
    """Yields paths that cover the given real paths, except for the hidden ones at or below them."""
    ancestors = {str(parent) for path in hidden for parent in pathlib.PurePath(path).parents}
    pending = list(paths)
    while pending:
        if (path := pending.pop()) in hidden:
            continue
        if path in ancestors:
            pending += (entry for entry in _list_entries(path) if not os.path.islink(entry))
        else:
            yield path


def _list_code(folder: str) -> list[str]:
    return [path for path in _list_entries(folder) if CODE_FILE.fullmatch(path) and os.path.isfile(path)]


def _walk_code(path: str, excluded: Collection[str]) -> Iterator[str]:
    """Yields the source files and libraries at or below a path. It follows no link to a folder."""
    if CODE_FILE.fullmatch(path) and os.path.isfile(path):
        yield path
    elif not os.path.islink(path):
        for entry in _list_entries(path):
            is_skipped = SKIPPED_FOLDER.fullmatch(os.path.basename(entry)) and os.path.isdir(entry)
            if entry not in excluded and not is_skipped:
                yield from _walk_code(entry, excluded)


def _is_comfyui_package(folder: str) -> bool:
    has_name = COMFYUI_PACKAGE.fullmatch(os.path.basename(folder)) is not None
    return has_name and any(entry.endswith(".py") for entry in _list_entries(folder))


def _list_python_folders() -> list[str]:
    """A prefix is not among them, because it may be a home folder. Conda keeps its libraries in lib."""
    installed = [path for path in sys.path if os.path.basename(path) in LIBRARY_FOLDERS]
    libraries = [os.path.join(prefix, "lib") for prefix in (sys.prefix, sys.base_prefix)]
    return [*installed, *libraries, *map(sysconfig.get_path, ("stdlib", "include")), sys.pycache_prefix or ""]


def _list_library_folders() -> set[str]:
    """Returns those outside the system's. A GPU driver loads further libraries from the folders of its first ones."""
    with open("/proc/self/maps", "rb") as maps:
        mapped = (os.fsdecode(line.split(maxsplit=5)[-1].strip()) for line in maps)
        folders = [os.path.dirname(path) for path in mapped if path.startswith(os.sep) and CODE_FILE.fullmatch(path)]
    found = _resolve({*folders, *os.environ.get("LD_LIBRARY_PATH", "").split(os.pathsep)})
    return set(_drop_within(found, {"/usr/lib", "/usr/lib64"}))


def _list_imported() -> Iterator[str]:
    """Yields the file or the folder of each imported top-level module."""
    for name, module in list(sys.modules.items()):
        if "." not in name and (file := _find_file(module)):
            yield os.path.dirname(file) if os.path.basename(file) == "__init__.py" else file


def _find_file(module: object) -> str:
    """Reads no attribute, because a lazy module would import something for it."""
    file = getattr(module, "__dict__", {}).get("__file__")
    return file if isinstance(file, str) else ""
