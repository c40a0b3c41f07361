# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The file format of a value that travels between two ComfyUIs: safetensors with JSON.

The metadata key "distorch.value.1" holds the value's structure. None, booleans and text are
plain JSON. Everything else is a list that starts with a tag, such as ["tuple", ITEM, ...].
Tensors, arrays and bytes refer to the file's tensors, called blocks here, by their index.

Equal values give equal bytes. Reading builds only the types named in this file, and
allocates no more memory for blocks than the file has bytes.
"""

from __future__ import annotations

import contextlib
import json
import math
import mmap
import struct
from collections import OrderedDict
from collections.abc import Callable, Iterator
from fractions import Fraction
from typing import IO, Any

import numpy as np
import torch

from ... import wire

METADATA_KEY = "distorch.value.1"
MAX_DEPTH = 64
MAX_ITEMS = 2_000_000
MAX_HEADER_BYTES = 100_000_000  # the limit of the safetensors library
ALIGNMENT = 64  # PyTorch aligns its own tensors so, and the rounding of some CPU kernels depends on that.
MIN_MAPPED_BYTES = 4 << 20  # A smaller block is copied, so that a mask or a sound does not keep a video in RAM.
NUMPY_KINDS = "biufcSUmM"  # excludes objects and records

SEQUENCES: dict[str, Any] = {"list": list, "tuple": tuple, "size": torch.Size}
MAPPINGS: dict[str, Any] = {"dict": dict, "ordered_dict": OrderedDict}
BYTES: dict[str, Any] = {"bytes": bytes, "bytearray": bytearray}
TAGS = {kind: tag for tag, kind in {**SEQUENCES, **MAPPINGS, **BYTES}.items()}
DTYPES = {str(dtype): dtype for dtype in vars(torch).values() if isinstance(dtype, torch.dtype)}
QUANTIZED = {dtype for name, dtype in DTYPES.items() if name.startswith("torch.q")}


class DistorchLiveObject(TypeError):
    """A value is not data. The coordinator recognises this exception by its name."""

    __module__ = "builtins"  # otherwise ComfyUI reports the name with the pack's path before it


class Malformed(ValueError):
    """A file does not hold a value."""

    __module__ = __name__.rsplit(".", 3)[0] + ".values"  # the released name, which ComfyUI reports


def write(value: Any, file: IO[bytes], name: str = "value", alignment: int = 1) -> None:
    """Writes a value. Raises DistorchLiveObject before the first byte, with a path that starts at name.

    With ALIGNMENT, it pads the header and each block. Only read_mapped reads that form.
    """
    header, blocks = _lay_out(value, name)
    file.write(header.ljust(_align(len(header), alignment)))
    for block in blocks:
        if block.numel():
            dense = block.cpu().resolve_conj().resolve_neg().contiguous()
            file.write(dense.as_strided([dense.numel()], [1]).view(torch.uint8).numpy().data)
            if padding := -_count_block_bytes(block) % alignment:
                file.write(bytes(padding))


def count_bytes(value: Any, alignment: int = 1) -> int:
    """Returns the size of the file that write makes, or raises DistorchLiveObject. It copies no tensor."""
    header, blocks = _lay_out(value, "value")
    return sum(_align(size, alignment) for size in (len(header), *map(_count_block_bytes, blocks)))


def _count_block_bytes(block: torch.Tensor) -> int:
    return block.numel() * block.element_size()


def _align(size: int, alignment: int) -> int:
    return size + -size % alignment


def _lay_out(value: Any, name: str) -> tuple[bytes, list[torch.Tensor]]:
    """Returns the bytes before a file's first block, and its blocks."""
    encoder = _Encoder()
    structure = json.dumps(encoder.encode(value, name, 0), separators=(",", ":"))
    header: dict[str, Any] = {"__metadata__": {METADATA_KEY: structure}}
    offset = 0
    for index, block in enumerate(encoder.blocks):
        size = _count_block_bytes(block)
        dtype, shape = (wire.NAMES[block.dtype], list(block.shape)) if block.dtype in wire.NAMES else ("U8", [size])
        header[str(index)] = {"dtype": dtype, "shape": shape, "data_offsets": [offset, offset + size]}
        offset += size
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    if len(text) > MAX_HEADER_BYTES:
        raise DistorchLiveObject(f"{name} has more than {MAX_HEADER_BYTES} bytes of text and structure")
    return struct.pack("<Q", len(text)) + text, encoder.blocks


