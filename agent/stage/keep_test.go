// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage_test

import (
	"bytes"
	"errors"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/footprint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/wire"
	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

// smallest gives free dimensions values that any family takes, with a reference where it
// takes one.
func smallest(m *graph.Model) graph.Dims {
	dims := graph.Dims{}
	for _, d := range m.Dims {
		switch {
		case d.Derived != nil:
		case d.Name == "B":
			dims[d.Name] = 1
		case d.Min > 0:
			dims[d.Name] = min(max(d.Min, 6), d.Max)
		case d.Request == "ref0_height" || d.Request == "ref0_width":
			dims[d.Name] = 4
		}
	}
	return dims
}

// family is a golden model as a stage's configuration, at small dimensions.
func family(t *testing.T, path string) stage.Config {
	t.Helper()
	f, err := checkpoint.Open(path)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { f.Close() })
	tensors := map[string]arch.Tensor{}
	for _, x := range f.Tensors() {
		tensors[x.Name] = arch.Tensor{Shape: x.Shape, DType: x.DType}
	}
	r, err := families.Recognise(tensors, f.Metadata())
	if err != nil {
		t.Fatal(err)
	}
	m := r.Params.Build(arch.Options{})
	p, err := graph.Specialise(m, smallest(m), tensor.F32)
	if err != nil {
		t.Fatal(err)
	}
	return stage.Config{Checkpoint: stage.Checkpoint{File: f, Source: r.Source}, Program: p, Blocks: m.Blocks(), Head: true, Tail: true}
}

// goldenModels are the golden cases' models, one of each graph, by case.
func goldenModels(t *testing.T) map[string]stage.Config {
	t.Helper()
	root := filepath.Join("..", "..", "model", "arch", "testdata", "golden")
	paths, err := filepath.Glob(filepath.Join(root, "*", "*", "model.*"))
	if err != nil {
		t.Fatal(err)
	}
	out, seen := map[string]stage.Config{}, map[string]bool{}
	for _, path := range paths {
		if strings.Contains(path, "quantised") {
			continue // layers alone, and models that are there as they are
		}
		cfg := family(t, path)
		digest, err := wire.Digest(cfg.Program.Model)
		if err != nil {
			t.Fatal(err)
		}
		name, err := filepath.Rel(root, filepath.Dir(path))
		if err != nil {
			t.Fatal(err)
		}
		if !seen[digest] {
			seen[digest], out[filepath.ToSlash(name)] = true, cfg
		}
	}
	return out
}

// keepable says whether a model has anything that is worth keeping.
func keepable(t *testing.T, cfg stage.Config) bool {
	t.Helper()
	s := footprint.Stage{Program: cfg.Program, Blocks: cfg.Blocks, Head: true, Tail: true}
	n, err := s.StepCacheBytes()
	if err != nil {
		t.Fatal(err)
	}
	return n > 0
}

// withLoRA is the configuration with a LoRA on some linears, whose strength comes with
// every step.
func withLoRA(t *testing.T, cfg stage.Config, linears ...string) stage.Config {
	t.Helper()
	shapes := cfg.Program.Model.Weights()
	var data []safetensors.Data
	for _, name := range linears {
		w := shapes[name+".weight"]
		for part, shape := range map[string]tensor.Shape{"lora_up": {w[0], 2}, "lora_down": {2, w[1]}} {
			v := make([]float32, shape[0]*shape[1])
			for i := range v {
				v[i] = float32((i*37+len(name))%23)/46 - 0.2
			}
			raw := make([]byte, 4*len(v))
			tensor.PutF32(raw, v)
			data = append(data, safetensors.Data{Entry: safetensors.Entry{Name: name + "." + part + ".weight", DType: tensor.F32, Shape: shape}, Bytes: raw})
		}
	}
	var b bytes.Buffer
	path := filepath.Join(t.TempDir(), "lora.safetensors")
	if err := errors.Join(safetensors.Encode(&b, data, nil), os.WriteFile(path, b.Bytes(), 0o600)); err != nil {
		t.Fatal(err)
	}
	file, err := checkpoint.Open(path)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { file.Close() })
	m, c := applied(t, cfg.Checkpoint.File, file, lora.Add)
	p, err := graph.Specialise(m, smallest(m), tensor.F32)
	if err != nil {
		t.Fatal(err)
	}
	cfg.Checkpoint, cfg.Program = c, p
	return cfg
}

// seeded are float32 values in [-0.5, 0.5).
func seeded(dst []byte, seed uint64) {
	r := rand.New(rand.NewPCG(seed, 1))
	v := make([]float32, len(dst)/4)
	for i := range v {
		v[i] = r.Float32() - 0.5
	}
	tensor.PutF32(dst, v)
}

