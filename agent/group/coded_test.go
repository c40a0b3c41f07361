// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package group_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/agent/engine/torch/torchtest"
	"github.com/distorch/distorch/agent/group"
	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/agent/rowtest"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/agent/stage/stagetest"
	"github.com/distorch/distorch/model/codedstate"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/shares"
	"github.com/distorch/distorch/model/tensor"
)

type sizes = map[string]int64

// codedCase is a golden model with a request of two whole tiles of image tokens and a partial one.
type codedCase struct {
	folder string
	words  sizes
}

var (
	codedFlux     = codedCase{"flux/dev", nil}
	codedWAN      = codedCase{"wan/flf2v", sizes{"height": 128, "frames": 9}}
	codedZImage   = codedCase{"z_image/t2i", nil}
	codedLTX2     = codedCase{"ltx2/v23_i2v", sizes{"frames": 25, "sound_steps": 16}}
	codedFamilies = []codedCase{
		codedFlux, codedWAN, codedZImage, codedLTX2,
		{"flux2/t2i", nil},
		{"qwen_image/edit_clean", sizes{"ref0_width": 64, "ref0_height": 64}},
		{"krea2/edit_index", nil},
		{"hunyuan_video/i2v_replace", sizes{"height": 128, "frames": 9}},
	}
)

func (c codedCase) request() sizes {
	words := sizes{"width": 384, "height": 384, "text_tokens": 16, "batch": 1}
	maps.Copy(words, c.words)
	return words
}

