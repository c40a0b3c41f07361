# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0
"""A segment (model/graph.Segment) as straight-line Python.

compile() writes the source of one function: its outer half makes every view of bound memory once per binding, its inner
half is one PyTorch call per step. Values whose operation has no out= form rest in tensors of PyTorch's allocator as long
as they are used ("temporaries"); everything else lies in the arena, where its place says. The names in that source are
numbers; nothing that came over the wire is pasted into it but numbers that were checked.
"""

import functools
import math

import torch
import torch.nn.functional as F

import attention
import emulation
import int8
import kernels
import linear
import norms
import pixels
import state_codec
import state_fused
import stored

DTYPES = {"F32": torch.float32, "BF16": torch.bfloat16, "F16": torch.float16}
ALIGN = 256  # of weights; products may choose their algorithm by it
INPUT, OUTPUT = 1, 3  # values of graph.Space
FEW, TILE = 4, 32  # fewer rows at the end of a tile of queries are another kernel's on the CPU


def product(x, w, emulated=False):
    """x·wᵀ in float32, not rounded."""
    if x.dtype == torch.float32:
        return torch.mm(x, w.t())
    if x.is_cuda and WIDE and not emulated:
        return torch.mm(x, w.t(), out_dtype=torch.float32)
    return torch.mm(x.to(torch.float32), w.t().to(torch.float32))


WIDE = tuple(int(n) for n in torch.__version__.split(".")[:2]) >= ((2, 10) if torch.version.hip else (2, 9))  # mm has out_dtype
TOOLS = {
    "product": product, "int8_linear": int8.linear, "conv3x3": pixels.conv3x3, "pack_rgb": pixels.pack_rgb,
    "emulated_linear": emulation.linear, "attend_in_parts": attention.attend_in_parts, "rotation_table": norms.rotation_table,
    "torch": torch, "addmm": torch.addmm, "mm": torch.mm, "layer_norm": F.layer_norm,
    "rms_norm": F.rms_norm, "sdpa": F.scaled_dot_product_attention, "mul": torch.mul, "add": torch.add,
    "addcmul": torch.addcmul, "gelu": torch._C._nn.gelu, "silu": torch._C._nn.silu, "complex": torch.complex,
    "as_complex": torch.view_as_complex, "f32": torch.float32, "cat": torch.cat, "pad": F.pad, "stack": torch.stack,
}  # fmt: skip


