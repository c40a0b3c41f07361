// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planmodel

import (
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/agent/catalog"
	"github.com/distorch/distorch/agent/device"
	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/internal/modelfiles"
	"github.com/distorch/distorch/agent/internal/tensorcache"
	"github.com/distorch/distorch/model/recording"
	"github.com/distorch/distorch/model/safetensors"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/test/support/recordedtest"
)

// Only a model with a merged LoRA keeps its original weights in RAM, and its load does not wait for that. The file is
// emptied after it is opened for the next strength, so that reading any byte of it fails.
func TestAnotherStrengthReadsNoFile(t *testing.T) { synctest.Test(t, testAnotherStrength) }

func testAnotherStrength(t *testing.T) {
	path := filepath.Join(t.TempDir(), "chain.safetensors")
	if err := safetensors.WriteFile(path, recordedtest.Weights(), nil); err != nil {
		t.Fatal(err)
	}
	files, err := modelfiles.New(t.Context(), modelfiles.Config{Folders: catalog.Folders{Dirs: []string{filepath.Dir(path)}}, Log: slog.New(slog.DiscardHandler)})
	if err != nil {
		t.Fatal(err)
	}
	o := &Opener{Files: files, Tensors: tensorcache.New(engine.NewAccount(0, ""), device.RAM)}
	defer o.Tensors.Clear()
	go o.Tensors.Backfill(t.Context(), files.AwaitIdleDisk)
	g := recordedtest.Chain{File: files.Listing().Entries[0].Record.Id, Rows: 8, Factor: 1}
	open := func(stored bool) *Model {
		table := g.Table(t)
		p := &pb.Plan{Dtype: "f32", Model: g.File, Stages: []*pb.Stage{{Node: "a", Stored: stored}}, Recorded: &pb.RecordedModel{Blocks: table.Encode()}}
		for _, id := range table.Files {
			p.Recorded.Files = append(p.Recorded.Files, &pb.RecordedFile{Id: id, Brought: id == g.LoRA})
		}
		m, err := o.Open(t.Context(), p)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = m.Close(nil) })
		return m
	}
	readAll := func(m *Model) {
		for _, want := range recordedtest.Weights() {
			x, _ := m.Checkpoint.File.Lookup(recording.WeightName(g.File, want.Name))
			got := make([]byte, x.Size)
			if err := m.Checkpoint.File.ReadPart(got, x.Part, x.Offset); err != nil || !slices.Equal(got, want.Bytes) {
				t.Fatalf("%s has other bytes: %v", want.Name, err)
			}
		}
	}
	readAll(open(false))
	g.LoRA = recording.BlobPrefix + string(slices.Repeat([]byte("b"), 64))
	readAll(open(true))
	time.Sleep(time.Minute)
	if o.Tensors.Bytes() > 0 {
		t.Errorf("%v are cached although no weight is overwritten", o.Tensors.Bytes())
	}
	readAll(open(false))
	if o.Tensors.Bytes() > 0 {
		t.Errorf("the load has waited for %v of the cache", o.Tensors.Bytes())
	}
	time.Sleep(time.Minute)
	g.Strength = 0.5
	next := open(false)
	if open(false).Table != next.Table {
		t.Error("the same block table was decoded again")
	}
	if err := os.Truncate(path, 0); err != nil {
		t.Fatal(err)
	}
	readAll(next)
}
