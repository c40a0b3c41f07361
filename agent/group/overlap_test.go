// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package group_test

import (
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"sync/atomic"
	"testing"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/agent/engine/torch/torchtest"
	"github.com/distorch/distorch/agent/group"
	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/agent/rowtest"
	"github.com/distorch/distorch/agent/stage/stagetest"
)

// withoutStream gives a stream of tokens to the leader alone.
func withoutStream(stream string) func(int, *group.Config) {
	return func(member int, c *group.Config) {
		if stream == "" {
			return
		}
		if c.First = []string{stream}; member > 0 {
			c.Without = c.First
		}
	}
}

// checkOverlap switches redundant keys and the shared tail on and off between forwards, which also reuse the step cache.
func (w *world) checkOverlap(want []byte, runs []*group.Run) {
	w.t.Helper()
	w.leaderSplits = true
	for _, weights := range [][]float64{{2, 3, 1}, {1, 0, 1}} {
		for _, w.overlap = range []bool{false, true, true} {
			got, err := w.forward(runs, nil, group.NewLocal(w.members...), weights...)
			w.same(fmt.Sprintf("shares %v, overlap %t", weights, w.overlap), want, got, err)
		}
	}
}

func TestOverlapKeepsTheOutput(t *testing.T) {
	for _, model := range []struct {
		folder, stream string
		words          map[string]int64
	}{
		{"flux/dev", "", nil},
		{"flux/dev", "txt", nil},
		{"flux/dev", "", map[string]int64{"batch": 2}},
		{"ltx2/v23_i2v", "audio.stream", map[string]int64{"frames": 9, "sound_steps": 9}},
		{"z_image/t2i", "txt", nil},
		{"mochi/t2v", "text", map[string]int64{"frames": 1}},
		{"hunyuan_video/i2v_replace", "", map[string]int64{"frames": 5}},
		{"qwen_image/edit_index", "", nil},
		{"wan/flf2v", "", map[string]int64{"frames": 1}},
	} {
		t.Run(model.folder, func(t *testing.T) {
			words := map[string]int64{"width": 128, "height": 128, "text_tokens": 3, "batch": 1}
			maps.Copy(words, model.words)
			c := stagetest.Of(t, filepath.Join("..", "..", "model", "arch", "testdata", "golden", model.folder, "model.safetensors"), words)
			w := newWorldOf(t, c, 3, withoutStream(model.stream))
			w.checkOverlap(w.requestOf(words, 5))
		})
	}
	t.Run("weights dequantised for each use", func(t *testing.T) {
		w := newWorld(t, 3, func(_ int, c *group.Config) { c.Stage.Stored = true })
		w.checkOverlap(w.request(64, 5))
	})
	t.Run("offloaded weights on GPUs", func(t *testing.T) {
		w := newWorld(t, 3, withoutStream("txt"), func(_ int, c *group.Config) { streaming(t, &c.Stage, offload.RAM) })
		w.checkOverlap(w.request(64, 5))
	})
}

// firstBlockCounter counts the bytes that members send for the first block.
type firstBlockCounter struct {
	group.Exchange
	bytes *atomic.Int64
}

func (c firstBlockCounter) Send(to int, m group.Message) {
	if m.Item>>16 == 0 {
		c.bytes.Add(int64(m.Bytes))
	}
	c.Exchange.Send(to, m)
}

func TestRedundantKeysAreNotSent(t *testing.T) {
	sent := func(stream string, redundant bool) int64 {
		w := newWorld(t, 2, withoutStream(stream))
		_, runs := w.request(64, 5)
		var bytes atomic.Int64
		var all errgroup.Group
		local, split := group.NewLocal(w.members...), runs[0].Split(1, 1)
		for i, r := range runs {
			all.Go(func() error {
				_, err := r.Do(t.Context(), group.Forward{Conditioning: w.conditioning, Shares: split, Rank: i, Exchange: firstBlockCounter{local.Of(i), &bytes}, RedundantKeys: redundant})
				if err != nil {
					local.Fail(err)
				}
				return err
			})
		}
		if err := all.Wait(); err != nil {
			t.Fatal(err)
		}
		return bytes.Load()
	}
	all, none, text := sent("", false), sent("", true), sent("txt", true)
	if none != 0 || text == 0 || text >= all/2 {
		t.Errorf("sent %d with redundant keys and %d if a member lacks the text's weights, against %d without; want none, and only the text's", none, text, all)
	}
}

// PyTorch does not guarantee batch invariance, so members check the shapes of an overlapped forward first.
func TestOverlapOnPyTorch(t *testing.T) {
	e := torchtest.Engine(t, torch.Config{Threads: 1})
	open := func() engine.Session {
		s, err := e.Open(t.Context(), "cpu")
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = s.Close() })
		return s
	}
	w := newWorld(t, 2, withoutStream("txt"), func(_ int, c *group.Config) { c.Stage.Session, c.Chunks = open(), 1 })
	w.leaderSplits = true
	_, runs := w.request(128, 5)
	conditioning, err := w.members[0].Session().HostBuffer(w.conditioning.Bytes())
	if err != nil {
		t.Fatal(err)
	}
	copy(conditioning.Host(), w.conditioning.Host())
	w.conditioning = conditioning
	want, err := w.forward(runs, nil, group.NewLocal(w.members...), 1)
	if err != nil {
		t.Fatal(err)
	}
	w.overlap = true
	passed := 0
	for _, c := range []struct {
		weight float64
		chunks int
	}{{1, 2}, {1, 4}, {1.2, 4}, {0.3, 4}} { // Some chunks have a single row of a stream, which is another kernel's.
		parts := w.split(runs[0], []float64{c.weight, 1})
		err := errors.Join(runs[0].Alike(t.Context(), parts), runs[0].CheckOverlap(t.Context(), parts, c.chunks))
		if _, differs := errors.AsType[*rowtest.UnlikeError](err); differs {
			continue
		} else if err != nil {
			t.Fatal(err)
		}
		passed, w.chunks = passed+1, c.chunks
		got, err := w.forward(runs, nil, group.NewLocal(w.members...), c.weight, 1)
		w.same(fmt.Sprint(parts, " in ", c.chunks, " chunks"), want, got, err)
	}
	if passed == 0 {
		t.Error("no partition passed the check")
	}
}
