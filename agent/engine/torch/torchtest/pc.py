# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0
"""The GPU stand-in's profiles, shared state, nvidia-smi and command line. It does not import PyTorch.

    PYTHON pc.py create DIR SYSTEM GPU... [SETTING=VALUE...]
    PYTHON pc.py set DIR SETTING=VALUE...

`create` writes DIR/bin/python, which runs the worker in PYTHON on the stand-in (pc_cuda.py), and DIR/bin/nvidia-smi.
`set` takes effect in running workers. The settings are the fields of Settings, and a list has commas.
With speed limits, DIR/busy-GPU-PID has the seconds for which a worker has computed and copied on a GPU.
"""

from __future__ import annotations

import json
import os
import shlex
import sys
import time
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

MIB = 1 << 20
SYSTEMS = ("linux", "windows", "wsl")
# The worker gets these modules, in the order of their imports.
MODULES = ("streams", "pc", "pc_cost", "pc_sparse", "pc_speed", "pc_cuda")


@dataclass(frozen=True)
class Model:
    name: str
    arch: str
    memory_mib: int

    @property
    def is_amd(self) -> bool:
        return self.arch.startswith("gfx")

    @property
    def capability(self) -> tuple[int, int]:
        if self.is_amd:
            return int(self.arch[3:-2]), int(self.arch[-2])
        return divmod(int(self.arch[3:]), 10)


MODELS = {
    "gtx1660": Model("NVIDIA GeForce GTX 1660", "sm_75", 6144),
    "rtx2080ti": Model("NVIDIA GeForce RTX 2080 Ti", "sm_75", 11264),
    "rtx3060": Model("NVIDIA GeForce RTX 3060", "sm_86", 12288),
    "rtx3090": Model("NVIDIA GeForce RTX 3090", "sm_86", 24576),
    "rtx4060-laptop": Model("NVIDIA GeForce RTX 4060 Laptop GPU", "sm_89", 8192),
    "rtx4090": Model("NVIDIA GeForce RTX 4090", "sm_89", 24576),
    "rtx5090": Model("NVIDIA GeForce RTX 5090", "sm_120", 32768),
    "rx6800": Model("AMD Radeon RX 6800", "gfx1030", 16384),
    "rx7800xt": Model("AMD Radeon RX 7800 XT", "gfx1101", 16384),
    "rx7900xtx": Model("AMD Radeon RX 7900 XTX", "gfx1100", 24576),
}


@dataclass
class Settings:
    system: str
    gpus: list[str]
    memory_mib: list[int]  # by GPU
    held_mib: list[int]  # by GPU: the memory of another program
    attention: list[str]  # the attention kernels of this build of PyTorch
    programs: list[str] = field(default_factory=list)  # process names that nvidia-smi lists
    displays: int = 0  # the number of GPUs that drive a display, from the first
    context_mib: int = 300  # the driver's context, for each process and GPU
    library_mib: int = 0  # the growth of that context at the first allocation, as if libraries were loaded
    pin_mib: int = 1 << 30  # the driver refuses to pin more RAM, over all processes
    paging_slowdown: int = 10  # of a program on an overfull GPU, on Windows and WSL
    cuda_sees_others: int = 1  # 0: only nvidia-smi counts held_mib, as is reported of Windows
    busy_percent: int = 0  # the utilisation by another program, such as a game
    power_percent: int = 10  # of the power limit. A browser leaves it low, and a game does not.
    own_percent: int = 0  # the utilisation for one second after a worker has run a program
    compute: int = 1  # 0: programs compute nothing and only sleep, so that real sizes are cheap
    batch_invariant: int = 1  # 0: the rounding of a linear layer depends on its rows; read when a worker starts
    sparse: int = 0  # 1: nothing is computed, and weights take almost no RAM (pc_sparse.py); read when a worker starts
    # Speed limits of each GPU, which are read when a worker starts. With mflops=0 there are none.
    mflops: int = 0
    memory_mbps: int = 1_000_000  # MB/s of the GPU's memory
    copy_mbps: list[int] = field(default_factory=list)  # by GPU: MB/s between it and the RAM; 25,000 if empty
    speed_percent: list[int] = field(default_factory=list)  # by GPU: scales mflops and memory_mbps; 100 if empty
    # Only comfyui/tests/real/gpu/every_process.py has the following settings.
    token_microseconds: int = 0  # that an attention over an image or a video waits for each token
    weights_mib: int = 0  # ComfyUI's resident weights count as at least this much, like those of a large model
    ram_mib: int = 0  # 0: the machine's own RAM, without limits. Processes read whether it is 0 when they start.
    system_mib: int = 0  # of that RAM, which other programs use
    process_mib: int = 0  # of that RAM, which ComfyUI or a child uses without weights
    commit_mib: int = 0  # Windows' commit limit for RAM and GPU memory together. 0: there is none.
    weight_scale: int = 1  # Each byte of dynamic VRAM's weights counts as so many. Above 1, they may not fit the GPU.
    # Each is ROLE-FAULT: child-crash, child-hang, child-no-context, child-kernel-error, child-wrong or child-nan.
    faults: list[str] = field(default_factory=list)

    def model(self, gpu: int) -> Model:
        return MODELS[self.gpus[gpu]]

    def compute_rates(self, gpu: int) -> tuple[float, float]:
        """Returns a GPU's FLOPs per second, and the bytes per second of its memory."""
        scale = 1e6 * (self.speed_percent[gpu] / 100 if self.speed_percent else 1)
        return scale * self.mflops, scale * self.memory_mbps

    def copy_rate(self, gpu: int) -> float:
        """Returns the bytes per second between a GPU and the RAM."""
        return 1e6 * (self.copy_mbps[gpu] if self.copy_mbps else 25_000)

    def change(self, assignments: list[str]) -> None:
        for assignment in assignments:
            key, _, text = assignment.partition("=")
            if key not in asdict(self) or key in ("system", "gpus"):
                sys.exit(f"unknown setting {key!r}: one of {', '.join(list(asdict(self))[2:])}")
            items = [item for item in text.split(",") if item]
            if key in ("attention", "programs", "faults"):
                setattr(self, key, items)
            elif key in ("memory_mib", "held_mib", "speed_percent", "copy_mbps"):  # one number applies to all GPUs
                setattr(self, key, ([int(item) for item in items] * len(self.gpus))[: len(self.gpus)])
            else:
                setattr(self, key, int(text))