// step is a forward of one run: which conditioning, x and strength of LoRAs.
type step struct{ run, given, x, strength int }

// steps runs forwards of two runs on a loaded stage.
type steps struct {
	anew  bool
	stage *stage.Stage
	runs  [2]*stage.Run
	given [3]engine.Buffer
}

func newSteps(t *testing.T, cfg stage.Config) *steps {
	t.Helper()
	s := &steps{stage: load(t, cfg, nil)}
	for i := range s.runs {
		var err error
		if s.runs[i], err = s.stage.NewRun(t.Context(), smallest(cfg.Program.Model)); err != nil {
			t.Fatal(err)
		}
	}
	for i := range s.given {
		var err error
		if s.given[i], err = cfg.Session.HostBuffer(graph.ConditioningLayout(s.runs[0].Program()).Bytes); err != nil {
			t.Fatal(err)
		}
		seeded(s.given[i].Host(), uint64(i))
	}
	return s
}

func (s *steps) do(t *testing.T, x step, stop func() bool) ([]byte, error) {
	t.Helper()
	l, _ := graph.StepLayout(s.runs[0].Program())
	for _, v := range l.Values {
		at := s.stage.Inputs[0].Host()[v.Place.Offset : v.Place.Offset+v.Bytes]
		seeded(at, uint64(100+x.x))
		if v.Name == graph.HeaderInput {
			clear(at)
		}
		if v.Name == graph.LoRAStrength {
			tensor.PutF32(at, []float32{float32(x.strength) / 2})
		}
	}
	clear(s.stage.Outputs[0].Host())
	_, err := s.runs[x.run].Do(t.Context(), stage.Forward{Conditioning: s.given[x.given], Stop: stop, Anew: s.anew})
	return bytes.Clone(s.stage.Outputs[0].Host()), err
}

func (s *steps) close() {
	for _, r := range s.runs {
		r.Close()
	}
	for _, b := range s.given {
		b.Free()
	}
	s.stage.Close()
}

// What a stage keeps over the steps gives the bits of making it in every step: for
// every family, whatever conditionings, strengths and runs follow each other, after
// cancelled forwards, and when it is given up in the middle of one.
func TestKeeping(t *testing.T) {
	cases := goldenModels(t)
	cases["wan with a LoRA"] = withLoRA(t, cases["wan/flf2v"], "text_embedding.0", "blocks.0.cross_attn.k", "blocks.0.cross_attn.v", "blocks.1.ffn.0")
	cases["qwen_image21 with a LoRA"] = withLoRA(t, cases["qwen_image21/edit_slots"], apartLayers...)
	for _, name := range []string{"wan/vace_two", "z_image/t2i", "krea2/edit_index", "flux2/t2i", "ltx2/v23_i2v"} {
		cases[name+" with a coded state"] = withStateBits(t, cases[name], 3)
	}
	for name, cfg := range cases {
		t.Run(name, func(t *testing.T) {
			cfg.Session = session(t, 0)
			plain := newSteps(t, cfg)
			plain.anew = true
			defer plain.close()
			keeper := &stage.Keeper{}
			cfg.Keeper = keeper
			keeps := newSteps(t, cfg)
			defer keeps.close()
			r, want := rand.New(rand.NewPCG(7, 7)), map[step][]byte{}
			before := used(cfg.Session)
			for i := range 40 {
				x := step{run: r.IntN(2), given: r.IntN(3), x: r.IntN(3), strength: r.IntN(3)}
				if i%4 > 0 { // as the steps of a run mostly are
					x.run, x.given, x.strength = 0, i%2, 1
				}
				if want[x] == nil {
					var err error
					if want[x], err = plain.do(t, x, nil); err != nil {
						t.Fatal(err)
					}
				}
				event, asked, at := r.IntN(6), 0, 1+r.IntN(cfg.Blocks+1)
				got, err := keeps.do(t, x, func() bool {
					asked++
					if event == 1 && asked == at {
						keeper.GiveUp()()
					}
					return event == 2 && asked == at
				})
				switch {
				case event == 2 && errors.Is(err, stage.ErrStopped):
				case err != nil || !bytes.Equal(got, want[x]):
					t.Fatalf("forward %d, %+v: other bits (%v)", i, x, err)
				case i == 3 && keepable(t, cfg) && used(cfg.Session) <= before:
					t.Error("nothing is kept")
				}
			}
			keeper.GiveUp()()
			if n := used(cfg.Session); n != before {
				t.Errorf("%v in use when all is given up, %v before", n, before)
			}
		})
	}
}

