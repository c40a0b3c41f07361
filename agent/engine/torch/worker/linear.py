# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0
"""Fused kernels for linear layers whose weights stay in their stored format: int8, fp8, mxfp8 and nvfp4.

The Go package model/linear decides which layers use them, and has the same layout of a packed weight: the
codes, the scales per row or block, and three float32 scalars. Rows of codes are padded with zeros, so that the kernels
accept any number of output features. No scale depends on more than one row of the input, so token shares do not change
the output.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import kernels
import stored
import torch
from torch import Tensor

FEATURE_MULTIPLE = 32  # cuBLAS demands it of int8 products on Turing, and the other kernels demand divisors of it
TILE_ROWS, TILE_COLUMNS = 128, 4  # of the tiles in which NVIDIA's matrix units read block scales
SECTION_ALIGN = 256
SCALAR_BYTES = 64  # cuBLASLt demands aligned pointers to scales
BLOCK_COLUMNS = {"mxfp8": 32, "nvfp4": 16}  # columns that share a scale
FP8_MAX = 448.0
MIN_ROWS = 4  # comfy-kitchen has other kernels for one and two rows
TURING_MIN_ROWS = 129  # on Turing it has another one for up to 128 rows
FUSED_GROUP, FUSED_MAX_COLUMNS = 256, 16384  # beyond these, comfy-kitchen rotates the input in a separate product
WORKSPACE = 32 << 20  # the most that comfy-kitchen allocates for a call of cuBLAS
SMALL_TENSORS = 4096  # covers the allocator's rounding of scalars and short vectors

Function = Callable[..., Any]


def round_up(n: int, multiple: int) -> int:
    """Returns the least multiple that is not below n."""
    return -(-n // multiple) * multiple


@dataclass(frozen=True)
class Packed:
    """Views of a packed weight."""

    layout: Layout
    codes: Tensor  # uint8 [padded features, bytes of a row]
    scales: Tensor  # uint8, flat
    weight_scale: Tensor  # this and the next two are float32 scalars
    input_scale: Tensor
    alpha: Tensor  # their product


@dataclass(frozen=True)
class Layout:
    """The layout of a weight that is packed for the kernel of a role."""

    role: str
    features: int
    columns: int
    group: int  # the size of the Hadamard matrix of int8 codes; 1 or 0 if they are not rotated

    @property
    def padded_features(self) -> int:
        """Returns the number of rows of codes."""
        return round_up(self.features, FEATURE_MULTIPLE)

    def scale_shape(self, rows: int) -> tuple[int, int]:
        """Returns the shape of the tiled block scales of a matrix with these rows."""
        return round_up(rows, TILE_ROWS), round_up(self.columns // BLOCK_COLUMNS[self.role], TILE_COLUMNS)

    def sections(self) -> tuple[int, int]:
        """Returns the sizes of the codes and of the scales, in bytes."""
        rows = self.padded_features
        codes = rows * self.columns // (2 if self.role == "nvfp4" else 1)
        if self.role in BLOCK_COLUMNS:
            scale_rows, scale_columns = self.scale_shape(rows)
            return codes, scale_rows * scale_columns
        return codes, 4 * rows if self.role == "int8" else 0

    def size(self) -> int:
        """Returns the size of the packed weight in bytes."""
        return sum(round_up(n, SECTION_ALIGN) for n in self.sections()) + 3 * SCALAR_BYTES

    def view(self, flat: Tensor) -> Packed:
        """Returns the views of a packed weight that lies at the start of a flat uint8 tensor."""
        codes, scales = self.sections()
        at = round_up(codes, SECTION_ALIGN)
        scalars = flat[self.size() - 3 * SCALAR_BYTES : self.size()].view(torch.float32).view(3, -1)[:, 0]
        return Packed(
            self,
            flat[:codes].view(self.padded_features, -1),
            flat[at : at + scales],
            scalars[0],
            scalars[1],
            scalars[2],
        )

    def pack(self, flat: Tensor, raw: Tensor, dtype: str, scale: float, input_scale: float) -> None:
        """Packs a weight from the blocks of model/tensor, which are in raw on the same device."""
        n, w = self.features, self.view(flat)
        flat[n * w.codes.shape[1] : self.size()].zero_()
        w.weight_scale.fill_(scale)
        w.input_scale.fill_(input_scale)
        if self.role == "fp8":
            w.codes[:n].copy_(raw.view(n, -1))
        elif self.role == "int8":
            self.pack_int8(w, raw, dtype)
        else:
            blocks = raw.view(n, -1, stored.BLOCKS[dtype][1])
            # Both blocks end in 32 bytes of codes. One of F4_NV64 begins with the scale of the whole weight.
            w.codes[:n].view(n, -1, 32).copy_(blocks[:, :, -32:])
            self.tile(w.scales, blocks[:, :, 4 if self.role == "nvfp4" else 0 : -32].reshape(n, -1))
            if self.role == "nvfp4":
                w.weight_scale.view(1).view(torch.uint8).copy_(raw[:4])
        torch.mul(w.weight_scale, w.input_scale, out=w.alpha)

    def pack_int8(self, w: Packed, raw: Tensor, dtype: str) -> None:
        """Packs int8 codes, or the narrower codes that stand for them, and the scale of each row."""
        width, size, _ = stored.BLOCKS[dtype]
        blocks, codes = raw.view(-1, size), w.codes[: self.features].view(torch.int8).view(-1, width)
        step = stored.chunk(raw.device) // width
        for at in range(0, blocks.shape[0], step):
            codes[at : at + step].copy_(stored.int8_codes(blocks[at : at + step], width))
        w.scales.view(-1, 4)[: self.features].copy_(raw.view(self.features, -1)[:, :4])

    def tile(self, out: Tensor, scales: Tensor) -> None:
        """Writes a matrix of block scales in tiles. In a tile, rows r, r+32, r+64 and r+96 are neighbours."""
        rows, columns = self.scale_shape(self.features)
        padded = torch.nn.functional.pad(scales, (0, columns - scales.shape[1], 0, rows - scales.shape[0]))
        tiles = padded.view(rows // TILE_ROWS, 4, 32, columns // TILE_COLUMNS, TILE_COLUMNS).permute(0, 3, 2, 1, 4)
        out.view(tiles.shape).copy_(tiles)


@dataclass(frozen=True)
class Product(kernels.Kernel):
    """A kernel that multiplies a linear layer."""

    min_rows: int  # fewer rows are padded, so that every share runs the same code
    native: bool  # whether the input is quantised by a fused kernel, instead of a sequence of PyTorch's operations

    def __call__(self, x: Tensor, w: Packed, bias: Tensor | None, rows: int) -> Tensor:
        """Returns x·wᵀ + bias as a view of a new tensor. The input is first padded to the given rows."""
        count, layout = x.shape[0], w.layout
        x = torch.nn.functional.pad(x, (0, 0, 0, rows - count)) if rows > count else x.contiguous()
        if bias is not None and layout.padded_features > layout.features:
            bias = torch.nn.functional.pad(bias, (0, layout.padded_features - layout.features))
        return self.multiply(x, w, bias)[:count, : layout.features]

    def multiply(self, x: Tensor, w: Packed, bias: Tensor | None) -> Tensor:
        """Returns the product of a contiguous input. It has at least the input's rows, and the padded features."""
        raise NotImplementedError

    def result_rows(self, rows: int) -> int:
        """Returns the number of rows that multiply allocates for its result."""
        return rows

    def temporary(self, layout: Layout, rows: int, itemsize: int) -> int:
        """Returns the most bytes that multiply allocates beside its result."""
        raise NotImplementedError