@dataclass
class Usage:
    """The bytes that one worker process holds."""

    gpus: list[int]
    pinned: int = 0
    weights: int = 0  # that ComfyUI keeps on its GPU
    ram: int = 0  # of ComfyUI or a child, with its copies of weights
    file_reads: int = 0  # that dynamic VRAM has read from model files so far


def gpu_uuid(gpu: int) -> str:
    """Returns a GPU's UUID as PyTorch prints it. NVIDIA's tools add the prefix GPU-."""
    return f"{gpu + 1:08d}-2222-3333-4444-555555555555"


class PC:
    """The state that all processes of one stand-in share, as files in a folder."""

    def __init__(self, folder: str) -> None:
        self.folder = Path(folder).resolve()

    def settings(self) -> Settings:
        return Settings(**json.loads((self.folder / "settings.json").read_text()))

    def save(self, name: str, value: Settings | Usage) -> None:
        temporary = self.folder / f"{os.getpid()}.tmp"
        temporary.write_text(json.dumps(asdict(value)))
        temporary.replace(self.folder / f"{name}.json")

    def usages(self) -> dict[int, Usage]:
        """Returns the usage of each worker that is still running, by process id."""
        found = {}
        for file in self.folder.glob("usage-*.json"):
            pid = int(file.stem.removeprefix("usage-"))
            try:
                os.kill(pid, 0)
            except ProcessLookupError:
                continue
            usage = found[pid] = Usage(**json.loads(file.read_text()))
            if usage.weights:
                own = usage.gpus.index(max(usage.gpus))
                usage.gpus[own] += max(usage.weights, self.settings().weights_mib * MIB)
        return found

    def free_bytes(self, gpu: int) -> int:
        """Returns a GPU's free memory. It is negative while the driver pages."""
        settings = self.settings()
        workers = sum(usage.gpus[gpu] for usage in self.usages().values())
        return (settings.memory_mib[gpu] - settings.held_mib[gpu]) * MIB - workers

    def mark_work(self, gpu: int) -> None:
        (self.folder / f"worked-{gpu}").touch()

    def has_just_worked(self, gpu: int) -> bool:
        mark = self.folder / f"worked-{gpu}"
        return mark.exists() and time.time() - mark.stat().st_mtime < 1

    def record(self, call: str) -> None:
        with open(self.folder / "calls.log", "a") as log:
            print(call, file=log)


def nvidia_smi(pc: PC, arguments: list[str]) -> list[str]:
    """Returns the lines with which nvidia-smi answers a query. The GPUs have no NVLinks and no known topology."""
    settings = pc.settings()
    option, _, fields = arguments[0].partition("=")
    if option == "--query-gpu":
        rows = [gpu_row(pc, gpu) for gpu in range(len(settings.gpus))]
    elif option == "--query-compute-apps":
        rows = [row for gpu in range(len(settings.gpus)) for row in process_rows(pc, gpu)]
    elif option == "-q":
        return ["CUDA Version : 13.0", *(process_report(pc) if "PIDS" in arguments else [])]
    else:
        return []
    return [", ".join(str(row.get(name, "[N/A]")) for name in fields.split(",")) for row in rows]


def process_report(pc: PC) -> list[str]:
    """Returns the sections of `nvidia-smi -q -d PIDS`."""
    lines = []
    for gpu in range(len(pc.settings().gpus)):
        lines += [f"GPU {gpu_row(pc, gpu)['pci.bus_id']}", "    Processes"]
        for row in process_rows(pc, gpu):
            memory = (
                f"{row['used_memory']} MiB"
                if isinstance(row["used_memory"], int)
                else "Not available in WDDM driver model"
            )
            values = {"Process ID": row["pid"], "Type": "C", "Name": row["process_name"], "Used GPU Memory": memory}
            lines += [f"        {label} : {value}" for label, value in values.items()]
    return lines


