# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0
"""The worker process of the torch engine: it holds devices' memory and runs what the agent says.

It talks to its agent alone, over one stream of messages: four bytes of length, then JSON. A session is one open device
with a compute queue and a copy queue; work is numbered by the agent (the lowest bit is the queue), waits for the events
in "after", and is reported as it passes, in order. Work after failed work fails with it. On a device with streams one
thread issues both queues and runs ahead of the device; elsewhere each queue is a thread that computes, but on MPS, where
one thread does everything.
"""

import collections
import glob
import json
import mmap
import os
import platform
import queue
import re
import socket
import struct
import sys
import threading
import time
import traceback

PROTOCOL = 1
MAX_MESSAGE = 16 << 20
KEPT = 4096  # failed events remembered
GIVEN_BACK = 16 << 20  # a freed buffer of so many bytes is kept from other programs by no cache
LONG = 32 << 20  # bytes whose copy is waited for asleep: waking takes longer than watching, which takes a core

import torch  # noqa: E402: the agent is told when this fails

import attention  # noqa: E402
import calls  # noqa: E402
import emulation  # noqa: E402
import frees  # noqa: E402
import gpu_rules  # noqa: E402
import driver  # noqa: E402
import heap  # noqa: E402
import int8  # noqa: E402
import kernels  # noqa: E402
import markers  # noqa: E402
import program  # noqa: E402
import recorded  # noqa: E402
import selfcheck  # noqa: E402
import stored  # noqa: E402


class Lane:
    """A thread that calls functions in order. MPS has one for all its work, because two threads at a time end the process."""

    def __init__(self):
        self.inbox = queue.SimpleQueue()
        threading.Thread(target=inference(self.run), daemon=True).start()

    def run(self):
        try:
            while True:
                self.inbox.get()()
        except Exception:  # noqa: BLE001: without this thread nobody would get an answer
            traceback.print_exc()
            os._exit(1)


class Device:
    """One of PyTorch's devices."""

    def __init__(self, name, kind, threads, pinned):
        self.id, self.kind, self.threads = name, kind, threads
        self.torch = torch.device(name)
        self.rules = gpu_rules.find(kind, self.torch)
        self.streams = {"cuda": torch.cuda, "rocm": torch.cuda, "xpu": getattr(torch, "xpu", None)}.get(kind)
        self.complex = kind in ("cpu", "cuda", "rocm")
        self.pinned, self.backends = pinned, {}
        self.lacks = ""
        self.staging = []  # by queue, for copies from and to pageable RAM; empty: the driver stages them
        self.lane = Lane() if kind == "mps" else None

    def product_dtype(self, dtype):
        """Returns the dtype in which linear layers and attention multiply operands of a dtype."""
        if self.kind != "cuda" or dtype != torch.bfloat16:
            return dtype
        return emulation.product_dtype(self.streams.get_device_properties(self.torch)) or dtype

    def attention(self, dtype, head_size=attention.USUAL_HEAD_SIZE, masked=False):
        """Returns the back end that computes such an attention."""
        if self.kind not in ("cuda", "rocm"):
            return "flash" if self.kind == "cpu" else "sdpa"
        key = (self.product_dtype(dtype), head_size, masked)
        if key not in self.backends:
            self.backends[key] = "math" if self.lacks else attention.find_backend(self.pinned, self.torch, *key)
        return self.backends[key]

    def arithmetic(self, dtype):
        """Returns the part of the numerics class that follows the dtype."""
        via = self.product_dtype(dtype)
        return self.attention(dtype) + ("" if via == dtype else f"/via-f{8 * via.itemsize}")

    def memory(self, listed_free):
        """Returns the driver's count of bytes. It is empty where the memory is the host's, which counts it better.

        listed_free is nvidia-smi's count, or negative.
        """
        if not self.streams or in_ram(self.kind, p := self.streams.get_device_properties(self.torch)):
            return {}
        reserved = self.streams.memory_reserved(self.torch)
        try:
            free, total = self.streams.mem_get_info(self.torch)
        except (AttributeError, RuntimeError) as err:  # XPU before PyTorch 2.6, and drivers that do not tell
            if driver.is_out_of_memory(err):
                raise
            free, total = p.total_memory - reserved, p.total_memory
        return {"total": total, "free": free if listed_free < 0 else min(free, listed_free), "reserved": reserved}

    def describe(self):
        d = {"id": self.id, "kind": self.kind, "name": self.kind, "memory": 0, "uuid": self.id, "arch": "", "lacks": self.lacks, "shared": False}
        if self.kind == "cpu":
            d["name"], d["arch"] = processor(), torch.backends.cpu.get_cpu_capability()
        elif self.streams:
            p = self.streams.get_device_properties(self.torch)
            d["name"], d["memory"] = p.name, p.total_memory
            uuid = str(getattr(p, "uuid", ""))
            d["uuid"] = "GPU-" + uuid if self.kind == "cuda" and uuid else uuid or self.id
            d["shared"] = in_ram(self.kind, p)
            d["integrated"] = bool(getattr(p, "is_integrated", 0))
            if self.kind == "rocm" and getattr(p, "is_integrated", 0) and not d["shared"]:
                d["memory"] = min(d["memory"], set_aside())
            if self.kind == "cuda":
                d["arch"] = f"sm_{p.major}{p.minor}"
        elif self.kind == "mps":
            d["shared"] = True
            most = int(getattr(torch.mps, "recommended_max_memory", int)())
            d["memory"] = most if most >> 30 else 0  # no Mac has so little: it is not known
        d["dtypes"] = {n: self.arithmetic(dtype) for n, dtype in program.DTYPES.items()}
        return {**d, **self.rules.describe()}


