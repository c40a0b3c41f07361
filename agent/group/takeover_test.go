// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package group_test

import (
	"fmt"
	"path/filepath"
	"sync/atomic"
	"testing"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/agent/engine/torch/torchtest"
	"github.com/distorch/distorch/agent/group"
	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/agent/stage/stagetest"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

type countedFile struct {
	checkpoint.File
	read atomic.Int64
}

func (c *countedFile) ReadPart(dst []byte, part int, offset int64) error {
	c.read.Add(int64(len(dst)))
	return c.File.ReadPart(dst, part, offset)
}

// checkRegrouping turns a single stage into a member and back, and compares both with fresh loads. It returns
// the bytes that the two changes read. between is called with each stage before it is replaced.
func checkRegrouping(t *testing.T, cfg group.Config, words map[string]int64, between func(*stage.Stage)) int64 {
	t.Helper()
	file := &countedFile{File: cfg.Stage.Checkpoint.File}
	cfg.Stage.Checkpoint.File = file
	single := func(previous *stage.Stage) *stage.Stage {
		c := cfg.Stage
		c.Previous = previous
		st, err := stage.Load(t.Context(), c)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(st.Close)
		return st
	}
	member := func(previous *stage.Stage) *group.Member {
		c := cfg
		c.Stage.Previous = previous
		m, err := group.Load(t.Context(), c)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(m.Close)
		return m
	}
	w := &world{t: t, one: single(nil), members: []*group.Member{member(nil)}}
	var err error
	if w.conditioning, err = cfg.Stage.Session.HostBuffer(graph.ConditioningLayout(cfg.Stage.Program).Bytes); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(w.conditioning.Free)
	wantAlone, runs := w.requestOf(words, 1)
	wantShared, err := w.forward(runs, nil, group.NewLocal(w.members...), 1)
	if err != nil {
		t.Fatal(err)
	}
	file.read.Store(0)
	wasAlone, wasMember := w.one, w.members[0].Release()
	between(wasAlone)
	between(wasMember)
	w.one, w.members[0] = single(wasMember), member(wasAlone)
	got, runs := w.requestOf(words, 1)
	w.same("after leaving a group", wantAlone, got, nil)
	got, err = w.forward(runs, nil, group.NewLocal(w.members...), 1)
	w.same("after joining a group", wantShared, got, err)
	return file.read.Load()
}

func smallRequest() map[string]int64 {
	return map[string]int64{"width": 64, "height": 64, "text_tokens": 3, "batch": 1}
}

func goldenPath(folder string) string {
	return filepath.Join("..", "..", "model", "arch", "testdata", "golden", folder, "model.safetensors")
}

func TestRegroupingReadsNoWeight(t *testing.T) {
	open := card(t)
	for name, change := range map[string]func(*group.Config){
		"packed":     func(*group.Config) {},
		"all-to-all": func(c *group.Config) { c.Heads = true },
		"stored":     func(c *group.Config) { c.Stage.Stored = true },
		"fp8":        func(c *group.Config) { c.Stage.Stored, c.Stage.Storage = true, "fp8" },
		"offloaded":  func(c *group.Config) { c.Stage.Tiers = []offload.Tier{{Kind: offload.RAM, FirstBlock: 1, Blocks: 1}} },
	} {
		for _, folder := range []string{"flux/dev", "z_image/t2i"} {
			t.Run(name+" "+folder, func(t *testing.T) {
				cfg := group.Config{Stage: stagetest.Of(t, goldenPath(folder), smallRequest()), Groups: 2}
				cfg.Stage.Session = open()
				change(&cfg)
				// This Z-Image is so narrow that its row ranges end within the engine's tiles.
				mustRead := folder == "z_image/t2i" && !cfg.Stage.Stored
				if n := checkRegrouping(t, cfg, smallRequest(), func(*stage.Stage) {}); (n > 0) != mustRead {
					t.Errorf("read %d bytes", n)
				}
			})
		}
	}
}

// An eviction may leave only some row ranges of a matrix.
func TestRegroupingAfterAnEviction(t *testing.T) {
	cfg := group.Config{Stage: stagetest.Of(t, goldenPath("flux/dev"), smallRequest()), Groups: 2}
	cfg.Stage.Session = card(t)()
	for _, tenths := range []tensor.Bytes{0, 2, 3, 4} {
		n := checkRegrouping(t, cfg, smallRequest(), func(st *stage.Stage) {
			st.LimitRAMCopies(st.Resting()[offload.Device].Bytes * tenths / 10)
			if err := st.EvictPartly(t.Context(), 0); err != nil {
				t.Fatal(err)
			}
		})
		if (n > 0) != (tenths > 0) {
			t.Errorf("%d tenths were dropped, and %d bytes read", tenths, n)
		}
	}
}

func TestRegroupingQuantisedWeights(t *testing.T) {
	checkRegroupingQuantised(t, card(t)(), "")
}

func TestRegroupingOnPyTorch(t *testing.T) {
	s, err := torchtest.NewProducts(t, torch.Config{Threads: 1}).Limited(0).Open(t.Context(), torchtest.StreamsDevice)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = s.Close() })
	for _, kernels := range []string{"", torchtest.LinearKernels} {
		t.Run(fmt.Sprint("kernels ", kernels), func(t *testing.T) { checkRegroupingQuantised(t, s, kernels) })
	}
}

func checkRegroupingQuantised(t *testing.T, s engine.Session, kernels string) {
	path := stagetest.MixedFormats(t, filepath.Join("..", "..", "demo", "demo.safetensors"), 0.02)
	cfg := group.Config{Stage: stagetest.Of(t, path, smallRequest()), Groups: 2}
	cfg.Stage.Session, cfg.Stage.Kernels, cfg.Stage.Int8 = s, kernels, kernels == ""
	if n := checkRegrouping(t, cfg, smallRequest(), func(*stage.Stage) {}); n > 0 {
		t.Errorf("read %d bytes", n)
	}
}