// config returns the model with a state of 3 bits, as one stage.
func (c codedCase) config(t *testing.T) stage.Config {
	t.Helper()
	cfg := stagetest.Of(t, filepath.Join("..", "..", "model", "arch", "testdata", "golden", c.folder, "model.safetensors"), c.request())
	m, err := codedstate.Rewrite(cfg.Program.Model, 3)
	must(t, err)
	dims, err := m.Request(c.request())
	must(t, err)
	cfg.Program, err = graph.Specialise(m, dims, tensor.BF16)
	must(t, err)
	cfg.Keeps = 1
	return cfg
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func newCodedWorld(t *testing.T, cfg stage.Config, members int, change ...func(int, *group.Config)) *world {
	t.Helper()
	w := newWorldOf(t, cfg, members, change...)
	w.leaderSplits, w.overlap, w.chunks = true, true, shares.StateChunks
	return w
}

// checkShares compares a forward for each list of weights with one device's. Each has new inputs, so
// that values left by the previous forward are wrong.
func (w *world) checkShares(words sizes, all ...[]float64) {
	w.t.Helper()
	var previous []byte
	for seed, weights := range all {
		want, runs := w.requestOf(words, uint64(seed))
		if bytes.Equal(want, previous) {
			w.t.Fatal("the output does not depend on the inputs")
		}
		previous = want
		got, err := w.forward(runs, nil, group.NewLocal(w.members...), weights...)
		w.same(fmt.Sprint("shares ", runs[0].Split(weights...)), want, got, err)
	}
}

// forwardThrough runs a forward in which wrap may replace each member's exchange.
func (w *world) forwardThrough(runs []*group.Run, parts []shares.Span, wrap func(member int, x group.Exchange) group.Exchange) error {
	all, ctx := errgroup.WithContext(w.t.Context())
	local := group.NewLocal(w.members...)
	for i, r := range runs {
		all.Go(func() error {
			_, err := r.Do(ctx, group.Forward{Conditioning: w.conditioning, Shares: parts, Rank: i, Exchange: wrap(i, local.Of(i)), SharedTail: true, Chunks: w.chunks})
			return err
		})
	}
	return all.Wait()
}

// hookedExchange calls its hooks, which may be nil, before each call of an exchange.
type hookedExchange struct {
	group.Exchange
	onSend  func(*group.Message)
	onAwait func()
}

func (h hookedExchange) Send(to int, m group.Message) {
	if h.onSend != nil {
		h.onSend(&m)
	}
	h.Exchange.Send(to, m)
}

func (h hookedExchange) Await(ctx context.Context, item uint64, n int64) error {
	if h.onAwait != nil {
		h.onAwait()
	}
	return h.Exchange.Await(ctx, item, n)
}

func TestCodedStateEqualsOneDevice(t *testing.T) {
	for _, c := range slices.Concat(codedFamilies, []codedCase{
		{"flux/dev", sizes{"batch": 2, "attention_mask": 1, "height": 192}},
		{"mochi/t2v", sizes{"frames": 1}},
		{"ltxv/i2v_per_token", sizes{"frames": 25}},
		{"wan/vace_two", sizes{"height": 64, "frames": 9, "controls": 2}},
		{"ltx2/v23_i2v", sizes{"frames": 9, "sound_steps": 1, "skipped_attention": 1}},
	}) {
		t.Run(c.folder, func(t *testing.T) {
			w, words := newCodedWorld(t, c.config(t), 3), c.request()
			w.checkShares(words, []float64{1, 1000, 1}, []float64{9, 0, 1})

			words["width"], words["height"], words["text_tokens"] = 64, 64, 1 // fewer tokens than one tile
			want, runs := w.requestOf(words, 7)
			must(t, runs[0].CheckSharedTail(t.Context(), runs[0].Split(1, 1, 1)))
			for _, weights := range [][]float64{{1, 1, 1}, {1}, {1, 2}} { // the later ones use the step cache
				got, err := w.forward(runs, nil, group.NewLocal(w.members...), weights...)
				w.same(fmt.Sprint("small request, shares ", weights), want, got, err)
				w.overlap = false
			}
		})
	}
}

func TestCodedStateInTwoStages(t *testing.T) {
	for _, c := range []codedCase{codedFlux, codedZImage, codedLTX2} {
		whole := c.config(t)
		want, _ := newWorldOf(t, whole, 0).requestOf(c.request(), 1)
		for boundary := 1; boundary < min(whole.Blocks, 3); boundary++ {
			first, second := whole, whole
			first.Blocks, first.Tail = boundary, false
			second.FirstBlock, second.Blocks, second.Head = boundary, whole.Blocks-boundary, false
			w := newCodedWorld(t, first, 2)
			_, runs := w.requestOf(c.request(), 1)
			state, err := w.forward(runs, nil, group.NewLocal(w.members...), 1, 1)
			must(t, err)
			w = newCodedWorld(t, second, 2)
			dims, err := w.one.Request(c.request())
			must(t, err)
			for i, m := range w.members {
				copy(m.Stage().Inputs[0].Host(), state)
				runs[i], err = m.NewRun(t.Context(), dims)
				must(t, err)
				t.Cleanup(runs[i].Close)
			}
			got, err := w.forward(runs, nil, group.NewLocal(w.members...), 9, 1)
			w.same(fmt.Sprint(c.folder, " split before block ", boundary), want, got, err)
		}
	}
}

// One staging buffer serves all chunks, also after a forward that stopped while it held the buffer.
func TestCodedStateWithOffloadedWeights(t *testing.T) {
	open := card(t)
	for _, c := range []codedCase{codedFlux, codedLTX2} {
		w := newCodedWorld(t, c.config(t), 2, func(member int, c *group.Config) {
			if c.Stage.Ring = 1; member == 1 {
				c.Stage.Stored = true
				return
			}
			c.Stage.Session, c.Stage.Tiers = open(), []offload.Tier{{Blocks: c.Stage.Blocks, Kind: offload.RAM}}
		})
		w.checkShares(c.request(), []float64{9, 1})
		st := w.members[0].Stage()
		if moved, size := st.Traffic()[offload.RAM].Streamed, st.Resting()[offload.RAM].Bytes; moved < size/2 || moved > size*5/4 {
			t.Errorf("%s: a forward transferred %v of %v offloaded weights", c.folder, moved, size)
		}
		_, runs := w.requestOf(c.request(), 3)
		var launches atomic.Int32
		if _, err := w.forward(runs, func() bool { return launches.Add(1) > 8 }, group.NewLocal(w.members...), 1); !errors.Is(err, stage.ErrStopped) {
			t.Errorf("got %v, want %v", err, stage.ErrStopped)
		}
		w.checkShares(c.request(), []float64{1, 1000}, []float64{9, 1})
	}
}

// Only the codes of later blocks and the tail's result cross the link, in one item for each chunk.
func TestCodedStateTraffic(t *testing.T) {
	cfg := codedWAN.config(t)
	w := newCodedWorld(t, cfg, 2)
	_, runs := w.requestOf(codedWAN.request(), 1)
	sent := [2]map[uint64]tensor.Bytes{{}, {}} // by member and item
	must(t, w.forwardThrough(runs, runs[0].Split(9, 1), func(member int, x group.Exchange) group.Exchange {
		return hookedExchange{Exchange: x, onSend: func(m *group.Message) { sent[member][m.Item] += m.Bytes }}
	}))
	const checksum, tailRows, tailFeatures = 4, 64, 64
	tile := tensor.Bytes(4*graph.StateTileWords(cfg.Program.Runs[0].State[0].Shape[2], 3)) + checksum
	want := [2]map[uint64]tensor.Bytes{{}, {uint64(cfg.Blocks) << 16: 2*tailRows*tailFeatures + checksum}}
	for block := uint64(1); block < uint64(cfg.Blocks); block++ {
		want[0][block<<16], want[0][block<<16|1], want[1][block<<16] = tile, tile, tile
	}
	if !maps.Equal(sent[0], want[0]) || !maps.Equal(sent[1], want[1]) {
		t.Errorf("sent %v, want %v", sent, want)
	}
}

// Z-Image's text has no codes in the first blocks and no rows in the output. Its owner still reads all
// codes, so the other member must wait for it.
func TestCodedStateWithALaggingMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newCodedWorld(t, codedZImage.config(t), 2)
		want, runs := w.requestOf(codedZImage.request(), 1)
		err := w.forwardThrough(runs, runs[0].Split(1000, 1), func(member int, x group.Exchange) group.Exchange {
			if member == group.Leader {
				return x
			}
			return hookedExchange{Exchange: x, onAwait: synctest.Wait}
		})
		w.same("lagging member", want, w.members[group.Leader].Stage().Outputs[0].Host()[:len(want)], err)
	})
}

