// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package batchfiles

import (
	"bytes"
	"compress/zlib"
	"encoding/binary"
	"runtime"
	"strings"
	"testing"

	"github.com/distorch/distorch/coordinator/farm/batch"
)

func TestLargeValueFilesAreRefusedWhileTheyAreRead(t *testing.T) {
	const maxAllocatedBytes = 150e6
	for name, c := range map[string]struct{ text, want string }{
		"lines.txt":   {strings.Repeat("1\n", 2_000_000), "more than 100000 values"},
		"rows.csv":    {strings.Repeat("1\n", 2_000_000), "more than 100000 values"},
		"one.csv":     {"cfg\n" + strings.Repeat("1\n", batch.MaxPrompts+1), "more than 100000 values"},
		"columns.csv": {strings.Repeat(",", 2_000_000), "limit of 16384 columns"},
		"cells.csv":   {strings.Repeat(strings.Repeat(",", 1000)+"\n", 4001), "4000000 cells"},
	} {
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		_, _, err := ParseFile(name, []byte(c.text), "cfg")
		runtime.ReadMemStats(&after)
		if allocated := after.TotalAlloc - before.TotalAlloc; err == nil || !strings.Contains(err.Error(), c.want) || allocated > maxAllocatedBytes {
			t.Errorf("%s: %v after %d allocated bytes, want %q", name, err, allocated, c.want)
		}
	}
	for name, heading := range map[string]string{"full.txt": "", "full.csv": "cfg\n"} {
		values, _, err := ParseFile(name, []byte(heading+strings.Repeat("1\n", batch.MaxPrompts)), "cfg")
		if err != nil || len(values) != batch.MaxPrompts {
			t.Errorf("%s: %d values, %v", name, len(values), err)
		}
	}
}

func TestLargeWorkflowsAreRefusedWithTheirLimit(t *testing.T) {
	chunk := bytes.NewBufferString("prompt\x00\x00")
	z, err := zlib.NewWriterLevel(chunk, zlib.BestSpeed)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := z.Write(make([]byte, maxTextBytes+1)); err != nil || z.Close() != nil {
		t.Fatal(err)
	}
	image := append(binary.BigEndian.AppendUint32([]byte(pngSignature), uint32(chunk.Len())), "zTXt"+chunk.String()...)
	if _, _, err := ReadWorkflow("w.png", image); err == nil || !strings.HasPrefix(err.Error(), "the workflow in the PNG is larger than the limit of 64 MiB") {
		t.Errorf("a PNG: %v", err)
	}
	for levels, isRefused := range map[int]bool{10_000: false, 10_001: true} {
		text := `{"1":{"class_type":"A","inputs":{"a":` + strings.Repeat("[", levels-3) + strings.Repeat("]", levels-3) + "}}}"
		if _, err := batch.ParseWorkflow([]byte(text)); (err != nil) != isRefused || isRefused && !strings.Contains(err.Error(), "limit of 10000 nested levels") {
			t.Errorf("%d levels: %v", levels, err)
		}
	}
}