def gpu_row(pc: PC, gpu: int) -> dict[str, object]:
    settings = pc.settings()
    model, total, free = settings.model(gpu), settings.memory_mib[gpu], max(0, pc.free_bytes(gpu)) // MIB
    return {
        "index": gpu,
        "name": model.name,
        "uuid": "GPU-" + gpu_uuid(gpu),
        "pci.bus_id": f"00000000:{gpu + 1:02X}:00.0",
        "memory.total": total,
        "memory.used": total - free,
        "memory.free": free,
        "utilization.gpu": max(settings.busy_percent, settings.own_percent * pc.has_just_worked(gpu)),
        "power.draw": 2 * settings.power_percent,
        "enforced.power.limit": 200,
        "pcie.link.gen.current": 4,
        "pcie.link.gen.max": 4,
        "pcie.link.width.current": 16,
        "pcie.link.width.max": 16,
        "compute_mode": "Default",
        "display_active": "Enabled" if gpu < settings.displays else "Disabled",
        "driver_version": "581.29",
        "compute_cap": "{}.{}".format(*model.capability),
    }


def process_rows(pc: PC, gpu: int) -> list[dict[str, object]]:
    """WSL lists no processes. Windows hides their memory, and the names of other accounts' processes."""
    settings = pc.settings()
    if settings.system == "wsl":
        return []
    processes: list[tuple[int, str, object]] = [(1, name, settings.held_mib[gpu]) for name in settings.programs]
    processes += [(pid, "python", usage.gpus[gpu] // MIB) for pid, usage in pc.usages().items() if usage.gpus[gpu]]
    if settings.system == "windows":
        processes = [(pid, name, "[N/A]") for pid, name, _ in [(4, "[Insufficient Permissions]", 0), *processes]]
    uuid = "GPU-" + gpu_uuid(gpu)
    return [{"gpu_uuid": uuid, "pid": pid, "process_name": name, "used_memory": mib} for pid, name, mib in processes]


def create(pc: PC, system: str, arguments: list[str]) -> None:
    gpus = [argument for argument in arguments if "=" not in argument]
    if system not in SYSTEMS or not gpus or not set(gpus) <= set(MODELS):
        sys.exit(f"name a system ({', '.join(SYSTEMS)}) and one or more GPUs ({', '.join(MODELS)})")
    attention = ["cudnn", "efficient"] if system == "windows" else ["flash", "cudnn", "efficient"]
    settings = Settings(system, gpus, [MODELS[gpu].memory_mib for gpu in gpus], [0] * len(gpus), attention)
    settings.change([argument for argument in arguments if "=" in argument])
    (pc.folder / "bin").mkdir(parents=True, exist_ok=True)
    pc.save("settings", settings)
    run = shlex.join([sys.executable, "-I", str(Path(__file__).resolve())])
    folder, python = shlex.quote(str(pc.folder)), shlex.quote(sys.executable)
    programs = {
        "python": f'case $3 in *\'boot["modules"]\'*) exec {run} worker {folder} "$3";; esac\nexec {python} "$@"'
    }
    if not settings.model(0).is_amd:
        programs["nvidia-smi"] = f'exec {run} nvidia-smi {folder} "$@"'
    for name, script in programs.items():
        (pc.folder / "bin" / name).write_text(f"#!/bin/sh\n{script}\n")
        (pc.folder / "bin" / name).chmod(0o755)


def run_worker(pc: PC, bootstrap: str) -> None:
    """Runs the worker's bootstrap, and appends the stand-in's modules to those that it reads as JSON."""
    real = json.loads

    def loads(text: str | bytes, **options: Any) -> Any:
        value = real(text, **options)
        if isinstance(value, dict) and {"modules", "config"} <= set(value):
            vars(json)["loads"] = real
            value["config"]["pc"] = {"folder": str(pc.folder), "main": value["modules"][-1][0]}
            here = Path(__file__).parent
            value["modules"] += [[name, (here / f"{name}.py").read_text()] for name in MODULES]
        return value

    vars(json)["loads"] = loads
    exec(bootstrap, {"__name__": "__main__"})


def run_command(arguments: list[str]) -> None:
    if len(arguments) < 3 or arguments[0] not in ("create", "set", "nvidia-smi", "worker"):
        sys.exit(__doc__)
    command, pc, rest = arguments[0], PC(arguments[1]), arguments[2:]
    if command == "create":
        create(pc, rest[0], rest[1:])
    elif command == "set":
        settings = pc.settings()
        settings.change(rest)
        pc.save("settings", settings)
    elif command == "nvidia-smi":
        while True:
            sys.stdout.writelines(line + "\n" for line in nvidia_smi(pc, rest))
            sys.stdout.flush()
            if "--loop=1" not in rest:
                break
            time.sleep(1)
    else:
        run_worker(pc, rest[0])


if __name__ == "__main__":
    run_command(sys.argv[1:])
