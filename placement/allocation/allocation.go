// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package allocation parses the allocation strings of ComfyUI-MultiGPU's DisTorch, such as
// "cuda:0,2.5gb;cpu,*#cuda:0", and computes which blocks they assign to which device.
//
// [Parse] reads a string in one of two modes, [Assign] applies it to devices and blocks, and [Generate] writes
// a string that fits. [Default] follows that project's README: the user's order of devices, free memory, and
// contiguous ranges from the first byte on. [Distorch2] follows its code (ComfyUI-MultiGPU 2.6.3) and reports
// surprising results as warnings. docs/reference/allocation.md has the grammar and the main differences.
//
// The command line and the planner import it. It does not import placement. It is pure: it must not import os,
// net, context, sync, a logger or a clock.
//
// # Special cases of Distorch2
//
//   - A g, m, k or b anywhere (even in "mps") makes all values bytes. Otherwise a % makes all values ratios.
//     Otherwise they are fractions.
//   - Fractions are used as written. Amounts and ratios become fractions with four decimals.
//   - "cuda:0,4gb;cuda:0,2gb" means 2 GB, not 6 GB. Of several "*", only the last counts.
//   - With amounts and no "*", the CPU takes the rest even if it is named.
//   - "50%" beside "*", "cpu,*" alone and "#cuda:0" give an error that names the Python exception. White space,
//     capitals and nodes give a RuntimeError.
//   - "1tb" and "1e1gb" mean 1 byte, not 1 TB and 10 GB.
//   - The "foo" in "5gb foo", and an entry without a comma, are ignored instead of refused.
//   - Blocks below 0.01 % of the model go to the compute device.
//   - Unsupported kinds of device are refused, as in the default mode.
//
// For this mode, [Generate] writes fractions that stay within the free memory and leave a little slack, which the
// first-fit assignment needs. It returns a string only after checking that it fits.
package allocation

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/distorch/distorch/internal/base/bytesize"
)

// Mode selects the rules by which a string is parsed and assigned.
type Mode string

// Values of Mode.
const (
	Default   Mode = "default"
	Distorch2 Mode = "distorch2"
)

// Bytes is an amount of memory.
type Bytes int64

const (
	kib = 1 << 10
	mib = 1 << 20
	gib = 1 << 30
	tib = 1 << 40
	// maxBytes limits every amount, so that sums cannot overflow.
	maxBytes = 1 << 56
)

// String formats the amount in binary units with up to three decimal places.
func (b Bytes) String() string { return bytesize.Binary(int64(b)) }

// DeviceID names a device: "cpu", "cuda:0", "xpu:1" or "mps". With several machines, the node's
// name and a slash come first: "attic/cuda:0".
type DeviceID string

// Node returns the part before the slash, or "".
func (d DeviceID) Node() string {
	if i := strings.LastIndexByte(string(d), '/'); i >= 0 {
		return string(d[:i])
	}
	return ""
}

// Local returns the device's name without its node.
func (d DeviceID) Local() string { return string(d[strings.LastIndexByte(string(d), '/')+1:]) }

// Accelerator reports whether the device is anything other than "cpu".
func (d DeviceID) Accelerator() bool { return d.Local() != "cpu" }

// on returns the ID of the device named local on d's node.
func (d DeviceID) on(local string) DeviceID {
	if node := d.Node(); node != "" {
		return DeviceID(node + "/" + local)
	}
	return DeviceID(local)
}

// Device is a device that may hold blocks.
type Device struct {
	ID          DeviceID
	Total, Free Bytes // 0 <= Free <= Total
}

// Run is a sequence of consecutive blocks of equal size.
type Run struct {
	Count int
	Bytes Bytes // size of each block
}

// Blocks describes a model's blocks from first (head) to last (tail).
type Blocks struct {
	Runs []Run
	// Fixed is the size of the weights before and after the blocks, which the compute device always
	// holds. The default mode subtracts it from that device's free memory. Distorch2 mode ignores
	// it when assigning, and counts it only in Usage.Over.
	Fixed Bytes
}

const (
	maxBlocks  = 1 << 16
	maxDevices = 4096
)

// ErrInput is wrapped by all errors about invalid devices or blocks.
var ErrInput = errors.New("bad devices or blocks")

func inputError(format string, args ...any) error {
	return fmt.Errorf("%w: %s", ErrInput, fmt.Sprintf(format, args...))
}

// table holds the prefix sums of the block sizes: sums[i] is the total size of the blocks before block i.
type table struct{ sums []Bytes }

func (b Blocks) table() (table, error) {
	t := table{sums: []Bytes{0}}
	total := Bytes(0)
	for _, r := range b.Runs {
		switch {
		case r.Count < 1:
			return t, inputError("a run of %d blocks", r.Count)
		case r.Bytes < 1 || r.Bytes > maxBytes:
			return t, inputError("blocks of %d bytes", r.Bytes)
		case r.Count > maxBlocks-t.count():
			return t, inputError("more than %d blocks", maxBlocks)
		}
		for range r.Count {
			if total += r.Bytes; total > maxBytes {
				return t, inputError("the blocks have more than %s", Bytes(maxBytes))
			}
			t.sums = append(t.sums, total)
		}
	}
	if t.count() == 0 {
		return t, inputError("no blocks")
	}
	if b.Fixed < 0 || b.Fixed > maxBytes {
		return t, inputError("%d bytes beside the blocks", b.Fixed)
	}
	return t, nil
}