def is_data(value: Any) -> bool:
    """Returns whether write takes a value. It copies no tensor."""
    try:
        _Encoder().encode(value, "value", 0)
    except DistorchLiveObject:
        return False
    return True


def read(read_into: Callable[[memoryview], object], size: int, device: torch.device) -> Any:
    """Returns the value in a file of size bytes, or raises Malformed.

    read_into fills a buffer with the file's next bytes. device replaces every device of the
    sender except the CPU, because the sender's GPU does not exist here.
    """
    reader = Reader(size)
    with _reporting_invalid_header():
        for buffer in reader.buffers:
            read_into(buffer)
    return reader.decode(device)


def read_mapped(memory: mmap.mmap, device: torch.device) -> Any:
    """Is like read for memory that write has filled with ALIGNMENT. Large CPU tensors use it without a copy.

    They keep a reference to the memory, which must not be closed.
    """
    with _reporting_invalid_header():
        length = _parse_length(memory[:8], len(memory))
        offset = _align(8 + length, ALIGNMENT)
        structure, sizes = _parse_header(memory[8 : 8 + length], len(memory) - offset)
        blocks = []
        for size in sizes:
            if size:
                block = torch.frombuffer(memory, dtype=torch.uint8, count=size, offset=offset)
                blocks.append(block if size >= MIN_MAPPED_BYTES else block.clone())
            else:
                blocks.append(torch.empty(0, dtype=torch.uint8))
            offset += _align(size, ALIGNMENT)
        return _Decoder(blocks, device).decode(json.loads(structure), 0)


class Reader:
    """Reads a file of size bytes directly into its tensors. Its methods raise Malformed. Only decode needs a GPU."""

    def __init__(self, size: int) -> None:
        self.buffers = self._list_buffers(size)  # Each must be filled before the next one is taken.
        self._unfilled = memoryview(b"")  # Of the buffer that feed has taken last.
        self._structure = ""
        self._blocks: list[torch.Tensor] = []

    def feed(self, data: bytes) -> None:
        """Takes the next bytes of the file."""
        view = memoryview(data)
        with _reporting_invalid_header():
            while view:
                self._unfilled = self._unfilled or next(filter(None, self.buffers), self._unfilled)
                if not (count := min(len(view), len(self._unfilled))):
                    raise Malformed("it has more bytes than it declares")
                self._unfilled[:count] = view[:count]
                self._unfilled, view = self._unfilled[count:], view[count:]

    def decode(self, device: torch.device) -> Any:
        """Returns the value. See read for device."""
        with _reporting_invalid_header():
            if self._unfilled or any(self.buffers):
                raise Malformed("it has fewer bytes than it declares")
            return _Decoder(self._blocks, device).decode(json.loads(self._structure), 0)

    def _list_buffers(self, size: int) -> Iterator[memoryview]:
        """Yields the memory for the header, and then for each block. The blocks must fill the file in order."""
        if size < 8:
            raise Malformed(f"it has only {size} bytes")
        yield memoryview(prefix := bytearray(8))
        yield memoryview(text := bytearray(_parse_length(prefix, size)))
        data_bytes = size - 8 - len(text)
        self._structure, sizes = _parse_header(text, data_bytes)
        if sum(sizes) != data_bytes:
            raise Malformed(f"{data_bytes - sum(sizes)} bytes follow its last tensor")
        for block_bytes in sizes:
            self._blocks.append(torch.empty(block_bytes, dtype=torch.uint8))
            yield self._blocks[-1].numpy().data


def _parse_length(prefix: bytes | bytearray, size: int) -> int:
    """Returns the length of the header from the first 8 bytes of a file of size bytes."""
    length = int.from_bytes(prefix, "little")
    if length > min(size - 8, MAX_HEADER_BYTES):
        raise Malformed(f"it has {size} bytes and declares a header of {length} bytes")
    return length


def _parse_header(text: bytes | bytearray, data_bytes: int) -> tuple[str, list[int]]:
    """Returns a value's structure and the bytes of each block. The blocks must be in order, and fit into data_bytes."""
    header = json.loads(text)
    metadata = header.pop("__metadata__", {})
    if METADATA_KEY not in metadata:
        raise Malformed(f"it has no {METADATA_KEY}. Install the same version of the node pack on all workers")
    sizes = []
    offset = 0
    for index in range(len(header)):
        start, end = header[str(index)]["data_offsets"]
        if start != offset or not start <= end <= data_bytes:
            raise Malformed(f"tensor {index} lies at bytes {start} to {end} of {data_bytes}")
        sizes.append(end - start)
        offset = end
    return metadata[METADATA_KEY], sizes