// Two models that have a device by turns keep things while they have it, and leave
// nothing of them behind. Whatever is lent and taken back in between, the bits are those
// of making everything in every step.
func TestKeepingByTurns(t *testing.T) {
	for name, cfg := range goldenModels(t) {
		t.Run(name, func(t *testing.T) {
			cfg.Session = newBox(t, 0, 0, 0).device
			plain := newSteps(t, cfg)
			plain.anew = true
			defer plain.close()
			if _, err := plain.do(t, step{}, nil); err != nil {
				t.Fatal(err)
			}
			_, alone, _ := cfg.Session.Account()
			b := newBox(t, alone+alone/2, 0, 0)
			cfg.Session, cfg.Keeper, cfg.Turns, cfg.Aside = b.device, &stage.Keeper{}, true, len(name)%2 == 0
			var pair [2]*steps
			for i := range pair {
				pair[i] = newSteps(t, cfg)
				defer pair[i].close()
				if err := pair[i].stage.Yield(t.Context()); err != nil {
					t.Fatal(err)
				}
			}
			idle, keeps := used(b.device), 0
			r, want := rand.New(rand.NewPCG(7, 7)), map[step][]byte{}
			for turn := range 8 {
				now, other := pair[turn%2], pair[1-turn%2]
				if _, err := now.stage.Resume(t.Context(), 0); err != nil {
					t.Fatal(err)
				}
				before := used(b.device)
				for i := range 4 {
					x := step{run: turn / 4, given: i % 2, x: r.IntN(3)}
					if want[x] == nil {
						var err error
						if want[x], err = plain.do(t, x, nil); err != nil {
							t.Fatal(err)
						}
					}
					// As the server does before each forward.
					if err := other.stage.Yield(t.Context()); err != nil {
						t.Fatal(err)
					}
					if _, err := now.stage.Resume(t.Context(), 0); err != nil {
						t.Fatal(err)
					}
					if i == 1 && used(b.device) > before {
						keeps++
					}
					if got, err := now.do(t, x, nil); err != nil || !bytes.Equal(got, want[x]) {
						t.Fatalf("turn %d, forward %d: other bits (%v)", turn, i, err)
					}
					switch {
					case i == 2 && turn%4 < 2:
						if _, err := now.stage.Lend(t.Context(), alone/4); err != nil && !errors.Is(err, stage.ErrNothingToLend) {
							t.Fatal(err)
						}
					case i == 3 && turn%3 == 0:
						if err := now.stage.Restore(t.Context()); err != nil {
							t.Fatal(err)
						}
					}
				}
				if err := now.stage.Yield(t.Context()); err != nil {
					t.Fatal(err)
				}
				if n := used(b.device); n != idle {
					t.Errorf("turn %d: idle stages have %v, %v before", turn, n, idle)
				}
				if err := now.stage.Restore(t.Context()); err != nil {
					t.Fatal(err)
				}
			}
			if want := 8; keepable(t, cfg) && keeps != want {
				t.Errorf("in %d of %d turns something is kept", keeps, want)
			}
		})
	}
}

// What is kept takes memory that is left, and no more: with what the stage needs and
// not a byte beside it, a run goes as without.
func TestKeepingTakesWhatIsLeft(t *testing.T) {
	cfg := family(t, filepath.Join("..", "..", "model", "arch", "testdata", "golden", "wan", "flf2v", "model.safetensors"))
	run := func(limit tensor.Bytes, keep bool) (out []byte, need, peak tensor.Bytes) {
		cfg.Session = session(t, limit)
		st := load(t, cfg, nil)
		defer st.Close()
		r, f := begin(t, cfg.Session, st, smallest(cfg.Program.Model))
		defer func() { r.Close(); f.Conditioning.Free() }()
		f.Anew = !keep
		for range 3 {
			if _, err := r.Do(t.Context(), f); err != nil {
				t.Fatal(err)
			}
		}
		_, peak, _ = cfg.Session.Account()
		return bytes.Clone(st.Outputs[0].Host()), st.Need().Device, peak
	}
	want, need, alone := run(0, false)
	for beside := tensor.Bytes(0); beside <= 64<<10; beside += 8 << 10 {
		limit := max(need, alone) + beside
		got, _, peak := run(limit, true)
		if !bytes.Equal(got, want) || peak > limit {
			t.Errorf("with %v beside what it needs: other bits, or a peak of %v of %v", beside, peak, limit)
		}
		if beside == 64<<10 && peak <= alone {
			t.Errorf("nothing is kept in %v", beside)
		}
	}
}