def in_ram(kind, p):
    """Whether a card with these properties has no memory but the host's."""
    if kind == "xpu":  # older releases do not tell: cards have a number after their series, but for B300 to B399
        discrete = re.search(r"\b(A\d{2,3}M?|B[5-9]\d{1,2})\b|Data Center|\bMAX\b", p.name)
        return bool(getattr(p, "is_integrated_gpu", not discrete))
    if not getattr(p, "is_integrated", 0):
        return False
    return kind != "rocm" or 2 * set_aside() < p.total_memory


def set_aside():
    """What the firmware keeps of the RAM for graphics of AMD: theirs alone (kernel documentation, gpu/amdgpu)."""
    return max(map(number, glob.glob("/sys/class/drm/card*/device/mem_info_vram_total")), default=0)


def number(file):
    try:
        with open(file) as f:
            return int(f.read())
    except (OSError, ValueError):
        return 0


def processor():
    try:
        with open("/proc/cpuinfo") as f:
            return next(line.split(":", 1)[1].strip() for line in f if line.startswith("model name"))
    except (OSError, StopIteration):
        return platform.processor() or platform.machine()


def missing_arch(capability, archs):
    """The architecture that this PyTorch has no code for, or nothing."""
    major, minor = capability
    for a in archs:
        kind, _, number = a.partition("_")
        number = int("".join(c for c in number if c.isdigit()) or 0)
        if kind == "sm" and number // 10 == major and number % 10 <= minor or kind == "compute" and number <= 10 * major + minor:
            return ""
    return f"sm_{major}{minor}" if archs else ""


def find_devices(threads, wanted):
    found, lacks = [("cpu", "cpu")], {}
    if torch.cuda.is_available():
        kind = "rocm" if torch.version.hip else "cuda"
        for i in range(torch.cuda.device_count()):
            found.append((f"cuda:{i}", kind))
            if kind == "cuda":
                lacks[f"cuda:{i}"] = missing_arch(torch.cuda.get_device_capability(i), torch.cuda.get_arch_list())
    if getattr(torch, "xpu", None) and torch.xpu.is_available():
        found += [(f"xpu:{i}", "xpu") for i in range(torch.xpu.device_count())]
    if torch.backends.mps.is_available():
        found.append(("mps", "mps"))
    gpus = [torch.device(name) for name, kind in found if kind in ("cuda", "rocm") and not lacks.get(name)]
    pinned = attention.select(wanted, [(gpu, torch.cuda.get_device_properties(gpu)) for gpu in gpus])
    out = {}
    for name, kind in found:
        out[name] = Device(name, kind, threads, pinned)
        out[name].lacks = lacks.get(name, "")
    return out


def exact():
    """No TF32 in place of float32."""
    if hasattr(torch.backends.cuda.matmul, "fp32_precision"):  # since 2.9, which warns of the older names
        torch.backends.fp32_precision = "ieee"
        torch.backends.cuda.matmul.fp32_precision = torch.backends.cudnn.fp32_precision = "ieee"
    else:
        torch.backends.cudnn.allow_tf32 = torch.backends.cuda.matmul.allow_tf32 = False


class Buffer:
    """Flat bytes: of a device, or shared with the agent."""

    def __init__(self, session, flat, host=False, pinned=False):
        self.session, self.flat, self.host, self.pinned = session, flat, host, pinned
        self.users, self.scratch = set(), False

    def part(self, at, n):
        if at < 0 or n < 0 or at + n > self.flat.numel():
            raise ValueError(f"{n} bytes at offset {at} are outside a buffer of {self.flat.numel()} bytes")
        return self.flat[at : at + n]

    def __del__(self):
        if self.pinned:
            driver.unpin(self.flat, self.session.device.torch)


def inference(f):
    """f without autograd, which is a thread's own setting."""

    def run(*args):
        with torch.inference_mode():
            f(*args)

    return run