@dataclass(frozen=True)
class Int8(Product):
    """comfy-kitchen's int8_linear. One kernel rotates and rounds each row, and a second one multiplies and scales."""

    linear: Function
    turing: bool

    def multiply(self, x: Tensor, w: Packed, bias: Tensor | None) -> Tensor:
        """See Product."""
        group = w.layout.group
        codes, scales = w.codes.view(torch.int8), w.scales.view(torch.float32)
        out: Tensor = self.linear(
            x,
            codes,
            scales,
            bias=bias,
            out_dtype=x.dtype,
            convrot=group > 1,
            convrot_groupsize=group if group > 1 else FUSED_GROUP,
        )
        return out

    def temporary(self, layout: Layout, rows: int, itemsize: int) -> int:
        """See Product."""
        n, k = layout.padded_features, layout.columns
        hadamard = 3 * itemsize * layout.group**2  # built at the first call
        if not self.native:  # It transposes the weight, and scales the sums in several steps.
            return hadamard + n * k + rows * (k * (4 * itemsize + 1) + n * (16 + 2 * itemsize) + 32)
        total = round_up(rows, TILE_ROWS) * (k + 4) + 4 * n
        if layout.group > 1 and (self.turing or layout.group != FUSED_GROUP or k > FUSED_MAX_COLUMNS):
            total += hadamard + rows * k * itemsize
        return total + (4 * rows * n + WORKSPACE if self.turing else 0)  # Turing writes the int32 sums.


