// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"encoding/binary"
	"errors"
	"slices"
)

// Constants of the WebAssembly binary format.
const (
	preambleBytes = 8
	dataSection   = 11
	opConst       = 0x41
	opEnd         = 0x0b
)

var errModuleFormat = errors.New("the module's layout is not the one that Go's linker is known to write; update mergeSegments")

// mergeSegments returns a module with the same initial memory in one data segment. Go's linker leaves out runs of
// zeros, which takes 100,000 segments. Their offsets compress much worse than the zeros: by 180 kB with gzip.
func mergeSegments(module []byte) ([]byte, error) {
	r := &moduleReader{rest: module}
	out := slices.Clone(r.take(preambleBytes))
	for len(r.rest) > 0 {
		id := r.number()
		body := r.take(r.number())
		if id == dataSection {
			memory, err := initialMemory(body)
			if err != nil {
				return nil, err
			}
			const oneSegment, active, offset = 1, 0, 0
			body = append(binary.AppendUvarint([]byte{oneSegment, active, opConst, offset, opEnd}, uint64(len(memory))), memory...)
		}
		out = append(binary.AppendUvarint(append(out, byte(id)), uint64(len(body))), body...)
	}
	return out, r.err
}

// initialMemory applies the segments of a data section to empty memory.
func initialMemory(section []byte) (memory []byte, err error) {
	r := &moduleReader{rest: section}
	for range r.number() {
		kind, op, offset, end := r.number(), r.number(), r.number(), r.number() // a positive signed number reads as unsigned
		data := r.take(r.number())
		if r.err != nil || kind != 0 || op != opConst || end != opEnd {
			return nil, errModuleFormat
		}
		memory = append(memory, make([]byte, max(0, offset+len(data)-len(memory)))...)
		copy(memory[offset:], data)
	}
	return memory, r.err
}

// moduleReader reads LEB128 numbers and bytes. After an error it is empty.
type moduleReader struct {
	rest []byte
	err  error
}

func (r *moduleReader) number() int {
	n, size := binary.Uvarint(r.rest)
	if size <= 0 || n > 1<<30 {
		r.rest, r.err = nil, errModuleFormat
		return 0
	}
	r.rest = r.rest[size:]
	return int(n)
}

func (r *moduleReader) take(n int) (taken []byte) {
	if n > len(r.rest) {
		r.rest, r.err = nil, errModuleFormat
		return nil
	}
	taken, r.rest = r.rest[:n], r.rest[n:]
	return taken
}
