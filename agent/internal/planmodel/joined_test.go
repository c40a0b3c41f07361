// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planmodel

import (
	"bytes"
	"path/filepath"
	"strings"
	"testing"

	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/recording"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/test/support/recordedtest"
)

// Blocks on disk are read from a checkpoint that was opened again, after the load has closed its own.
func TestJoinedFileIsReadAfterReopening(t *testing.T) {
	g := recordedtest.Chain{File: strings.Repeat("a", 64), LoRA: recording.BlobPrefix + strings.Repeat("b", 64), Rows: 1}
	joined, want := &joinedFile{table: g.Table(t)}, map[string][]byte{}
	for i, tensors := range [][]safetensors.Data{recordedtest.Weights(), recordedtest.LoRAWeights()} {
		path := filepath.Join(t.TempDir(), "weights.safetensors")
		if err := safetensors.WriteFile(path, tensors, nil); err != nil {
			t.Fatal(err)
		}
		f, err := checkpoint.Open(path)
		if err != nil {
			t.Fatal(err)
		}
		joined.files = append(joined.files, f)
		for _, d := range tensors {
			want[recording.WeightName(joined.table.Files[i], d.Name)] = d.Bytes
		}
	}
	again, err := joined.Reopen()
	if err != nil || joined.Close() != nil {
		t.Fatal(err)
	}
	defer again.Close()
	if n := len(again.Tensors()); n != len(want) {
		t.Errorf("%d tensors, want %d", n, len(want))
	}
	for name, data := range want {
		found, ok := again.Lookup(name)
		byName, byPart := make([]byte, found.Size), make([]byte, found.Size)
		if !ok || again.ReadAt(byName, found, 0) != nil || again.ReadPart(byPart, found.Part, found.Offset) != nil || !bytes.Equal(byName, data) || !bytes.Equal(byPart, data) {
			t.Errorf("%s is missing or has other bytes", name)
		}
	}
	if _, ok := again.Lookup(recording.WeightName(g.File, "up")); ok {
		t.Error("a tensor is found in the wrong file")
	}
}