@contextlib.contextmanager
def _reporting_invalid_header() -> Iterator[None]:
    try:
        yield
    except Malformed:
        raise
    except (ArithmeticError, AttributeError, LookupError, RuntimeError, TypeError, ValueError, struct.error) as e:
        raise Malformed(f"its header is invalid ({type(e).__name__}: {str(e)[:200]})") from None


def _nested_tensor_class() -> Any:
    """Returns ComfyUI's class for latents with video and sound, or None in versions without it."""
    try:
        from comfy.nested_tensor import NestedTensor
    except ImportError:
        return None
    return NestedTensor


def _encode_scalar(value: Any) -> list[Any] | None:
    """Returns the tagged form of a number, dtype or device, and None for other values."""
    kind = type(value)
    if kind is int:
        return ["int", hex(value)]  # Python limits the digits of decimal integers
    if kind is float:
        return ["float", struct.pack(">d", value).hex()]
    if kind is complex:
        return ["complex", struct.pack(">dd", value.real, value.imag).hex()]
    if kind is Fraction:
        return ["fraction", hex(value.numerator), hex(value.denominator)]
    if kind is torch.dtype:
        return ["dtype", str(value)]
    if kind is torch.device:
        return ["device", value.type == "cpu"]
    if isinstance(value, np.dtype) and value.kind in NUMPY_KINDS:
        return ["numpy_dtype", value.str]
    return None


def _is_plain_tensor(value: Any) -> bool:
    if type(value) not in (torch.Tensor, torch.nn.Parameter):
        return False
    return value.layout == torch.strided and not (value.is_meta or value.is_quantized or value.is_nested)


class _Encoder:
    """Builds a value's structure and collects its blocks. Subclasses count as live objects."""

    def __init__(self) -> None:
        self.blocks: list[torch.Tensor] = []
        self.tensors: dict[int, list[Any]] = {}  # by id, so that a repeated tensor is written once
        self.items = 0

    def encode(self, value: Any, path: str, depth: int) -> Any:
        self.items += 1
        if depth > MAX_DEPTH:
            raise DistorchLiveObject(f"{path[:80]}... contains itself or has more than {MAX_DEPTH} levels")
        if self.items > MAX_ITEMS:
            raise DistorchLiveObject(f"{path} is beyond the limit of {MAX_ITEMS} items in one value")
        kind, tag = type(value), TAGS.get(type(value))
        if value is None or kind in (bool, str):
            return value
        if tag in SEQUENCES:
            return [tag, *(self.encode(item, f"{path}[{i}]", depth + 1) for i, item in enumerate(value))]
        if tag in MAPPINGS:
            return [tag, *(self.encode_pair(key, item, path, depth + 1) for key, item in value.items())]
        if tag in BYTES:
            return [tag, self.add_bytes(value)]
        if scalar := _encode_scalar(value):
            return scalar
        if _is_plain_tensor(value):
            return self.encode_tensor(value)
        if (kind is np.ndarray or isinstance(value, np.generic)) and value.dtype.kind in NUMPY_KINDS:
            array = np.asarray(value)
            tag = "array" if kind is np.ndarray else "numpy_scalar"
            return [tag, self.add_bytes(array.tobytes()), array.dtype.str, list(array.shape)]
        if kind is _nested_tensor_class():
            return ["nested_tensor", self.encode(value.tensors, f"{path}.tensors", depth + 1)]
        raise DistorchLiveObject(f"{path} is a {kind.__qualname__}, which is not data and cannot go to another worker")

    def encode_pair(self, key: Any, item: Any, path: str, depth: int) -> list[Any]:
        encoded_key = self.encode(key, f"a key of {path}", depth)
        label = json.dumps(key[:80]) if isinstance(key, str) else repr(key)[:80]
        return [encoded_key, self.encode(item, f"{path}[{label}]", depth)]

    def encode_tensor(self, tensor: torch.Tensor) -> list[Any]:
        """Keeps the order of the dimensions in memory, because it selects kernels and so affects rounding."""
        if id(tensor) not in self.tensors:
            order = sorted(range(tensor.dim()), key=lambda d: -tensor.stride()[d])
            if tensor.is_contiguous() or 0 in tensor.stride():
                order.sort()
            block = tensor.detach().permute(order)
            self.blocks.append(block)
            described = [str(block.dtype), list(block.shape), order, tensor.device.type == "cpu"]
            self.tensors[id(tensor)] = ["tensor", len(self.blocks) - 1, *described]
        return self.tensors[id(tensor)]

    def add_bytes(self, data: bytes) -> int:
        empty = torch.empty(0, dtype=torch.uint8)
        self.blocks.append(torch.frombuffer(bytearray(data), dtype=torch.uint8) if data else empty)
        return len(self.blocks) - 1