// What a stage on another device may still take is no reason to keep less.
func TestKeepingBesideAnotherDevice(t *testing.T) {
	cfg := family(t, filepath.Join("..", "..", "model", "arch", "testdata", "golden", "wan", "flf2v", "model.safetensors"))
	kept := func(limit tensor.Bytes, beside bool) (n, peak tensor.Bytes) {
		b := newBox(t, limit, 0, 0)
		cfg := cfg
		cfg.Session, cfg.Keeper = b.device, &stage.Keeper{}
		st := load(t, cfg, nil)
		defer st.Close()
		if beside {
			cfg.Session = b.peer
			defer load(t, cfg, nil).Close()
		}
		r, f := begin(t, b.device, st, smallest(cfg.Program.Model))
		defer func() { r.Close(); f.Conditioning.Free() }()
		if _, err := r.Do(t.Context(), f); err != nil {
			t.Fatal(err)
		}
		_, peak, _ = b.device.Account()
		return st.Kept(), peak
	}
	all, most := kept(0, false)
	if all == 0 {
		t.Fatal("nothing is kept")
	}
	for short := tensor.Bytes(0); short <= 32<<10; short += 8 << 10 {
		alone, _ := kept(most+32<<10-short, false)
		if n, _ := kept(most+32<<10-short, true); n != alone {
			t.Errorf("with a stage on another device %v are kept, alone %v", n, alone)
		}
	}
}

// apartLayers are linears of Qwen-Image 2.1 that text, references and picture share.
var apartLayers = []string{"img_in", "transformer_blocks.0.attn.to_k", "transformer_blocks.1.img_mlp.gate_up"}

// Of Qwen-Image 2.1 the keys and values of text and references are kept, in every block,
// and nothing else where nobody asks for it: whatever LoRAs its layers have, and for the
// first of two stages with what that hands on.
func TestKeepingKeysAndValues(t *testing.T) {
	plain := family(t, filepath.Join("..", "..", "model", "arch", "testdata", "golden", "qwen_image21", "edit_slots", "model.safetensors"))
	for name, c := range map[string]struct {
		cfg   stage.Config
		first bool
	}{"plain": {cfg: plain}, "with a LoRA": {cfg: withLoRA(t, plain, apartLayers...)}, "the first stage": {cfg: plain, first: true}} {
		cfg := c.cfg
		cfg.Session = session(t, 0)
		block := cfg.Program.Runs[0]
		rows := block.State[0].Bytes // of what stands before the picture
		want := 2 * tensor.Bytes(cfg.Blocks) * graph.Aligned(rows)
		if c.first {
			cfg.Blocks, cfg.Tail = 1, false
			want = 3 * graph.Aligned(rows)
		}
		st := load(t, cfg, nil)
		r, f := begin(t, cfg.Session, st, smallest(cfg.Program.Model))
		var share [2]float64
		for i := range share {
			res, err := r.Do(t.Context(), f)
			if err != nil {
				t.Fatal(err)
			}
			share[i] = res.Share
		}
		if share[0] != 1 || share[1] <= 0 || share[1] > 0.8 { // of 58 rows 22 are the text's and a reference's
			t.Errorf("%s: the first step does %v of the work, the second %v", name, share[0], share[1])
		}
		if got := st.Kept(); got != want {
			t.Errorf("%s: %v are kept, want %v", name, got, want)
		}
		r.Close()
		f.Conditioning.Free()
		st.Close()
	}
}

func TestALaterRunCompilesNothing(t *testing.T) {
	cfg := family(t, filepath.Join("..", "..", "model", "arch", "testdata", "golden", "wan", "flf2v", "model.safetensors"))
	counter := &compileCounter{Session: session(t, 0)}
	cfg.Session, cfg.Keeper = counter, &stage.Keeper{}
	s := newSteps(t, cfg)
	whole := counter.compiled.Load()
	if _, err := s.do(t, step{}, nil); err != nil || counter.compiled.Load() == whole {
		t.Fatalf("the step cache compiled no parts: %v", err)
	}
	withParts := counter.compiled.Load()
	s.runs[0].Close()
	var err error
	if s.runs[0], err = s.stage.NewRun(t.Context(), smallest(cfg.Program.Model)); err != nil {
		t.Fatal(err)
	}
	got, err := s.do(t, step{given: 1, x: 1}, nil)
	s.anew = true
	want, wantErr := s.do(t, step{run: 1, given: 1, x: 1}, nil)
	if err != nil || wantErr != nil || !bytes.Equal(got, want) {
		t.Errorf("the later run has another output: %v, %v", err, wantErr)
	}
	if n := counter.compiled.Load() - withParts; n != 0 {
		t.Errorf("the later run compiled %d segments", n)
	}
	ofStage := whole / 3 // the stage and each of its two runs have compiled all segments
	if s.close(); counter.released.Load() != withParts-ofStage {
		t.Errorf("%d of the runs' %d programs were released", counter.released.Load(), withParts-ofStage)
	}
}