class Session:
    """One open device. Work is a dict as it came; run() starts the queues' threads."""

    def __init__(self, worker, sid, device, opened):
        self.worker, self.id, self.device, self.opened = worker, sid, device, opened
        self.limit = 0  # bytes that PyTorch's allocator may hold; 0: the agent has set none
        self.gates = {}  # by event: whether the work in another worker that it waited for has failed
        self.programs, self.failed = {}, collections.OrderedDict()
        self.lock = threading.Condition()
        self.passed, self.arena, self.closed = [0, 0], 0, False
        self.m, self.markers = device.streams, markers.Markers()
        self.mirror, self.empty = recorded.Mirror(), None
        self.last_free = None  # frees end in order
        self.inbox = [queue.SimpleQueue(), queue.SimpleQueue()]
        if self.m:
            self.m.set_device(device.torch)
            self.launched = [0, 0]  # the last event that each stream was given
            self.copier, self.deferred = None, queue.SimpleQueue()
            self.stream = [self.m.Stream(device.torch), self.m.Stream(device.torch)]
            self.recorded, self.outbox = {}, [queue.SimpleQueue(), queue.SimpleQueue()]
            self.away = {}  # streams on other devices, that copies from and to there are on
            targets = [(self.issue, ()), (self.complete, (0,)), (self.complete, (1,))]
        else:
            targets = [(self.work, (0,)), (self.work, (1,))]
        if device.lane:
            targets = []
        self.threads = [threading.Thread(target=inference(f), args=args, daemon=True) for f, args in targets]
        for t in self.threads:
            t.start()

    def submit(self, cmd):
        if self.device.lane:
            return self.device.lane.inbox.put(lambda: self.one(cmd))
        self.inbox[0 if self.m else cmd.get("e", 0) & 1].put(cmd)

    def fault(self, cmd):
        """The failed event that cmd comes after."""
        if self.closed:
            return (cmd["e"], "error", "the session is closed")
        own = (cmd["e"], "error", "a copy in another worker failed") if self.gates.pop(cmd["e"], False) else None
        return next((self.failed[a] for a in cmd["after"] if a in self.failed), own)

    def await_turn(self, cmd, last):
        """Waits for cmd's gate, and until last, the latest event of each queue, includes what cmd comes after. Returns its fault."""
        with self.lock:
            self.lock.wait_for(lambda: self.closed or all(last[a & 1] >= a for a in cmd["after"]) and ("gate" not in cmd or cmd["e"] in self.gates))
            return self.fault(cmd)

    def open_gate(self, msg):
        with self.lock:
            self.gates[msg["e"]] = msg["failed"]
            self.lock.notify_all()

    def report(self, cmd, fault, seconds):
        e = cmd["e"]
        with self.lock:
            if fault:
                self.failed[e] = fault
                if len(self.failed) > KEPT:
                    self.failed.popitem(last=False)
            self.passed[e & 1] = e
            self.lock.notify_all()
        out = {"op": "done", "s": self.id, "e": e, "us": int(seconds * 1e6)}
        if fault:
            out.update(root=fault[0], kind=fault[1], err=fault[2], traceback=cmd.get("traceback", ""))
        self.worker.send(out)
        self.worker.trimmer.note_work()

    def attempt(self, cmd):
        """Does cmd; the answer is its fault."""
        try:
            self.worker.do(self, cmd)
        except Exception as err:  # noqa: BLE001: every fault belongs to its event
            found = failure(err)
            cmd["traceback"] = found.get("traceback", "")
            lost = self.m and found["kind"] in ("error", "unavailable") and driver.is_device_error(err)
            return (cmd["e"], "lost" if lost else found["kind"], found["err"])
        return None

    def work(self, q):
        """A queue of a device without streams."""
        while (cmd := self.inbox[q].get()) is not None:
            self.one(cmd)

    def one(self, cmd):
        fault = self.await_turn(cmd, self.passed)
        begin = time.perf_counter()
        fault = fault or self.attempt(cmd)
        if self.device.kind == "mps" and not fault:
            torch.mps.synchronize()
        self.report(cmd, fault, time.perf_counter() - begin)

    def issue(self):
        """Both queues of a device with streams, in the order of the agent."""
        m = self.m
        m.set_device(self.device.torch)
        self.warm()
        while (cmd := self.inbox[0].get()) is not None:
            if "free" in cmd:  # what was issued before may still use it
                for q in (0, 1):
                    ev = m.Event()
                    ev.record(self.stream[q])
                    self.outbox[q].put((cmd, None, None, ev))
            elif cmd["e"] & 1 and (self.copier or self.blocks(cmd)):
                if not self.copier:
                    self.copier = threading.Thread(target=inference(self.issue_copies), daemon=True)
                    self.copier.start()
                self.deferred.put(cmd)
            else:
                self.launch(cmd)
        if self.copier:
            self.deferred.put(None)
            self.copier.join()
        for q in self.outbox:
            q.put(None)

    def blocks(self, cmd):
        """Reports whether issuing a copy would block this thread, and so starve the compute stream."""
        ids = [cmd["d"][0], cmd["f"][0]] if cmd["op"] == "copy" else [cmd["f"]] if cmd["op"] == "pack" else []
        return "gate" in cmd or any(self.is_pageable(self.worker.buffers.get(b)) for b in ids)

    def is_pageable(self, buffer):
        return buffer is not None and buffer.host and not buffer.pinned and self.device.kind in ("cuda", "rocm")

    def issue_copies(self):
        """Issues the copy queue, from its first blocking copy on."""
        self.m.set_device(self.device.torch)
        while (cmd := self.deferred.get()) is not None:
            self.launch(cmd)

    def launch(self, cmd):
        """Gives a command to its stream."""
        m, q = self.m, cmd["e"] & 1
        m.set_stream(self.stream[q])
        begin = end = None
        fault = self.await_turn(cmd, self.launched)
        if not fault:
            for a in cmd["after"]:
                if a & 1 != q and (ev := self.recorded.get(a)):
                    self.stream[q].wait_event(ev)
            asleep = {"blocking": True} if self.device.kind != "xpu" and cmd.get("n", LONG) >= LONG else {}
            begin, end = m.Event(enable_timing=True), m.Event(enable_timing=True, **asleep)
            begin.record()
            fault = self.attempt(cmd)
            if fault and fault[1] == "memory":  # fragments, perhaps: a segment may be run again
                m.synchronize(self.device.torch)
                m.empty_cache()
                fault = self.attempt(cmd)
            end.record()
            self.recorded[cmd["e"]] = end
        with self.lock:
            if fault:
                self.failed[cmd["e"]] = fault
            self.launched[q] = cmd["e"]
            self.lock.notify_all()
        self.outbox[q].put((cmd, fault, begin, end))

    def upload(self, to, source, buffer, q):
        """Copies bytes that lie in buffer to this device."""
        if self.device.staging and self.is_pageable(buffer):
            self.device.staging[q].upload(to, source)
        else:
            to.copy_(source, non_blocking=bool(self.m))
        return to

    def meet(self, other, q):
        """Gives copies from and to another device a stream there: on its default one they would wait for other sessions'."""
        if other not in self.away:
            self.away[other] = self.m.Stream(other.torch)
        self.m.set_stream(self.away[other])  # of this thread and that device
        self.m.set_stream(self.stream[q])
        return self.away[other]

    def follow(self, stream, before):
        """What stream is given from now on comes behind what before has."""
        passed = self.m.Event()
        passed.record(before)
        stream.wait_event(passed)

    def complete(self, q):
        m, owed = self.m, False
        m.set_device(self.device.torch)
        while (item := self.outbox[q].get()) is not None:
            cmd, fault, begin, end = item
            seconds = 0
            try:
                if end is not None:
                    end.synchronize()
                    seconds = begin.elapsed_time(end) / 1e3 if begin else 0
            except Exception as err:  # noqa: BLE001: an error of the device itself
                fault = fault or (cmd.get("e", 0), "lost", brief(err))
            if "free" in cmd:
                owed |= cmd["free"].pass_stream() >= GIVEN_BACK
            else:
                self.report(cmd, fault, seconds)
                self.recorded.pop(cmd["e"], None)
            if owed and self.outbox[q].empty():  # other programs wait for it, perhaps; the device stands still meanwhile
                m.empty_cache()
                owed = False

    def warm(self):
        """Makes the libraries allocate what they keep, checks the device, and reports the size of that memory."""
        try:
            before = self.m.memory_allocated(self.device.torch)
            self.m.set_stream(self.stream[1])  # rotated weights are expanded there
            stored.i8_h256(torch.zeros(1, 260, dtype=torch.uint8, device=self.device.torch))
            self.m.set_stream(self.stream[0])
            for name in self.device.describe()["dtypes"]:
                x = torch.ones(64, 64, dtype=self.device.product_dtype(program.DTYPES[name]), device=self.device.torch)
                torch.addmm(x[0], x, x)
                h = x.view(1, 1, 32, 128).expand(1, 1, 32, 128)
                torch.nn.functional.scaled_dot_product_attention(h, h, h)
            attention.pin(self.device.pinned)  # again: the first use may set PyTorch's own order
            del x, h
            selfcheck.verify(self.device)
            self.m.synchronize(self.device.torch)
            fixed = self.m.memory_allocated(self.device.torch) - before
            self.m.reset_peak_memory_stats(self.device.torch)
            self.worker.send({"op": "reply", "q": self.opened["q"], "fixed": max(0, fixed)})
        except Exception as err:  # noqa: BLE001: the agent is told
            self.worker.send({"op": "reply", "q": self.opened["q"], **failure(err)})

    def check_on_lane(self):
        """Answers the request that has opened a device with a lane."""
        try:
            selfcheck.verify(self.device)
            answer = {"fixed": 0}
        except Exception as err:  # noqa: BLE001: the agent reports it
            answer = failure(err)
        self.worker.send({"op": "reply", "q": self.opened["q"], **answer})

    def close(self, done):
        """Ends the queues after what is running, then calls done."""
        with self.lock:
            self.closed = True
            self.lock.notify_all()
        if self.device.lane:
            return self.device.lane.inbox.put(done)
        for q in self.inbox:
            q.put(None)

        def join():
            for t in self.threads:
                t.join()
            done()

        threading.Thread(target=join, daemon=True).start()