func TestDamagedCodesAreRefused(t *testing.T) {
	cfg := codedWAN.config(t)
	w := newCodedWorld(t, cfg, 2)
	flip := func(_ group.Exchange, m *group.Message) { w.members[1].Window()[m.At+m.Bytes/2] ^= 1 }
	truncate := func(x group.Exchange, m *group.Message) { // the first half is counted twice
		m.Bytes /= 2
		x.Send(group.Leader, *m)
	}
	for seed, c := range []struct {
		block  int
		damage func(group.Exchange, *group.Message)
	}{{1, flip}, {cfg.Blocks, flip}, {cfg.Blocks, truncate}} {
		want, runs := w.requestOf(codedWAN.request(), uint64(seed))
		err := w.forwardThrough(runs, runs[0].Split(1, 1), func(member int, x group.Exchange) group.Exchange {
			return hookedExchange{Exchange: x, onSend: func(m *group.Message) {
				if member == 1 && m.Item == uint64(c.block)<<16 && m.Bytes > 4 {
					c.damage(x, m)
				}
			}}
		})
		if e, ok := errors.AsType[*group.DamagedError](err); !ok || e.Member != 1 {
			t.Errorf("case %d: got %v, want damaged data from member 1", seed, err)
		}
		got, err := w.forward(runs, nil, group.NewLocal(w.members...), 1)
		w.same("repeated by the leader", want, got, err)
	}
}

func TestCodedStateRefusals(t *testing.T) {
	cfg := codedFlux.config(t)
	w := newCodedWorld(t, cfg, 2)
	_, runs := w.requestOf(codedFlux.request(), 1)
	w.leaderSplits = false
	if _, err := w.forward(runs, nil, group.NewLocal(w.members...), 1, 1); err == nil || !strings.Contains(err.Error(), "divide a tile") {
		t.Errorf("unaligned shares: %v", err)
	}
	cfg.Session = w.members[0].Session()
	for _, c := range []group.Config{{Narrow: true}, {Heads: true}, {Without: []string{"txt"}}} {
		c.Stage = cfg
		if _, err := group.Load(t.Context(), c); err == nil || !strings.Contains(err.Error(), "coded state") {
			t.Errorf("int8 %t, heads %t, without %v: %v", c.Narrow, c.Heads, c.Without, err)
		}
	}
}

// checkCodedOn compares two members with one device on sessions of another engine. It reports false if
// the shares or their chunks fail the batch-invariance check.
func checkCodedOn(t *testing.T, e engine.Engine, c codedCase, kernels string) bool {
	t.Helper()
	open := func(cfg *stage.Config) {
		s, err := e.Open(t.Context(), "cpu")
		must(t, err)
		t.Cleanup(func() { _ = s.Close() })
		cfg.Session, cfg.Kernels = s, kernels
	}
	cfg := c.config(t)
	w := newCodedWorld(t, cfg, 2, func(_ int, c *group.Config) { open(&c.Stage) })
	open(&cfg)
	w.loadReference(cfg)
	want, runs := w.requestOf(c.request(), 1)
	parts := runs[0].Split(6, 1)
	err := errors.Join(runs[0].Alike(t.Context(), parts), runs[0].CheckOverlap(t.Context(), parts, w.chunks))
	if _, differs := errors.AsType[*rowtest.UnlikeError](err); differs {
		t.Logf("%s: %v", c.folder, err)
		return false
	}
	must(t, err)
	got, err := w.forward(runs, nil, group.NewLocal(w.members...), 6, 1)
	w.same(fmt.Sprint(c.folder, parts, kernels), want, got, err)
	return true
}

func TestCodedStateOnPyTorch(t *testing.T) {
	standIn, err := os.ReadFile(filepath.Join("..", "internal", "gputest", "testdata", "int8_attention.py"))
	must(t, err)
	e := torchtest.Engine(t, torch.Config{Threads: 1, More: []torch.Module{{Name: "int8_attention", Text: string(standIn)}}})
	fused := slices.Clone(codedFamilies)
	fused[0].words = sizes{"text_tokens": 128} // FLUX.1's blocks of queries begin with the text
	for kernels, cases := range map[string][]codedCase{"": {codedFlux, codedWAN}, "attention=int8,norm=kitchen": fused} {
		passed := 0
		for _, c := range cases {
			if checkCodedOn(t, e, c, kernels) {
				passed++
			}
		}
		if passed == 0 {
			t.Errorf("no model passed the batch-invariance check with the kernels %q", kernels)
		}
	}
}