func (t table) count() int               { return len(t.sums) - 1 }
func (t table) total() Bytes             { return t.sums[t.count()] }
func (t table) bytes(from, to int) Bytes { return t.sums[to] - t.sums[from] }

// upTo returns the largest end <= to for which the blocks [from, end) have at most limit bytes.
func (t table) upTo(from, to int, limit Bytes) int {
	i, found := slices.BinarySearch(t.sums[from:to+1], t.sums[from]+min(max(limit, 0), maxBytes))
	if !found {
		i--
	}
	return from + i
}

// downTo returns the smallest start >= from for which the blocks [start, to) have at most limit bytes.
func (t table) downTo(from, to int, limit Bytes) int {
	i, _ := slices.BinarySearch(t.sums[from:to+1], t.sums[to]-min(max(limit, 0), maxBytes))
	return from + i
}

func checkDevices(devices []Device) error {
	if len(devices) == 0 || len(devices) > maxDevices {
		return inputError("%d devices: between 1 and %d are wanted", len(devices), maxDevices)
	}
	seen := map[DeviceID]bool{}
	for _, d := range devices {
		id, problem := readDevice(string(d.ID))
		switch {
		case problem != nil:
			return fmt.Errorf("%w: device %q: %s; want %s", ErrInput, d.ID, problem.found, problem.expected)
		case id != d.ID:
			return inputError("device %q is written %s", d.ID, id)
		case seen[id]:
			return inputError("device %s is there twice", id)
		case d.Total < 0 || d.Total > maxBytes || d.Free < 0 || d.Free > d.Total:
			return inputError("device %s: %d bytes free of %d", id, d.Free, d.Total)
		}
		seen[id] = true
	}
	return nil
}

// ParseDevices parses a list such as "cpu=64GB,cuda:0=24GB,attic/cuda:0=20GB/24GB". Each device has
// its total memory, or FREE/TOTAL. Units are binary, as in allocation strings: GB is 2^30 bytes.
func ParseDevices(text string) ([]Device, error) {
	if len(text) > MaxLength {
		return nil, inputError("a list of devices of %d bytes; at most %d are read", len(text), MaxLength)
	}
	var devices []Device
	for item := range strings.SplitSeq(text, ",") {
		if strings.TrimSpace(item) == "" {
			continue
		}
		name, size, ok := strings.Cut(item, "=")
		if !ok {
			return nil, inputError("%q: want DEVICE=TOTAL or DEVICE=FREE/TOTAL, such as cuda:0=24GB", strings.TrimSpace(item))
		}
		id, problem := readDevice(strings.TrimSpace(name))
		if problem != nil {
			return nil, fmt.Errorf("%w: %s; want %s", ErrInput, problem.found, problem.expected)
		}
		free, total, ok := strings.Cut(size, "/")
		if !ok {
			total = free
		}
		d := Device{ID: id}
		var err error
		if d.Total, err = ParseBytes(total); err == nil {
			d.Free, err = ParseBytes(free)
		}
		if err != nil {
			return nil, fmt.Errorf("%w: device %s: %w", ErrInput, id, err)
		}
		devices = append(devices, d)
	}
	return devices, checkDevices(devices)
}

// ParseBlocks parses runs of blocks from head to tail, such as "40x0.5GB" or "19x680MB,38x283MB".
// Each run has a count and the size of one block.
func ParseBlocks(text string) ([]Run, error) {
	if len(text) > MaxLength {
		return nil, inputError("a list of blocks of %d bytes; at most %d are read", len(text), MaxLength)
	}
	var runs []Run
	for item := range strings.SplitSeq(text, ",") {
		if item = strings.TrimSpace(item); item == "" {
			continue
		}
		count, size, ok := strings.Cut(item, "x")
		n, err := strconv.Atoi(strings.TrimSpace(count))
		if !ok {
			n, size, err = 1, item, nil
		}
		if err != nil {
			return nil, inputError("blocks %q: want COUNTxSIZE, such as 40x0.5GB", item)
		}
		each, err := ParseBytes(size)
		if err != nil {
			return nil, fmt.Errorf("%w: blocks %q: %w", ErrInput, item, err)
		}
		runs = append(runs, Run{n, each})
	}
	_, err := Blocks{Runs: runs}.table()
	return runs, err
}

// ParseBytes parses an amount with an optional unit. Units are binary, as in allocation strings:
// 1GB = 1GiB = 2^30 bytes.
func ParseBytes(text string) (Bytes, error) {
	v, problem := readValue(strings.TrimSpace(text))
	if problem == nil && v.Kind == Plain && v.Number == float64(int64(v.Number)) && v.Number <= maxBytes {
		return Bytes(v.Number), nil
	}
	if problem != nil || v.Kind != Amount {
		return 0, fmt.Errorf("%q is no amount of memory: want a number with a unit, such as 24GB or 512MB", text)
	}
	return v.Bytes, nil
}
