# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0
"""One block of FLUX.1 on PyTorch's CPU kernels, as the other side of `make bench BENCHFLAGS='-only blocks'`.

The Go bench starts this program and talks to it in lines of JSON on stdin and stdout, so that rounds of both sides
alternate in one run and outputs are compared. It needs torch and numpy alone (`make bench-venv`). Requests, each answered by one line ({"error": text} if it failed):

  {"op": "load", "block": NAME, "dtype": "f32"|"bf16", "weights": FILE.safetensors, "inputs": {NAME: SHAPE},
   "outputs": [NAME], "heads": n}                         -> {"ok": true}
  {"op": "inputs", "dir": DIR}                            -> {"ok": true}; NAME.bin, raw little-endian f32
  {"op": "run", "times": 1}                               -> {"seconds": [s, ...]}
  {"op": "outputs", "dir": DIR}                           -> {"ok": true}; in the places of the inputs of these names
  {"op": "quit"}

Each block is written as its authors' class runs in eager PyTorch. Rotations and what the model makes once a forward
for all blocks are inputs (SiLU of the embedded noise level too, which costs next to nothing).
"""

import json
import math
import os
import struct
import sys
import time

import numpy as np
import torch
import torch.nn.functional as F

DTYPES = {"f32": torch.float32, "bf16": torch.bfloat16}
MAX_HEADER = 100 << 20


def weights(path, dtype):
    """All tensors of a bf16 file, by the name behind the block's number."""
    with open(path, "rb") as f:
        (length,) = struct.unpack("<Q", f.read(8))
        if length > MAX_HEADER:
            raise ValueError(f"{path}: header of {length} bytes")
        header = json.loads(f.read(length))
        out = {}
        for name, entry in header.items():
            if name == "__metadata__":
                continue
            begin, end = entry["data_offsets"]
            f.seek(8 + length + begin)
            out[name.split(".0.", 1)[1]] = torch.frombuffer(bytearray(f.read(end - begin)), dtype=torch.bfloat16).view(entry["shape"]).to(dtype)
        return out


class Blocks:
    """What blocks are made of, and the blocks; v are the inputs by name."""

    def __init__(self, w, heads):
        self.w, self.heads = w, heads

    def linear(self, name, x):
        return F.linear(x, self.w[name + ".weight"], self.w.get(name + ".bias"))

    def split(self, x):
        return x.unflatten(-1, (self.heads, -1)).transpose(1, 2)

    def rms(self, name, x):
        w = self.w[name]
        return F.rms_norm(x, w.shape, w, 1e-6)

    def rope(self, x, v, name="rope"):
        cos, sin = v[name + ".cos"], v[name + ".sin"]
        a, b = x.float().unflatten(-1, (-1, 2)).unbind(-1)
        return torch.stack((cos * a - sin * b, sin * a + cos * b), -1).flatten(-2).to(x.dtype)

    def attention(self, q, k, v):
        return F.scaled_dot_product_attention(q, k, v).transpose(1, 2).flatten(2)

    @staticmethod
    def layer_norm(x, shift, scale):
        return torch.addcmul(shift, F.layer_norm(x, x.shape[-1:], eps=1e-6), 1 + scale)

    def gelu_mlp(self, first, second, x):
        return self.linear(second, F.gelu(self.linear(first, x), approximate="tanh"))

    def flux_double(self, v):
        order = "txt", "img"  # in the attention
        x, vec = {name: v[name] for name in order}, F.silu(v["vec"])
        mods = {name: self.linear(f"{name}_mod.lin", vec)[:, None].chunk(6, -1) for name in order}
        q, k, value = [], [], []
        for name in order:
            a, b, c = self.linear(f"{name}_attn.qkv", self.layer_norm(x[name], *mods[name][:2])).chunk(3, -1)
            q.append(self.rms(f"{name}_attn.norm.query_norm.scale", self.split(a)))
            k.append(self.rms(f"{name}_attn.norm.key_norm.scale", self.split(b)))
            value.append(self.split(c))
        made = self.attention(self.rope(torch.cat(q, 2), v), self.rope(torch.cat(k, 2), v), torch.cat(value, 2))
        for name, a in zip(order, made.split([x[name].shape[1] for name in order], 1)):
            m = mods[name]
            y = x[name] + m[2] * self.linear(f"{name}_attn.proj", a)
            x[name] = y + m[5] * self.gelu_mlp(f"{name}_mlp.0", f"{name}_mlp.2", self.layer_norm(y, m[3], m[4]))
        return x["img"], x["txt"]

    def flux_single(self, v):
        x = v["joint"]
        shift, scale, gate = self.linear("modulation.lin", F.silu(v["vec"]))[:, None].chunk(3, -1)
        d = x.shape[-1]
        q, k, value, wide = self.linear("linear1", self.layer_norm(x, shift, scale)).split((d, d, d, self.w["linear1.weight"].shape[0] - 3 * d), -1)
        q, k = self.rms("norm.query_norm.scale", self.split(q)), self.rms("norm.key_norm.scale", self.split(k))
        a = self.attention(self.rope(q, v), self.rope(k, v), self.split(value))
        return (x + gate * self.linear("linear2", torch.cat((a, F.gelu(wide, approximate="tanh")), -1)),)


class Side:
    def __init__(self, r):
        self.dtype, self.shapes, self.names = DTYPES[r["dtype"]], r["inputs"], r["outputs"]
        self.forward = getattr(Blocks(weights(r["weights"], self.dtype), r["heads"]), r["block"])
        self.given, self.made = {}, ()

    def read(self, folder):
        for name, shape in self.shapes.items():
            flat = np.fromfile(os.path.join(folder, name + ".bin"), dtype="<f4")
            if flat.size != math.prod(shape):
                raise ValueError(f"{folder}/{name}.bin holds {flat.size} numbers, want {shape}")
            value = torch.from_numpy(flat.reshape(shape))
            self.given[name] = value if "rope" in name or "places" in name else value.to(self.dtype)

    def run(self, times):
        seconds = []
        for _ in range(times):
            begin = time.perf_counter()
            self.made = self.forward(self.given)
            seconds.append(time.perf_counter() - begin)
        return seconds

    def write(self, folder):
        for name, value in zip(self.names, self.made):
            value.float().numpy().astype("<f4").tofile(os.path.join(folder, name + ".bin"))


def answer(request, sides):
    op = request["op"]
    if op == "load":
        sides[:] = []  # frees the previous one first
        sides.append(Side(request))
    elif op == "run":
        return {"seconds": sides[0].run(request.get("times", 1))}
    elif op == "inputs":
        sides[0].read(request["dir"])
    elif op == "outputs":
        sides[0].write(request["dir"])
    else:
        raise ValueError(f"there is no op {op!r}")
    return {"ok": True}


def main():
    torch.set_num_threads(int(sys.argv[1]))
    torch.set_num_interop_threads(1)
    print(json.dumps({"ready": True, "torch": torch.__version__, "cpu": torch.backends.cpu.get_cpu_capability()}), flush=True)
    sides = []
    with torch.inference_mode():
        for line in sys.stdin:
            try:
                request = json.loads(line)
                if request.get("op") == "quit":
                    break
                reply = answer(request, sides)
            except Exception as e:  # whatever it is, the other side must hear it
                reply = {"error": f"{type(e).__name__}: {e}"}
            print(json.dumps(reply), flush=True)


if __name__ == "__main__":
    main()