@dataclass(frozen=True)
class Float(Product):
    """A product of floating-point codes. cuBLAS adds a bias only in 16 bits, so a float32 bias is added afterwards."""

    quantise: Function
    scaled_mm: Function

    def multiply(self, x: Tensor, w: Packed, bias: Tensor | None) -> Tensor:
        """See Product."""
        if x.dtype != torch.float32 or bias is None:
            return self.multiply_codes(x, w, bias)
        return self.multiply_codes(x, w, None).add_(bias)

    def multiply_codes(self, x: Tensor, w: Packed, bias: Tensor | None) -> Tensor:
        """Quantises the input and returns the product."""
        raise NotImplementedError


class FP8(Float):
    """torch._scaled_mm with one scale for the weight and a fixed one for the input."""

    def multiply_codes(self, x: Tensor, w: Packed, bias: Tensor | None) -> Tensor:
        """See Float."""
        codes = self.quantise(x, w.input_scale, torch.float8_e4m3fn)
        weight = w.codes.view(torch.float8_e4m3fn).t()
        out: Tensor = self.scaled_mm(
            codes, weight, scale_a=w.input_scale, scale_b=w.weight_scale, bias=bias, out_dtype=x.dtype
        )
        return out

    def temporary(self, layout: Layout, rows: int, itemsize: int) -> int:
        """See Product."""
        return rows * layout.columns * (1 if self.native else 1 + itemsize)


class Microscaled(Float):
    """A product whose input gets a scale for each block of a row."""

    def result_rows(self, rows: int) -> int:
        """See Product."""
        return round_up(rows, BLOCK_COLUMNS["mxfp8"])

    def temporary(self, layout: Layout, rows: int, itemsize: int) -> int:
        """See Product."""
        scale_rows, scale_columns = layout.scale_shape(rows)
        rows = self.result_rows(rows)
        total = scale_rows * scale_columns + rows * layout.columns * (1 if self.native else 40)
        if layout.role == "nvfp4":
            total += WORKSPACE if self.native else 0
            total += 2 * rows * (layout.columns + layout.padded_features) if itemsize == 4 else 0
        return total


class MXFP8(Microscaled):
    """comfy-kitchen's product of fp8 codes with a power of two for each 32 columns."""

    def multiply_codes(self, x: Tensor, w: Packed, bias: Tensor | None) -> Tensor:
        """See Float."""
        codes, scales = self.quantise(x, pad_32x=x.shape[0] % 32 != 0)
        weight_scales = w.scales.view(torch.float8_e8m0fnu).view(w.layout.scale_shape(w.layout.features))
        out: Tensor = self.scaled_mm(
            codes,
            w.codes.view(torch.float8_e4m3fn),
            block_scale_a=scales,
            block_scale_b=weight_scales,
            bias=bias,
            out_dtype=x.dtype,
        )
        return out


class NVFP4(Microscaled):
    """comfy-kitchen's product of 4-bit codes with an fp8 scale for each 16 columns.

    It takes and returns only 16 bits.
    """

    def multiply_codes(self, x: Tensor, w: Packed, bias: Tensor | None) -> Tensor:
        """See Float."""
        dtype = torch.bfloat16 if x.dtype == torch.float32 else x.dtype
        codes, scales = self.quantise(x.to(dtype), w.input_scale, pad_16x=x.shape[0] % 16 != 0)
        weight_scales = w.scales.view(torch.float8_e4m3fn).view(w.layout.scale_shape(w.layout.features))
        out: Tensor = self.scaled_mm(
            codes,
            w.codes,
            tensor_scale_a=w.input_scale,
            tensor_scale_b=w.weight_scale,
            block_scale_a=scales,
            block_scale_b=weight_scales,
            bias=bias,
            out_dtype=dtype,
            alpha=w.alpha,
        )
        return out.to(x.dtype)


def is_nvidia(device: torch.device) -> bool:
    """Reports whether a device is an NVIDIA GPU. PyTorch calls AMD's GPUs cuda too."""
    return device.type == "cuda" and not torch.version.hip


def require_capability(role: str, device: torch.device, least: tuple[int, int], gpus: str) -> None:
    """Raises UnavailableError for an NVIDIA GPU that is too old for a role."""
    if is_nvidia(device) and torch.cuda.get_device_capability(device) < least:
        raise kernels.UnavailableError(f"this GPU cannot multiply in {role}, which needs {gpus} or later")