def failure(err):
    """Returns the fields of a reply that reports an exception."""
    if isinstance(err, calls.RefusedError):
        return {"kind": "refused", "err": str(err)[:2000], "traceback": format_traceback(err)}
    if isinstance(err, selfcheck.WrongResultsError):
        return {"kind": "wrong", "err": str(err)}
    if driver.is_out_of_memory(err):
        return {"kind": "memory", "err": brief(err)}
    if isinstance(err, kernels.UnavailableError):
        return {"kind": "unavailable", "err": str(err).partition("\n")[0][:2000]}
    return {"kind": "error", "err": brief(err), "traceback": format_traceback(err)}


def format_traceback(err):
    """Returns the end of an exception's traceback, for the agent's log."""
    return "".join(traceback.format_exception(type(err), err, err.__traceback__))[-4000:]


def brief(err):
    text = f"{type(err).__name__}: {err}".strip()
    return text.split("\n")[0][:2000]


class Worker:
    def __init__(self, conn, config):
        self.conn, self.config = conn, config
        self.out = threading.Lock()
        self.received, self.fds = bytearray(), collections.deque()
        self.sessions, self.buffers = {}, {}
        self.freezer, self.trimmer = heap.Freezer(), heap.Trimmer()
        self.checker = Lane()  # Checking a client's graph must not delay heartbeats or the work of other sessions.

    def send(self, msg):
        raw = json.dumps(msg, separators=(",", ":")).encode()
        with self.out:
            try:
                self.conn.sendall(struct.pack("<I", len(raw)) + raw)
            except OSError:
                os._exit(0)

    def fill(self, n):
        while len(self.received) < n:
            if hasattr(socket, "recv_fds") and self.conn.family != socket.AF_INET:
                raw, fds, _, _ = socket.recv_fds(self.conn, 1 << 16, 8)
                self.fds.extend(fds)
            else:
                raw = self.conn.recv(1 << 16)
            if not raw:
                os._exit(0)  # the agent is gone
            self.received += raw

    def receive(self):
        self.fill(4)
        (n,) = struct.unpack_from("<I", self.received)
        if n > MAX_MESSAGE:
            raise ValueError(f"a message of {n} bytes is too large")
        self.fill(4 + n)
        msg = json.loads(bytes(self.received[4 : 4 + n]))
        del self.received[: 4 + n]
        return msg

    def serve(self):
        torch.set_num_threads(self.config["threads"])
        torch.backends.cudnn.benchmark, torch.backends.cudnn.deterministic = False, True
        exact()
        self.devices = find_devices(self.config["threads"], self.config["attention"])
        version, _, local = torch.__version__.partition("+")
        runtime = f"cu{torch.version.cuda.replace('.', '')}" if torch.version.cuda else "rocm" + ".".join(torch.version.hip.split(".")[:2]) if torch.version.hip else "xpu" if local.startswith("xpu") else "cpu"
        self.send({"op": "hello", "protocol": PROTOCOL, "pid": os.getpid(), "recording": calls.VERSION, "torch": version, "runtime": runtime, "python": platform.python_version(), "prefix": sys.prefix, "system": driver.system(),
                   "archs": torch.cuda.get_arch_list() if torch.cuda.is_available() else [], "devices": [d.describe() for d in self.devices.values()]})  # fmt: skip
        while True:
            msg = self.receive()
            if "q" in msg:
                if msg.get("map") == "fd":  # they come in the order of the messages
                    msg["fd"] = self.fds.popleft()
                self.within(self.sessions.get(msg.get("s")), lambda msg=msg: self.answer(msg), self.checker if "recorded" in msg.get("segment", ()) else None)
            elif msg["op"] == "free":
                self.within(getattr(self.buffers.get(msg["b"]), "session", None), lambda b=msg["b"]: self.free(b))
            elif msg["op"] == "gate" and msg["s"] in self.sessions:
                self.sessions[msg["s"]].open_gate(msg)
            elif msg["op"] == "release" and (s := self.sessions.get(msg["s"])):
                self.within(s, lambda s=s, p=msg["p"]: self.release(s, p), self.checker)  # after its compilation
            elif msg["s"] in self.sessions:
                self.sessions[msg["s"]].submit(msg)

    def within(self, session, do, lane=None):
        """Calls do on the lane of the session's device if it has one, otherwise on the given lane or at once."""
        if lane := session and session.device.lane or lane:
            lane.inbox.put(do)
        else:
            do()

    def answer(self, msg, after=()):
        """Answers a question, once the frees in after have ended."""
        for free in after:
            free.done.wait()
        pending = self.pending_frees() if msg["op"] == "alloc" and not after else []
        try:
            answer = getattr(self, "ask_" + msg["op"])(msg)
        except Exception as err:  # noqa: BLE001: the asker is told
            answer = failure(err)
            if pending and msg["kind"] == "device" and answer["kind"] == "memory":  # This thread must keep opening gates.
                return threading.Thread(target=inference(self.answer), args=(msg, pending), daemon=True).start()
        self.freezer.freeze_new_modules()
        if answer is not None:
            self.send({"op": "reply", "q": msg["q"], **answer})

    def pending_frees(self):
        return [s.last_free for s in list(self.sessions.values()) if s.last_free and not s.last_free.done.is_set()]

    def ask_ping(self, msg):
        self.trimmer.trim_if_idle()
        return {"advanced": [s.id for s in list(self.sessions.values()) if s.markers.poll()]}

    def ask_open(self, msg):
        device = self.devices[msg["device"]]
        memory = device.memory(msg["listed_free"])
        if memory.get("total") and memory["free"] + memory["reserved"] < msg["min_free"]:
            raise driver.OutOfMemoryError(f"only {memory['free'] >> 20} MiB of {memory['total'] >> 20} MiB are free")
        if msg["staging"] and device.kind in ("cuda", "rocm") and not device.staging:
            device.staging = driver.create_staging(device.torch)
        self.apply_limit(device, opening=True)
        s = Session(self, msg["s"], device, msg)
        self.sessions[msg["s"]] = s
        if device.lane:
            device.lane.inbox.put(s.check_on_lane)
        return None if s.m or device.lane else {"fixed": 0}

    def ask_memory(self, msg):
        return self.sessions[msg["s"]].device.memory(msg["listed_free"])

    def ask_limit(self, msg):
        s = self.sessions[msg["s"]]
        s.limit = msg["limit"]
        self.apply_limit(s.device)
        return {}

    def apply_limit(self, device, opening=False):
        """PyTorch has one limit for all sessions on a device. It is the largest of theirs, and none while one opens."""
        if device.streams and device.kind != "xpu":
            total = device.streams.get_device_properties(device.torch).total_memory
            limits = [s.limit or total for s in self.sessions.values() if s.device is device]
            limit = total if opening else max(limits, default=total)
            device.streams.set_per_process_memory_fraction(min(1.0, limit / total), device.torch)

    def ask_close(self, msg):
        s = self.sessions.pop(msg["s"])
        self.apply_limit(s.device)

        def closed():
            for b in [b for b, buf in list(self.buffers.items()) if buf.session is s]:
                self.free(b)
            if s.m:
                s.m.empty_cache()
            self.send({"op": "reply", "q": msg["q"]})

        s.close(closed)

    def ask_stat(self, msg):
        s = self.sessions[msg["s"]]
        if not s.m:
            return {"allocated": 0, "peak": 0, "reserved": 0}
        d, m = s.device.torch, s.m
        return {"allocated": m.memory_allocated(d), "peak": m.max_memory_allocated(d), "reserved": m.memory_reserved(d)}

    def ask_reset_peak(self, msg):
        s = self.sessions[msg["s"]]
        if s.m:
            s.m.reset_peak_memory_stats(s.device.torch)
        return {}

    def ask_libraries(self, msg):
        return {"library": kernels.installed_libraries()}

    def ask_kernel(self, msg):
        kernel = kernels.load(msg["role"], msg["name"], self.sessions[msg["s"]].device.torch)
        return {"library": kernel.library, "row_alignment": kernel.row_alignment}

    def ask_compile(self, msg):
        s = self.sessions[msg["s"]]
        if "recorded" in msg["segment"]:
            s.programs[msg["p"]] = p = recorded.Program(msg["segment"], s.device)
            return {"temp": p.temp, "packed": p.packed, "flops": p.flops, "prepare_bytes": p.prepare_bytes, "prepare_flops": p.prepare_flops}
        s.programs[msg["p"]] = p = program.Program(msg["segment"], s.device)
        s.arena = max(s.arena, p.arena)
        return {"temp": p.temp, "packed": p.packed, "source": p.source if msg.get("source") else ""}

    def ask_alloc(self, msg):
        s, n = self.sessions[msg["s"]], msg["n"]
        if msg["kind"] == "device":
            if s.m:
                with s.m.stream(s.stream[0]):
                    flat = torch.empty(n, dtype=torch.uint8, device=s.device.torch)
                    s.follow(s.stream[1], s.stream[0])  # the compute stream may still use it, for something that is over for this thread
            else:
                flat = torch.empty(n, dtype=torch.uint8, device=s.device.torch)
            self.buffers[msg["b"]] = Buffer(s, flat)
            return {}
        if msg["map"] == "fd":
            try:
                m = mmap.mmap(msg["fd"], n)
            finally:
                os.close(msg["fd"])
        elif msg["map"] == "tag":
            m = mmap.mmap(-1, n, tagname=msg["name"])
        else:
            with open(msg["name"], "r+b") as f:
                m = mmap.mmap(f.fileno(), n)
        flat = torch.frombuffer(m, dtype=torch.uint8)
        pinned = msg["pin"] and driver.pin(flat, s.device.torch)
        self.buffers[msg["b"]] = Buffer(s, flat, True, pinned)
        return {"pinned": pinned}

    def free(self, b):
        buf = self.buffers.pop(b, None)
        if buf:
            self.unbind(buf)
        if buf and buf.session.m and not buf.session.closed:
            s = buf.session
            size = 0 if buf.host else buf.flat.numel()
            if size and not any(other.session is s and not other.host for other in list(self.buffers.values())):
                size = GIVEN_BACK  # After the last buffer, PyTorch's cache is returned however small the buffers were.
            s.last_free = frees.PendingFree(buf, size, len(s.stream))
            del buf
            s.submit({"free": s.last_free})

    def release(self, s, number):
        """Forgets a program, and its bindings to buffers."""
        p = s.programs.pop(number, None)
        if isinstance(p, program.Program):
            for buffer in list(self.buffers.values()):
                buffer.users.difference_update([user for user in list(buffer.users) if user[0] is p])
        elif p is not None:
            for key in list(p.bound):
                if buffer := self.buffers.get(key[0]):
                    buffer.users.discard((p, key))

    def do(self, s, cmd):
        if "d" in cmd and (target := self.buffers.get(cmd["d"][0])):
            target.session.mirror.note_write(cmd["d"][0])
        getattr(self, "do_" + cmd["op"])(s, cmd)

    def do_nothing(self, s, cmd):
        pass

    def do_fail(self, s, cmd):
        raise ValueError(cmd["err"])

    def do_copy(self, s, cmd):
        """PyTorch orders a copy with this thread's stream on each card that has an end of it (ATen/native/cuda/Copy.cu)."""
        (d, at), (f, start), n, q = cmd["d"], cmd["f"], cmd["n"], cmd["e"] & 1
        to, of = self.buffers[d], self.buffers[f]
        cards = {b.session.device for b in (to, of) if s.m and b.session.m and not b.host}
        away = [s.meet(card, q) for card in cards - {s.device}]
        apart = () if s.device in cards else away  # the queue's own stream would know nothing of it
        for stream in apart:
            s.follow(stream, s.stream[q])
        if s.m and to.host and of.host:  # the CPU copies at once, so the stream has to finish first
            finished = s.m.Event()
            finished.record(s.stream[q])
            finished.synchronize()
        if cards == {s.device} and of.host:
            s.upload(to.part(at, n), of.part(start, n), of, q)
        elif cards == {s.device} and s.device.staging and s.is_pageable(to):
            s.device.staging[q].download(to.part(at, n), of.part(start, n))
        else:
            to.part(at, n).copy_(of.part(start, n), non_blocking=bool(s.m))
        for stream in apart:
            s.follow(s.stream[q], stream)

    def do_pack(self, s, cmd):
        p, (d, at) = s.programs[cmd["p"]], cmd["d"]
        to, src = self.buffers[d].part(at, p.packed), self.buffers[cmd["f"]]
        plain, last_plain = [], None  # [to, from, bytes]: neighbours are copied together
        for i, ((shape, offset), (dtype, start, scale, input_scale)) in enumerate(zip(p.weights, cmd["w"])):
            if dtype is None:  # it is there
                continue
            n = program.math.prod(shape)
            raw = src.part(start, stored.size(dtype, n))
            size = n * p.dtypes[i].itemsize
            if stored.PACKED.get(dtype) == p.dtypes[i] and scale == 1:
                last, last_plain = plain[-1] if last_plain == i - 1 else None, i
                if last and offset - last[0] == start - last[1] and start >= last[1]:
                    last[2] = offset + size - last[0]
                else:
                    plain.append([offset, start, size])
                continue
            if raw.device != to.device:
                raw = s.upload(torch.empty_like(raw, device=to.device), raw, src, 1)
            if i in p.layouts:
                p.layouts[i].pack(to[offset:], raw, dtype, scale, input_scale)
                continue
            if i in p.codes:
                int8.pack(to[offset : offset + p.size(i)], raw, shape, dtype)
                continue
            p.kernels.get("dequantise", stored).expand(to[offset : offset + size].view(p.dtypes[i]), raw, dtype, scale)
        for offset, start, size in plain:
            s.upload(to[offset : offset + size], src.part(start, size), src, 1)
        if isinstance(p, recorded.Program):
            raw = None
            p.prepare(to, {i for i, w in enumerate(cmd["w"]) if w[0] is not None})

    def run_recorded(self, s, p, cmd, present):
        """Runs a recorded segment. Its values come from PyTorch's allocator, which therefore gets the scratch's memory.

        The scratch in shared memory of the CPU device is never touched, and so takes no RAM.
        """
        if s.empty is None:
            s.empty = torch.empty(0, dtype=torch.uint8, device=s.device.torch)
        empty = s.empty
        if cmd["t"] and not (scratch := self.buffers[cmd["t"]]).host and scratch.flat.numel():
            self.unbind(scratch)
            scratch.flat = empty
        places = zip(cmd["b"], [*p.input_bytes, p.output_bytes])
        bound = [self.buffers[b].part(at, n) if n else empty for (b, at), n in places]
        s.markers.activate(s.m)
        p.run(self.bind_weights(p, *cmd["w"]) if p.packed else p.view_weights(empty), bound, present)
        if all(b and not self.buffers[b].host for b, _ in cmd["b"]):
            s.mirror.note_run(cmd["b"], p.executable)

    def bind_weights(self, p, b, at):
        """Returns the views of a recorded segment's weights. They are kept until the buffer or the program is freed."""
        weights = p.bound.get((b, at))
        if weights is None:
            buffer = self.buffers[b]
            weights = p.bound[b, at] = p.view_weights(buffer.part(at, p.packed))
            buffer.users.add((p, (b, at)))
        return weights

    def do_run(self, s, cmd):
        p, present = s.programs[cmd["p"]], s.mirror.take(cmd["b"])
        if isinstance(p, recorded.Program):
            return self.run_recorded(s, p, cmd, present)
        key = (*cmd["w"], cmd["t"], *map(tuple, cmd["b"]))
        f = p.bound.get(key)
        if f is None or s.m and p.arena and self.buffers[cmd["t"]].flat.numel() < p.arena:
            f = self.bind(s, p, cmd, key)
        f()

    def bind(self, s, p, cmd, key):
        empty = torch.empty(0, dtype=torch.uint8, device=s.device.torch)
        weights = self.buffers[cmd["w"][0]].part(cmd["w"][1], p.packed) if p.packed else empty
        arena = empty
        if p.arena:
            scratch = self.buffers[cmd["t"]]
            if s.m and not (scratch.scratch and scratch.flat.numel() >= p.arena):
                self.shrink(s, scratch, p)
            arena = scratch.part(0, p.arena)
        bound = []
        for i, (b, at) in zip(p.inputs + p.constants + p.outputs, cmd["b"]):
            bound.append(self.buffers[b].part(at, p.values[i].bytes) if p.values[i].bytes else empty)
        if len(p.bound) >= KEPT:
            p.bound.clear()
        p.bound[key] = f = p.bind(weights, arena, bound)
        for buffer in self.bound_buffers(key):
            buffer.users.add((p, key))
        return f

    def bound_buffers(self, key):
        """Returns the live buffers that a binding's key names: the weights, and then scratch and values if it has them."""
        return [buffer for b in (key[0], *key[2:3], *(b for b, _ in key[3:])) if (buffer := self.buffers.get(b))]

    def unbind(self, buffer):
        """Drops the programs' views of a buffer. The other buffers forget these bindings too, or each prompt would leak some."""
        for p, key in list(buffer.users):
            p.bound.pop(key, None)
            for other in self.bound_buffers(key):
                other.users.discard((p, key))
        buffer.users.clear()

    def shrink(self, s, scratch, p):
        """A program's scratch is its arena and its temporaries: the latter's part goes back to PyTorch's allocator."""
        self.unbind(scratch)
        scratch.scratch = True
        scratch.flat = None  # the stream's order keeps it until what uses it has run
        scratch.flat = torch.empty(max(s.arena, p.arena), dtype=torch.uint8, device=s.device.torch)


def watch():
    """Ends the process when the agent is gone, whatever the rest is doing."""
    while sys.stdin.buffer.read(1 << 12):
        pass
    os._exit(0)


def main(config):
    if sys.platform == "linux":
        import ctypes
        import resource
        import signal

        resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
        ctypes.CDLL(None).prctl(1, signal.SIGKILL)  # PR_SET_PDEATHSIG
        if os.getppid() != config["parent"]:
            os._exit(0)
    if driver.system() != "windows":  # There a read of the standard input can block the loading of DLLs.
        threading.Thread(target=watch, daemon=True).start()
    if "fd" in config:
        conn = socket.socket(fileno=config["fd"])
    else:
        conn = socket.create_connection(("127.0.0.1", config["port"]), 10)
        conn.settimeout(None)
        conn.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        conn.sendall(bytes.fromhex(config["secret"]))
    with torch.inference_mode():
        Worker(conn, config).serve()