def up(n, to=ALIGN):
    return -(-n // to) * to


@functools.lru_cache(128)
def compile_source(source):
    """Returns the code of a segment. Each run compiles its segments again, and they rarely differ from the last run's."""
    return compile(source, "<segment>", "exec")


def clean(st):
    """A step with nothing but numbers in it."""
    out = {k: [int(n) for n in st.get(k) or []] for k in ("in", "out", "w")}
    if not st["op"].replace("_", "").isalnum():
        raise ValueError("invalid operation name")
    return {**out, "int8": int(st.get("int8") or 0), "op": st["op"], "a": st.get("a") or {}, "view": bool(st.get("view")), "inplace": [bool(b) for b in st.get("inplace") or []]}


class Value:
    def __init__(self, j):
        self.shape = [int(n) for n in j["s"]]
        self.dtype = DTYPES[j["d"]]
        self.space, self.index, self.offset = (int(n) for n in j["p"])
        self.strides = [int(n) for n in j["t"]]
        if len(self.strides) != len(self.shape) or min(self.shape + self.strides + [self.offset], default=0) < 0:
            raise ValueError("invalid shape, strides or offset of a value")
        self.elements = math.prod(self.shape)
        self.bytes = self.elements * self.dtype.itemsize
        self.extent = 0  # bytes from its first element to the end of its last
        if self.elements:
            self.extent = (1 + sum((n - 1) * s for n, s in zip(self.shape, self.strides))) * self.dtype.itemsize
        self.temporary = False

    def rows(self):
        """Shape and strides as a matrix of rows, or None where the rows are not a fixed step apart."""
        n, step = 1, None
        for d in range(len(self.shape) - 2, -1, -1):
            if self.shape[d] == 1:
                continue
            if step is None:
                step = self.strides[d]
            elif self.strides[d] != step * n:
                return None
            n *= self.shape[d]
        k = self.shape[-1]
        return ((n, k), (k if step is None else step, 1))


class Block:
    """The layout of a segment's packed weights."""

    def __init__(self, seg, device):
        self.device = device
        self.compute = DTYPES[seg["compute"]]
        self.kernels = kernels.load_set(seg.get("kernels", ""), device.torch)
        self.dtypes = [stored.PACKED[name] for name in seg["dtypes"]]  # by weight
        self.codes = {i: int(n) for i, n in enumerate(seg["codes"]) if n}  # weights of int8 codes: their group
        self.layouts = {  # of weights that a fused kernel multiplies
            i: linear.Layout(role, *(int(n) for n in seg["weights"][i]), self.codes.get(i, 0)) for i, role in enumerate(seg.get("roles", [])) if role
        }
        self.weights, at = [], 0  # (shape, offset)
        for i, w in enumerate(seg["weights"]):
            shape = [int(n) for n in w]
            self.weights.append((shape, at))
            at = up(at + self.size(i))
        self.packed = at

    def size(self, i):
        """Bytes of a packed weight."""
        shape = self.weights[i][0]
        if i in self.layouts:
            return self.layouts[i].size()
        return int8.size(shape) if i in self.codes else math.prod(shape) * self.dtypes[i].itemsize

    def weight(self, packed, i):
        """Returns the view of a weight in a flat uint8 tensor."""
        shape, at = self.weights[i]
        if i in self.layouts:
            return self.layouts[i].view(packed[at:])
        if i in self.codes:
            return int8.view(packed[at : at + self.size(i)], shape)
        return packed[at : at + self.size(i)].view(self.dtypes[i]).view(shape)


class Program(Block):
    def __init__(self, seg, device):
        super().__init__(seg, device)
        self.products = device.product_dtype(self.compute)
        self.values = [Value(v) for v in seg["values"]]
        self.inputs, self.constants, self.outputs = seg["inputs"], seg["constants"], seg["outputs"]
        self.arena = int(seg["arena"])
        self.steps = [clean(st) for st in seg["steps"]]
        self.bound = {}  # functions that bind() has returned, by the buffers of a run
        self.keep = bool(seg["kept"])
        self.pre, self.run, self.names, self.memo = [], [], 0, {}
        self.live, self.peak = {}, 0  # temporaries by id: bytes
        self.codecs = {}  # of the steps that code a state, by their names in the source
        self.use = {}  # the last step that names a value
        for i, st in enumerate(self.steps):
            for v in st["in"] + st["out"]:
                self.use[v] = i
        self.users = {}
        for st in self.steps:
            for v in st["in"]:
                self.users.setdefault(v, []).append(st)
        for i, st in enumerate(self.steps):
            self.step(i, st)
        self.temp = up(self.peak, 512)
        self.source = self.text()
        scope = dict(TOOLS, **self.codecs)
        scope.update({f"linear{i}": self.kernels[layout.role] for i, layout in self.layouts.items()})
        if "attention" in self.kernels:
            scope["int8_attention"] = self.kernels["attention"].attend
        if "norm" in self.kernels:
            scope.update(self.kernels["norm"].functions)
        exec(compile_source(self.source), scope)  # noqa: S102: our own text
        self.make = scope["bind"]

    def text(self):
        used = sorted({v for st in self.steps for v in st["in"] + st["out"] if not self.values[v].temporary})
        lines = ["def bind(V, W, device):"]
        lines += [f" v{v} = V({v})" for v in used if self.values[v].elements]
        lines += [f" w{i} = W({i})" for i in range(len(self.weights))]
        lines += [" " + s for s in self.pre]
        lines += [" def run():"] + ["  " + s for s in self.run] + ["  return", " return run"]
        return "\n".join(lines)

    def bind(self, weights, arena, bound):
        """The function that runs the segment on these flat uint8 tensors."""
        spaces = {0: [arena], 1: bound[: len(self.inputs)]}
        spaces[2] = bound[len(self.inputs) : len(self.inputs) + len(self.constants)]
        spaces[3] = bound[len(self.inputs) + len(self.constants) :]

        def view(i):
            v = self.values[i]
            flat = spaces[v.space][v.index if v.space else 0]
            part = flat[v.offset : v.offset + v.extent].view(v.dtype)
            return torch.as_strided(part, v.shape, v.strides, part.storage_offset())

        return self.make(view, lambda i: self.weight(weights, i), self.device.torch)

    # What follows writes source.

    def name(self, i):
        return f"t{i}" if self.values[i].temporary else f"v{i}"

    def emit(self, line):
        self.run.append(line)

    def derive(self, i, form):
        """An expression made of a value: once per binding for what is placed, once per run for a temporary."""
        text = form.replace("@", self.name(i))
        return text if self.values[i].temporary else self.fixed(text)

    def fixed(self, text):
        if text not in self.memo:
            self.names += 1
            self.memo[text] = f"p{self.names}"
            self.pre.append(f"p{self.names} = {text}")
        return self.memo[text]

    def strided(self, i, shape, strides):
        return self.derive(i, f"torch.as_strided(@, {tuple(shape)}, {tuple(strides)}, @.storage_offset())")

    def spend(self, i, n):
        """Counts n bytes that step i takes beside the temporaries that live then."""
        self.peak = max(self.peak, sum(self.live.values()) + n)

    def loose(self, i):
        """Whether a value may rest outside its place: nobody finds it there by the places of others."""
        if self.keep or i in self.outputs:
            return False
        for st in self.users.get(i, []):
            at = st["in"].index(i)
            if st["op"] == "concat" and (st["view"] or st["inplace"][at]):
                return False
            if st["view"] and not all(self.loose(o) for o in st["out"]):
                return False
        return True

    def result(self, i, out, expr, extra=0):
        """Gives a value that PyTorch allocates its home."""
        v = self.values[out]
        if self.loose(out):
            v.temporary = True
            self.spend(i, up(v.bytes, 512) + extra)
            self.live[out] = up(v.bytes, 512)
            self.emit(f"t{out} = {expr}")
        else:
            self.spend(i, up(v.bytes, 512) + extra)
            self.emit(f"v{out}.copy_({expr})")

    def step(self, i, st):
        op, ins, outs = st["op"], st["in"], st["out"]
        if st["view"]:
            self.views(st)
        elif any(self.values[o].elements for o in outs):
            getattr(self, "op_" + op, self.unknown)(i, st, st["a"], *([ins, outs] if op in ("concat", "split") else [*ins, *outs]))
            if st["a"].get("saturate"):
                self.emit(f"{self.name(outs[0])}.nan_to_num_()")
        self.live = {v: n for v, n in self.live.items() if v not in self.use or self.last(v) > i}
        names = [f"t{v}" for v in sorted({*ins, *outs}) if self.values[v].temporary and self.use[v] <= i]
        if names:
            self.emit("del " + ", ".join(names))

    def last(self, i):
        """The last step that touches a value's memory, by its own name or by those of its views."""
        views = [o for st in self.users.get(i, []) if st["view"] for o in st["out"]]
        return max([self.use[i]] + [self.last(o) for o in views])

    def unknown(self, i, st, *_):
        raise ValueError(f"operation {st['op']} is not in the torch worker's op set")

    def views(self, st):
        src = st["in"][0]
        if st["op"] == "concat" or not self.values[src].temporary:
            return
        at = 0
        for o in st["out"]:
            v = self.values[o]
            v.temporary = True
            if st["op"] == "split":
                axis = int(st["a"].get("axis", 0))
                self.emit(f"t{o} = t{src}.narrow({axis}, {at}, {v.shape[axis]})")
                at += v.shape[axis]
            else:
                self.emit(f"t{o} = t{src}.reshape({tuple(v.shape)})")

    def op_linear(self, i, st, a, x, out):
        vo, w = self.values[out], st["w"]
        if w[0] in self.layouts:
            self.fused_linear(i, w, x, out)
            return
        if st["int8"]:
            self.int8_linear(i, st, x, out)
            return
        if self.products != self.compute:
            self.emulated_linear(i, w, x, out)
            return
        call = f"addmm(w{w[1]}, " if len(w) > 1 else "mm("
        rows = vo.elements // vo.shape[-1]
        if vo.dtype == torch.float32 and (more := self.lacking(rows, vo.shape[-1])):
            call += f"{self.padded(i, x, more, vo.shape[-1])}, {self.fixed(f'w{w[0]}.t()')}"
            self.result(i, out, f"{call}).narrow(0, 0, {rows}).view({tuple(vo.shape)})")
            return
        call += f"{self.matrix(i, x)}, {self.fixed(f'w{w[0]}.t()')}"
        if vo.rows():
            self.emit(f"{call}, out={self.strided(out, *vo.rows())})")
        else:
            self.result(i, out, f"{call}).view({tuple(vo.shape)})")

    def emulated_linear(self, i, w, x, out):
        """A linear layer on a GPU that cannot multiply the compute dtype."""
        vx, vo = self.values[x], self.values[out]
        shape = (vo.elements // vo.shape[-1], vo.shape[-1])
        extra = emulation.plan_linear(shape[0], vx.shape[-1], shape[1], self.products)[2] + (0 if vx.rows() else up(vx.bytes, 512))
        call = f"emulated_linear({self.matrix(i, x)}, w{w[0]}, {f'w{w[1]}' if len(w) > 1 else None}"
        if vo.rows():
            self.spend(i, extra)
            self.emit(f"{call}, {self.strided(out, *vo.rows())}, {self.products})")
        else:
            self.result(i, out, f"{call}, torch.empty({shape}, dtype={vo.dtype}, device=device), {self.products}).view({tuple(vo.shape)})", extra)

    def fused_linear(self, i, w, x, out):
        """Emits a linear layer whose kernel multiplies the stored codes. The result stays where the kernel put it, if it can."""
        vx, vo, layout = self.values[x], self.values[out], self.layouts[w[0]]
        kernel, size = self.kernels[layout.role], vo.dtype.itemsize
        given = vo.elements // layout.features
        rows = max(kernel.min_rows, given + self.lacking(given, layout.group or layout.padded_features))
        result = up(kernel.result_rows(rows) * layout.padded_features * size, 512)
        extra = kernel.temporary(layout, rows, size) + linear.SMALL_TENSORS + layout.padded_features * size
        if not vx.rows() or rows > given or vx.rows()[1][0] != layout.columns:  # copied, and twice if it is no matrix
            extra += (1 if vx.rows() else 2) * up(rows * layout.columns * size, 512)
        call = f"linear{w[0]}({self.matrix(i, x)}, w{w[0]}, {f'w{w[1]}' if len(w) > 1 else None}, {rows}).view({tuple(vo.shape)})"
        self.spend(i, result + extra)
        if layout.padded_features > layout.features:  # later steps expect rows without gaps
            self.emit(f"v{out}.copy_({call})")
            return
        self.result(i, out, call)
        if vo.temporary:
            self.live[out] = result

    def few(self, rows):
        """Whether the CPU would compute them in another way than as a part of more, by which members share tokens."""
        return self.device.torch.type == "cpu" and 0 < rows < FEW

    def lacking(self, rows, features):
        """How many rows a product in float32 lacks to be computed as a part of more. MKL deals few features out to its
        threads in another way where there are fewer rows than these."""
        threads, least = self.device.threads, FEW
        if threads > 1 and features < 12 * threads:
            least = max(features, 4 * threads)
        return max(0, least - rows) if self.device.torch.type == "cpu" and rows else 0

    def padded(self, i, x, more, features):
        """A value as a matrix with so many rows more, for a product that has these features."""
        columns = self.values[x].shape[-1]
        rows = self.values[x].elements // columns + more
        self.spend(i, 2 * up(4 * rows * (columns + features), 512))
        return f"pad({self.matrix(i, x)}, (0, 0, 0, {more}))"

    def int8_linear(self, i, st, x, out):
        vo, w = self.values[out], st["w"]
        shape = self.weights[w[0]][0]
        rows, bias = vo.elements // shape[0], f"w{w[1]}" if len(w) > 1 else "None"
        matrix, extra = self.matrix(i, x), up(int8.temporary(self.device.torch, rows, shape), 512)
        self.spend(i, up(self.values[x].bytes, 512) + extra)
        if vo.rows():
            self.emit(f"int8_linear({matrix}, w{w[0]}, {bias}, {st['int8']}, {self.strided(out, *vo.rows())})")
            return
        self.emit(f"a = torch.empty({(rows, shape[0])}, dtype=v{out}.dtype, device=device)")
        self.emit(f"int8_linear({matrix}, w{w[0]}, {bias}, {st['int8']}, a); v{out}.copy_(a.view({tuple(vo.shape)})); del a")
        self.spend(i, up(vo.bytes, 512) + up(self.values[x].bytes, 512) + extra)

    def matrix(self, i, x):
        """A value as a matrix of rows; a copy where they are not a fixed step apart."""
        v = self.values[x]
        if v.rows() and not v.temporary:
            return self.strided(x, *v.rows())
        self.spend(i, 0 if v.rows() else up(v.bytes, 512))
        return f"{self.name(x)}.reshape({(v.elements // v.shape[-1], v.shape[-1])})"

    def op_low_rank(self, i, st, a, x, strength, out):
        v, ranks = self.values[out], [int(n) for n in a["ranks"]]
        rows, columns = v.elements // v.shape[-1], sum(ranks)
        self.spend(i, up(4 * rows * columns, 512) + up(4 * self.values[x].elements, 512) + 1024)
        by = self.fixed(f"torch.tensor({[l for l, n in enumerate(ranks) for _ in range(n)]}, device=device)")
        part = self.derive(out, f"@.narrow(-1, 0, {columns})")
        shape = (*v.shape[:-1], columns)
        self.emit(f"{part}.copy_(({self.product(i, x, st['w'][0])} * {self.name(strength)}[{by}]).view({shape}))")
        if v.shape[-1] > columns:
            self.emit(f"{self.derive(out, f'@.narrow(-1, {columns}, {len(ranks)})')}.copy_({self.name(strength)})")

    def product(self, i, x, w):
        """A product in float32, not rounded."""
        rows, features = self.values[x].elements // self.values[x].shape[-1], self.weights[w][0][0]
        more = self.lacking(rows, features)
        if not more:
            return f"product({self.matrix(i, x)}, w{w}, {self.products != self.compute})"
        return f"product({self.padded(i, x, more, features)}, w{w}).narrow(0, 0, {rows})"

    def op_low_rank_add(self, i, st, a, y, t, out):
        vy, vo, w = self.values[y], self.values[out], st["w"][0]
        if (vy.space, vy.index, vy.offset) != (vo.space, vo.index, vo.offset) or vy.temporary:
            self.emit(f"v{out}.copy_({self.name(y)})")
        part = self.derive(out, f"@.narrow(-1, {int(a.get('first', 0))}, {self.weights[w][0][0]})")
        if vo.rows():
            (n, _), strides = vo.rows()
            part = self.fixed(f"torch.as_strided({part}, {(n, self.weights[w][0][0])}, {strides}, {part}.storage_offset())")
            if vo.dtype == torch.float32 and (more := self.lacking(n, self.weights[w][0][0])):
                x = self.padded(i, t, more, self.weights[w][0][0])
                self.emit(f"{part}.copy_(addmm(pad({part}, (0, 0, 0, {more})), {x}, {self.fixed(f'w{w}.t()')}).narrow(0, 0, {n}))")
            else:
                self.emit(f"addmm({part}, {self.matrix(i, t)}, {self.fixed(f'w{w}.t()')}, out={part})")
        else:
            self.spend(i, 3 * up(4 * vo.elements, 512))
            self.emit(f"{part}.copy_({self.product(i, t, w)}.view({part}.shape) + {part})")

    def op_attention(self, i, st, a, q, k, v, *rest):
        mask, out = (rest[0] if len(rest) == 2 else None), rest[-1]
        heads = [self.derive(x, "@.transpose(1, 2)") for x in (q, k, v)]
        vq, keys = self.values[q], self.values[k].shape[1]
        b, s, h, _ = vq.shape
        extra, given = 4 * b * h * s, "None"
        masked, scale = mask is not None and self.values[mask].elements > 0, float(a.get("scale", 0))
        if (kernel := self.kernels.get("attention")) and kernel.supports(vq.shape[-1], masked):
            self.spend(i, kernel.temporary_bytes(vq.shape, keys, vq.dtype))
            self.emit(f"v{out}.copy_(int8_attention({', '.join(heads)}, scale={scale!r}).transpose(1, 2))")
            return
        is_math = self.device.attention(self.compute, vq.shape[-1], masked) == "math"
        if is_math or self.products != self.compute:
            parts = attention.plan_parts(vq.shape, keys, self.products, is_math)
            self.spend(i, parts.temporary_bytes + (2 * up(self.products.itemsize * self.values[mask].elements, 512) if masked else 0))
            operands = [*heads, self.name(mask) if masked else "None", self.derive(out, "@.transpose(1, 2)")]
            self.emit(f"attend_in_parts({', '.join(operands)}, {scale!r}, {parts.heads}, {parts.rows}, {self.products})")
            return
        if masked:
            m = self.values[mask]
            extra += up(m.bytes, 512)
            least = torch.finfo(m.dtype).min  # a sum of scores is finite
            given = f"{self.name(mask)}.clamp(min={least!r}).unsqueeze(1)"
        after = ""
        alone = self.device.torch.type == "cpu" and b * h == 1 and s <= TILE  # a single tile would have all threads
        if alone or self.few(s % TILE):
            more = TILE + FEW - s if alone else FEW - s % TILE
            heads[0], after = f"pad({heads[0]}, (0, 0, 0, {more}))", f".narrow(2, 0, {s})"
            if given != "None" and self.values[mask].shape[1] == s:
                given = f"pad({given}, (0, 0, 0, {more}))"
            extra += up(2 * (vq.bytes + more * h * vq.shape[-1] * vq.dtype.itemsize), 512)
        call = f"sdpa({', '.join(heads)}, {given}, 0.0, False, scale={scale!r}){after}.transpose(1, 2)"
        self.result(i, out, call, up(extra, 512))

    def norm(self, i, call, x, out, stats, extra=0):
        v = self.values[x]
        row = v.shape[-1]
        extra += stats * 4 * (v.elements // row)
        if v.rows() is None or v.rows()[1][0] != row:
            extra += v.bytes  # made contiguous
        self.result(i, out, call, up(extra, 512))

    def op_layer_norm(self, i, st, a, x, out):
        w = [f"w{n}" for n in st["w"]] + ["None", "None"]
        self.norm(i, f"layer_norm({self.name(x)}, {(self.values[x].shape[-1],)}, {w[0]}, {w[1]}, {float(a.get('eps', 0))!r})", x, out, 2)

    def op_rms_norm(self, i, st, a, x, out):
        w = f"w{st['w'][0]}" if st["w"] else "None"
        if a.get("plus1"):
            v = self.values[x]
            self.emit(f"v{out}.copy_(rms_norm({self.name(x)}.to(f32), {(v.shape[-1],)}, {w}.to(f32) + 1, {float(a.get('eps', 0))!r}))")
            self.spend(i, 3 * up(4 * v.elements, 512) + 2 * up(4 * v.shape[-1], 512))
            return
        unfused = norms.rms_norm_temporary_bytes(self.device.kind, self.values[x].elements)
        self.norm(i, f"rms_norm({self.name(x)}, {(self.values[x].shape[-1],)}, {w}, {float(a.get('eps', 0))!r})", x, out, 1, unfused)

    def fused_norm(self, i, call, x, out, extra=0):
        self.norm(i, call, x, out, 0, extra + self.kernels["norm"].temporary_bytes * self.values[x].elements)

    def op_adaln(self, i, st, a, x, scale, shift, out):
        vectors = [self.derive(v, "@.unsqueeze(1)") for v in (scale, shift)]
        copies = 2 * up(self.values[scale].bytes, 512)  # made contiguous
        call = f"{'adaln' if st['op'] == 'adaln' else 'rms_adaln'}({self.name(x)}, {', '.join(vectors)}, {float(a['eps'])!r})"
        self.fused_norm(i, call, x, out, copies)

    op_rms_adaln = op_adaln

    def op_rms_rope(self, i, st, a, x, cos, sin, out):
        name = "rms_rope_split_half1" if a.get("halves") else "rms_rope1"
        self.fused_norm(i, f"{name}({self.name(x)}, {self.rotation(i, cos, sin)}, w{st['w'][0]}, {float(a['eps'])!r})", x, out)

    def rotation(self, i, cos, sin):
        """Returns the name of the fused kernels' rotation table, which is built once in each run."""
        table = f"r{cos}_{sin}"
        if table not in self.memo:
            self.memo[table] = table
            self.emit(f"{table} = rotation_table({self.name(cos)}, {self.name(sin)})")
            self.live[table] = up(4 * self.values[cos].bytes, 512)
            self.spend(i, up(self.values[sin].bytes, 512))
        return table

    def op_modulate(self, i, st, a, x, scale, shift, out):
        b = self.derive(shift, "@.unsqueeze(1)")
        self.emit(f"addcmul({b}, {self.name(x)}, add({self.name(scale)}, 1).unsqueeze(1), out=v{out})")
        self.spend(i, up(self.values[scale].bytes, 512))

    def op_gated_add(self, i, st, a, x, gate, y, out):
        g = self.derive(gate, "@.unsqueeze(1)")
        if a.get("fused"):
            self.emit(f"addcmul({self.name(x)}, {g}, {self.name(y)}, out=v{out})")
            return
        self.spend(i, up(self.values[y].bytes, 512))
        self.emit(f"add({self.name(x)}, mul({self.name(y)}, {g}), out=v{out})")

    def op_rope(self, i, st, a, x, cos, sin, out):
        v, o = self.values[x], self.values[out]
        if "norm" in self.kernels and v.dtype != torch.float32:
            name = "apply_rope_split_half1" if a.get("halves") else "apply_rope1"
            self.fused_norm(i, f"{name}({self.name(x)}, {self.rotation(i, cos, sin)})", x, out)
            return
        b, s, h, d = v.shape
        split = f"({b}, {s}, {h}, {d // 2}, 2)"
        self.spend(i, up(4 * v.elements, 512) * (1 if self.device.complex else 3) + up(4 * s * d, 512))
        if a.get("halves"):
            self.spend(i, 4 * up(4 * v.elements, 512))
            self.emit(f"e, g = {self.name(x)}.to(f32).split({d // 2}, -1)")
            self.emit(f"c, n = {self.name(cos)}.unsqueeze(1), {self.name(sin)}.unsqueeze(1)")
            self.emit(f"v{out}.copy_(cat((e * c - g * n, e * n + g * c), -1)); del e, g, c, n")
            return
        if not self.device.complex:
            self.emit(f"f = {self.name(x)}.to(f32).reshape{split}")
            self.emit(f"c, n = {self.name(cos)}.unsqueeze(1), {self.name(sin)}.unsqueeze(1)")
            self.emit("e, g = f[..., 0], f[..., 1]")
            self.emit(f"v{out}.copy_(stack((e * c - g * n, e * n + g * c), -1).reshape({tuple(o.shape)})); del f, c, n, e, g")
            return
        table = f"c{cos}_{sin}"
        if table not in self.memo:
            self.memo[table] = table
            self.emit(f"{table} = complex({self.name(cos)}, {self.name(sin)}).unsqueeze(1)")
            self.live[table] = up(4 * s * d, 512)
        steps = [t.strides[axis] for t in (v, o) for axis in range(3) if t.shape[axis] > 1]
        if v.dtype == torch.float32 and not v.temporary and not any(n % 2 for n in [v.offset // 4, o.offset // 4, *steps]):
            views = [self.derive(t, f"as_complex(@.view{split})") for t in (x, out)]
            self.emit(f"mul({views[0]}, {table}, out={views[1]})")
            return
        self.emit(f"f = {self.name(x)}.to(f32, memory_format=torch.contiguous_format, copy=True)")
        self.emit(f"as_complex(f.view{split}).mul_({table})")
        self.emit(f"v{out}.copy_(f); del f")

    def op_timestep_embedding(self, i, st, a, v, f, out):
        self.emit(f"a = {self.name(v)}.to(f32).unsqueeze(1) * {self.name(f)}")
        self.emit(f"v{out}.copy_(cat((a.cos(), a.sin()), -1)); del a")
        self.spend(i, up(2 * self.values[out].bytes, 512))

    def op_patchify(self, i, st, a, x, out):
        (b, c, h, w), (p, q) = self.values[x].shape, a["patch"]
        rows, cols = -(-h // p), -(-w // q)
        text = self.name(x)
        if rows * p != h:
            text = f"cat(({text}, {text}[:, :, : {rows * p - h}]), 2)"
        if cols * q != w:
            self.emit(f"a = {text}")
            text = f"cat((a, a[..., : {cols * q - w}]), 3)"
        self.emit(f"a = {text}.reshape({b}, {c}, {rows}, {p}, {cols}, {q})")
        self.emit(f"v{out}.copy_(a.permute(0, 2, 4, 1, 3, 5).reshape({b}, {rows * cols}, {c * p * q})); del a")
        self.spend(i, up(3 * self.values[out].bytes, 512))

    def op_unpatchify(self, i, st, a, x, out):
        (b, c, h, w), (p, q) = self.values[out].shape, a["patch"]
        rows, cols = -(-h // p), -(-w // q)
        self.emit(f"a = {self.name(x)}.reshape({b}, {rows}, {cols}, {c}, {p}, {q}).permute(0, 3, 1, 4, 2, 5)")
        self.emit(f"v{out}.copy_(a.reshape({b}, {c}, {rows * p}, {cols * q})[:, :, :{h}, :{w}]); del a")
        self.spend(i, up(2 * self.values[x].bytes, 512))

    def op_conv3x3(self, i, st, a, x, out):
        w, rules = [f"w{n}" for n in st["w"]] + ["None"], self.device.rules
        strips = pixels.plan_strips(self.values[x].shape, self.values[out].shape, self.compute, self.device.torch, rules)
        self.emit(f"conv3x3({self.name(x)}, {w[0]}, {w[1]}, v{out}, {strips.rows}, {strips.via}, {rules.uses_library})")
        self.spend(i, strips.temporary_bytes)

    def op_pack_rgb(self, i, st, a, x, out):
        self.emit(f"pack_rgb({self.name(x)}, v{out})")
        self.spend(i, up(4 * math.prod(self.values[x].shape[1:]), 512))

    def codec(self, i, a, state, codes):
        """Returns the name of the codec for step i, and accounts its memory."""
        v, bits = self.values[state], int(a.get("bits", 0))
        batch, rows, width = v.shape
        if kernel := self.kernels.get("state"):
            dtype = v.dtype if self.steps[i]["op"] == "state_encode" else self.compute
            codec = state_fused.FusedCodec(width, bits, self.device.torch, kernel, dtype)
        else:
            codec = state_codec.Codec(width, bits, self.device.torch)
        if self.values[codes].shape != (shape := [batch, state_codec.count_tiles(rows), codec.words]):
            raise ValueError(f"the codes of a state {v.shape} in {bits} bits have the shape {shape}, not {self.values[codes].shape}")
        self.spend(i, up(codec.temporary_bytes(rows), 512))
        self.codecs[f"codec{i}"] = codec
        return f"codec{i}"

    def op_state_encode(self, i, st, a, x, copy, out):
        self.emit(f"{self.codec(i, a, x, out)}.encode({self.name(x)}, {self.name(copy)}, v{out})")

    def op_state_decode(self, i, st, a, codes, copy, out):
        self.emit(f"{self.codec(i, a, out, codes)}.decode({self.name(codes)}, {self.name(copy)}, v{out})")

    def op_cast(self, i, st, a, x, out):
        self.emit(f"v{out}.copy_({self.name(x)})")

    def op_transpose(self, i, st, a, x, out):
        self.emit(f"v{out}.copy_({self.derive(x, '@.permute' + str(tuple(int(n) for n in a['perm'])))})")

    def op_take(self, i, st, a, rows, *rest):
        out = rest[-1]
        source, n = (f"w{st['w'][0]}", self.weights[st["w"][0]][0][0]) if st["w"] else (self.name(rest[0]), self.values[rest[0]].shape[0])
        self.emit(f"a = {self.name(rows)}.nan_to_num(0.0).clamp(0, {n - 1}).to(torch.int64)")
        self.emit(f"torch.index_select({source}, 0, a, out=v{out}); del a")
        self.spend(i, 2 * up(8 * self.values[rows].elements, 512))

    def op_reshape(self, i, st, a, x, out):
        self.emit(f"v{out}.copy_({self.name(x)}.reshape({tuple(self.values[out].shape)}))")
        self.spend(i, up(self.values[x].bytes, 512))

    def op_concat(self, i, st, a, ins, outs):
        axis, at = int(a.get("axis", 0)), 0
        for x, inside in zip(ins, st["inplace"]):
            n = self.values[x].shape[axis]
            if not inside and self.values[x].elements:
                part = self.fixed(f"v{outs[0]}.narrow({axis}, {at}, {n})")
                copy = f"{part}.copy_({self.name(x)})"
                if not self.values[x].temporary and (self.values[x].space, self.values[outs[0]].space) == (INPUT, OUTPUT):
                    # The past of a cache is bound to the buffer of its output, and needs no copy.
                    copy = f"if {self.fixed(f'{part}.data_ptr() != v{x}.data_ptr()')}: {copy}"
                self.emit(copy)
            at += n

    def op_split(self, i, st, a, ins, outs):
        axis, at = int(a.get("axis", 0)), 0
        for o in outs:
            n = self.values[o].shape[axis]
            if self.values[o].elements:
                self.emit(f"v{o}.copy_({self.derive(ins[0], f'@.narrow({axis}, {at}, {n})')})")
            at += n

    def op_scale(self, i, st, a, x, out):
        factor, v = float(a.get("factor", 0)), self.values[x]
        if v.dtype == torch.float32 and torch.tensor(factor, dtype=torch.float32).item() != factor:
            host = "" if self.device.complex else ".cpu()"  # Apple's GPUs have no float64
            self.emit(f"v{out}.copy_({self.name(x)}{host}.to(torch.float64).mul_({factor!r}).to(f32))")
            self.spend(i, 2 * up(8 * v.elements, 512))
            return
        self.emit(f"mul({self.name(x)}, {factor!r}, out=v{out})")

    def op_add(self, i, st, a, x, y, out):
        self.emit(f"add({self.name(x)}, {self.name(y)}, out=v{out})")

    def op_mul(self, i, st, a, x, y, out):
        self.emit(f"mul({self.name(x)}, {self.name(y)}, out=v{out})")

    def op_silu(self, i, st, a, x, out):
        self.emit(f"silu({self.name(x)}, out=v{out})")

    def op_gelu_tanh(self, i, st, a, x, out):
        self.emit(f"gelu({self.name(x)}, approximate='tanh', out=v{out})")

    def op_gelu(self, i, st, a, x, out):
        self.emit(f"gelu({self.name(x)}, approximate='none', out=v{out})")

    def op_tanh(self, i, st, a, x, out):
        self.emit(f"torch.tanh({self.name(x)}, out=v{out})")

    def op_sigmoid(self, i, st, a, x, out):
        self.emit(f"torch.sigmoid({self.name(x)}, out=v{out})")

    def op_relu(self, i, st, a, x, out):
        self.emit(f"torch.clamp_min({self.name(x)}, 0, out=v{out})")