def probe(role: str, product: Product, device: torch.device) -> Product:
    """Returns the kernel if PyTorch implements it on the device.

    NVIDIA's GPUs are judged by their compute capability instead. A product on the loading thread would leave a cuBLAS
    workspace that no account covers.
    """
    if is_nvidia(device):
        return product
    layout = Layout(role, FEATURE_MULTIPLE, 128, 0)
    try:
        w = layout.view(torch.zeros(layout.size(), dtype=torch.uint8, device=device))
        w.input_scale.fill_(1)
        product(torch.zeros(32, layout.columns, dtype=torch.bfloat16, device=device), w, None, 32)
    except (RuntimeError, ValueError, TypeError, AttributeError) as err:
        reason = str(err).partition("\n")[0]
        raise kernels.UnavailableError(f"PyTorch cannot multiply in {role} on {device} ({reason})") from err
    return product


@kernels.register("int8", "kitchen")
def load_int8(device: torch.device) -> Product:
    """Loads int8=kitchen."""
    require_capability("int8", device, (7, 5), "an RTX 20")
    linear, library = kernels.kitchen_function(
        "int8_linear", device, ("bias", "out_dtype", "convrot", "convrot_groupsize")
    )
    turing = is_nvidia(device) and torch.cuda.get_device_capability(device) < (8, 0)
    return Int8(library, 1, TURING_MIN_ROWS if turing else MIN_ROWS, device.type == "cuda", linear, turing)


def quantise_fp8(x: Tensor, scale: Tensor, dtype: torch.dtype) -> Tensor:
    """Returns x/scale in fp8. It saturates, because a cast would turn large values into NaN."""
    return torch.div(x, scale).clamp_(-FP8_MAX, FP8_MAX).to(dtype)


@kernels.register("fp8", "torch")
def load_fp8(device: torch.device) -> Product:
    """Loads fp8=torch.

    Like ComfyUI, it rounds the input with comfy-kitchen if it can, and the library's name says so.
    """
    require_capability("fp8", device, (8, 9), "an RTX 40")
    try:
        quantise, library = kernels.kitchen_function("quantize_per_tensor_fp8", device)
        library, native = "scaled-mm-" + library, device.type == "cuda"
    except kernels.UnavailableError:
        quantise, library, native = quantise_fp8, "scaled-mm", False
    return probe("fp8", FP8(library, 1, MIN_ROWS, native, quantise, torch._scaled_mm), device)


def require_blackwell(role: str, device: torch.device) -> None:
    """Raises UnavailableError for a GPU without products of microscaled formats."""
    if device.type == "cuda" and not is_nvidia(device):
        raise kernels.UnavailableError(f"this GPU cannot multiply in {role}, which needs NVIDIA's RTX 50 or later")
    require_capability(role, device, (10, 0), "an RTX 50")


@kernels.register("mxfp8", "kitchen")
def load_mxfp8(device: torch.device) -> Product:
    """Loads mxfp8=kitchen. Only comfy-kitchen's eager back end has the product, which is one call of cuBLAS."""
    require_blackwell("mxfp8", device)
    if not hasattr(torch.nn.functional, "scaled_mm"):
        raise kernels.UnavailableError(
            f"mxfp8 needs PyTorch 2.10 or later, and this is {torch.__version__}; update ComfyUI"
        )
    quantise, library = kernels.kitchen_function("quantize_mxfp8", device, ("pad_32x",))
    scaled_mm, _ = kernels.kitchen_function(
        "scaled_mm_mxfp8", torch.device("cpu"), ("block_scale_a", "block_scale_b", "bias", "out_dtype")
    )
    return probe("mxfp8", MXFP8(library, 1, MIN_ROWS, device.type == "cuda", quantise, scaled_mm), device)


@kernels.register("nvfp4", "kitchen")
def load_nvfp4(device: torch.device) -> Product:
    """Loads nvfp4=kitchen."""
    require_blackwell("nvfp4", device)
    quantise, library = kernels.kitchen_function("quantize_nvfp4", device, ("pad_16x",))
    parameters = ("tensor_scale_a", "tensor_scale_b", "block_scale_a", "block_scale_b", "bias", "out_dtype", "alpha")
    scaled_mm, _ = kernels.kitchen_function("scaled_mm_nvfp4", device, parameters)
    return probe("nvfp4", NVFP4(library, 1, MIN_ROWS, device.type == "cuda", quantise, scaled_mm), device)