class _Decoder:
    """Builds a value from its structure. read turns the errors of invalid structures into Malformed."""

    def __init__(self, blocks: list[torch.Tensor], device: torch.device) -> None:
        self.blocks = dict(enumerate(blocks))  # a block is removed at its first use
        self.tensors: dict[int, torch.Tensor] = {}
        self.device = device
        self.items = 0

    def decode(self, node: Any, depth: int) -> Any:
        self.items += 1
        if depth > MAX_DEPTH or self.items > MAX_ITEMS:
            raise Malformed(f"it has more than {MAX_DEPTH} levels or {MAX_ITEMS} items")
        if node is None or isinstance(node, (bool, str)):
            return node
        tag, *args = node
        if tag in SEQUENCES:
            return SEQUENCES[tag]([self.decode(item, depth + 1) for item in args])
        if tag in MAPPINGS:
            return MAPPINGS[tag]((self.decode(key, depth + 1), self.decode(item, depth + 1)) for key, item in args)
        if tag in BYTES:
            return BYTES[tag](self.blocks.pop(args[0]).numpy().data)
        if tag == "tensor":
            return self.decode_tensor(*args)
        if tag in ("array", "numpy_scalar"):
            array = self.blocks.pop(args[0]).numpy().view(_numpy_dtype(args[1])).reshape(args[2])
            return array if tag == "array" else array[()]
        if tag == "nested_tensor":
            if (nested := _nested_tensor_class()) is None:
                raise Malformed("it holds a nested tensor, which this ComfyUI lacks. Update ComfyUI")
            return nested(self.decode(args[0], depth + 1))
        return self.decode_scalar(tag, args)

    def decode_scalar(self, tag: str, args: list[Any]) -> Any:
        if tag == "int":
            return int(args[0], 16)
        if tag == "float":
            return struct.unpack(">d", bytes.fromhex(args[0]))[0]
        if tag == "complex":
            return complex(*struct.unpack(">dd", bytes.fromhex(args[0])))
        if tag == "fraction":
            return Fraction(int(args[0], 16), int(args[1], 16))
        if tag == "dtype":
            return _torch_dtype(args[0])
        if tag == "numpy_dtype":
            return _numpy_dtype(args[0])
        if tag == "device":
            return torch.device("cpu") if args[0] else self.device
        raise Malformed(f"it has the unknown tag {str(tag)[:40]!r}. Update the node pack")

    def decode_tensor(self, index: int, name: str, shape: list[int], order: list[int], is_on_cpu: bool) -> torch.Tensor:
        if index not in self.tensors:
            block, dtype = self.blocks.pop(index), _torch_dtype(name)
            if dtype in QUANTIZED:
                raise Malformed(f"tensor {index} is {dtype}, which has no meaning without its scale")
            if min(shape, default=0) < 0 or math.prod(map(int, shape)) * dtype.itemsize != block.numel():
                raise Malformed(f"the shape of tensor {index} does not match its {block.numel()} bytes")
            dense = block.view(dtype).reshape(shape) if block.numel() else torch.empty(shape, dtype=dtype)
            tensor = dense.permute([order.index(d) for d in range(len(shape))])
            self.tensors[index] = tensor if is_on_cpu else tensor.to(self.device)
        return self.tensors[index]


def _torch_dtype(name: str) -> torch.dtype:
    if name not in DTYPES:
        raise Malformed(f"it needs the dtype {name[:40]}, which this PyTorch lacks. Update PyTorch")
    return DTYPES[name]


def _numpy_dtype(name: str) -> Any:
    dtype = np.dtype(str(name))
    if dtype.kind not in NUMPY_KINDS:
        raise Malformed(f"it holds an array of {dtype}, which is not data")
    return dtype
