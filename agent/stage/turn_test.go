// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage_test

import (
	"bytes"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/model/tensor"
)

// turner is a stage with an open run.
type turner struct {
	*stage.Stage
	run     *stage.Run
	forward stage.Forward
}

func takesTurns(t *testing.T, s engine.Session, cfg stage.Config) turner {
	t.Helper()
	cfg.Turns = true
	st, err := stage.Load(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	r, f := begin(t, s, st, workload())
	return turner{st, r, f}
}

func (x turner) do(t *testing.T) []byte {
	t.Helper()
	clear(x.Outputs[0].Host())
	if _, err := x.run.Do(t.Context(), x.forward); err != nil {
		t.Fatal(err)
	}
	return bytes.Clone(x.Outputs[0].Host())
}

func (x turner) end() {
	x.run.Close()
	x.forward.Conditioning.Free()
	x.Close()
}

// Two stages on a device that has no room for both compute by turns, with the same
// bits and with runs that stay open.
func TestTurns(t *testing.T) {
	want := reference(t)
	for name, change := range map[string]func(*box, *stage.Config){
		"from RAM":      func(_ *box, c *stage.Config) { c.Aside = true },
		"from the file": func(*box, *stage.Config) {},
		"stored":        func(_ *box, c *stage.Config) { c.Stored, c.Aside = true, true },
		"stored, file":  func(_ *box, c *stage.Config) { c.Stored = true },
		"beside a tier": func(b *box, c *stage.Config) {
			c.Aside, c.Tiers = true, []offload.Tier{b.tier(offload.RAM, 1, 1), b.tier(offload.Remote, 2, 1)}
		},
		"on disk besides": func(b *box, c *stage.Config) { c.Tiers = []offload.Tier{b.tier(offload.Disk, 1, 1)} },
	} {
		t.Run(name, func(t *testing.T) {
			free := newBox(t, 0, 0, 0)
			cfg := free.config()
			change(free, &cfg)
			alone := forwardOnce(t, free.device, cfg).Need()
			b := newBox(t, alone.Device+alone.Device/3, 0, 0)
			load := func() turner {
				cfg := b.config()
				change(b, &cfg)
				return takesTurns(t, b.device, cfg)
			}
			first := load()
			if got := first.do(t); !bytes.Equal(got, want) {
				t.Fatal("other bits than the plain engine's")
			}
			all := used(b.device)
			for range 2 {
				if err := first.Yield(t.Context()); err != nil {
					t.Fatal(err)
				}
			}
			if left := used(b.device); 4*left > all {
				t.Errorf("idle, it keeps %v of %v", left, all)
			}
			if _, err := first.run.Do(t.Context(), first.forward); err == nil {
				t.Error("an idle stage computed")
			}
			if got := first.Aside() > 0; got != cfg.Aside {
				t.Errorf("%v are counted in RAM", first.Aside())
			}
			second := load()
			for range 3 {
				if got := second.do(t); !bytes.Equal(got, want) {
					t.Error("the second one: other bits")
				}
				if err := second.Yield(t.Context()); err != nil {
					t.Fatal(err)
				}
				if took, err := first.Resume(t.Context(), 0); err != nil || took <= 0 {
					t.Fatalf("resumed in %v: %v", took, err)
				}
				if got := first.do(t); !bytes.Equal(got, want) {
					t.Error("the first one: other bits")
				}
				if err := first.Yield(t.Context()); err != nil {
					t.Fatal(err)
				}
				if _, err := second.Resume(t.Context(), 0); err != nil {
					t.Fatal(err)
				}
			}
			first.end()
			second.end()
		})
	}
}

// A device that computes in RAM has its weights read again.
func TestTurnsOnACPU(t *testing.T) {
	m := golden(t)
	s := session(t, 0)
	cfg := part(s, parse(t, newSource(m.raw)), m.program, 0, 5)
	x := takesTurns(t, s, cfg)
	defer x.end()
	want := x.do(t)
	all := used(s)
	if err := x.Yield(t.Context()); err != nil {
		t.Fatal(err)
	}
	if left := used(s); 2*left > all {
		t.Errorf("idle, it keeps %v of %v", left, all)
	}
	if _, err := x.Resume(t.Context(), 0); err != nil {
		t.Fatal(err)
	}
	if got := x.do(t); !bytes.Equal(got, want) || used(s) != all {
		t.Errorf("other bits, or %v in use where %v were", used(s), all)
	}
}

// Without room the device stays with whoever has it, and the next try succeeds.
func TestResumeWithoutRoom(t *testing.T) {
	want := reference(t)
	free := newBox(t, 0, 0, 0)
	need := forwardOnce(t, free.device, free.config()).Need()
	for _, aside := range []bool{false, true} {
		b := newBox(t, need.Device, 0, 0)
		cfg := b.config()
		cfg.Aside = aside
		x := takesTurns(t, b.device, cfg)
		if err := x.Yield(t.Context()); err != nil {
			t.Fatal(err)
		}
		idle := used(b.device)
		for _, part := range []tensor.Bytes{2, 10} { // too little for the weights, for scratch
			other, err := b.device.Buffer((need.Device - idle) / part)
			if err != nil {
				t.Fatal(err)
			}
			if _, err := x.Resume(t.Context(), 0); !errors.Is(err, engine.ErrNoMemory) {
				t.Errorf("resumed without room: %v", err)
			}
			other.Free()
			if used(b.device) != idle {
				t.Errorf("%v in use after a failure, %v before", used(b.device), idle)
			}
		}
		if _, err := x.Resume(t.Context(), 0); err != nil || !bytes.Equal(x.do(t), want) {
			t.Errorf("resumed: %v, or other bits", err)
		}
		x.end()
	}
}

// Memory that is lent stays free when the other stage takes the device.
func TestTurnsLeaveWhatIsLent(t *testing.T) {
	want := reference(t)
	free := newBox(t, 0, 0, 0)
	need := forwardOnce(t, free.device, free.config()).Need()
	for _, aside := range []bool{false, true} {
		t.Run(fmt.Sprint("aside ", aside), func(t *testing.T) {
			b := newBox(t, need.Device, 0, 0)
			cfg := b.config()
			cfg.Aside, cfg.Ring = aside, 1
			x := takesTurns(t, b.device, cfg)
			defer x.end()
			all := used(b.device)
			if err := x.Yield(t.Context()); err != nil {
				t.Fatal(err)
			}
			if n := x.Lendable(); n != 0 {
				t.Errorf("an idle stage lends %v", n)
			}
			if _, err := x.Lend(t.Context(), 1); !errors.Is(err, stage.ErrNothingToLend) {
				t.Errorf("an idle stage lent: %v", err)
			}
			keep := need.Device / 8
			if _, err := x.Resume(t.Context(), keep); err != nil {
				t.Fatal(err)
			}
			if left := need.Device - used(b.device); left < keep {
				t.Errorf("%v are free, %v are lent", left, keep)
			}
			if !bytes.Equal(x.do(t), want) {
				t.Error("other bits beside what is lent")
			}
			if err := x.Yield(t.Context()); err != nil {
				t.Fatal(err)
			}
			ram := x.Aside()
			if err := x.Restore(t.Context()); err != nil {
				t.Fatal(err)
			}
			if aside && x.Aside() <= ram {
				t.Errorf("%v of RAM are counted for turns, %v before what was lent came to them", x.Aside(), ram)
			}
			if _, err := x.Resume(t.Context(), 0); err != nil || used(b.device) != all || !bytes.Equal(x.do(t), want) {
				t.Errorf("taken back while idle: %v; %v in use, %v before, or other bits", err, used(b.device), all)
			}
		})
	}
}

// What turns have copied to RAM is lent from there: a second copy is not made.
func TestLendAfterTurns(t *testing.T) {
	want := reference(t)
	b := newBox(t, 0, 0, 0)
	cfg := b.config()
	cfg.Aside = true
	x := takesTurns(t, b.device, cfg)
	defer x.end()
	if err := x.Yield(t.Context()); err != nil {
		t.Fatal(err)
	}
	if _, err := x.Resume(t.Context(), 0); err != nil {
		t.Fatal(err)
	}
	host, _, _ := b.host.Use()
	aside := x.Aside()
	if _, err := x.Lend(t.Context(), aside/2); err != nil {
		t.Fatal(err)
	}
	if n, _, _ := b.host.Use(); n != host || x.Aside() >= aside {
		t.Errorf("%v of RAM in use, %v before; %v are counted for turns, %v before", n, host, x.Aside(), aside)
	}
	if !bytes.Equal(x.do(t), want) {
		t.Error("other bits")
	}
}

// taking is a device on which something is asked whenever memory is taken.
type taking struct {
	engine.Session
	ask func()
}

func (w *taking) Buffer(n tensor.Bytes) (engine.Buffer, error) {
	w.ask()
	return w.Session.Buffer(n)
}

func (w *taking) HostBuffer(n tensor.Bytes) (engine.Buffer, error) {
	w.ask()
	return w.Session.HostBuffer(n)
}

// A change of turns takes as long as the weights do: whoever asks about the stage
// meanwhile has an answer.
func TestAskedWhileTurnsChange(t *testing.T) {
	for _, aside := range []bool{false, true} {
		b := newBox(t, 0, 0, 0)
		w := &taking{Session: b.device, ask: func() {}}
		cfg := b.config()
		cfg.Session, cfg.Aside = w, aside
		x := takesTurns(t, b.device, cfg)
		asked := 0
		w.ask = func() {
			answered := make(chan struct{})
			go func() {
				defer close(answered)
				x.Idle()
				x.Traffic()
				if len(x.Resting()) == 0 {
					t.Error("nothing rests anywhere")
				}
			}()
			select {
			case <-answered:
				asked++
			case <-time.After(10 * time.Second):
				t.Error("no answer while turns change")
				w.ask = func() {}
			}
		}
		if err := x.Yield(t.Context()); err != nil {
			t.Fatal(err)
		}
		if (asked > 0) != aside {
			t.Errorf("asked %d times while it left the device", asked)
		}
		if _, err := x.Resume(t.Context(), 0); err != nil {
			t.Fatal(err)
		}
		if asked == 0 {
			t.Error("nobody asked")
		}
		w.ask = func() {}
		x.end()
	}
}

// The plans of a pair arrive one after the other, so the first loads while the second still has its copies in RAM.
func TestLoadEvictsRAMCopiesOfTheOtherModel(t *testing.T) {
	want := reference(t)
	loadPair := func(host tensor.Bytes) (b *box, waiting, loaded turner) {
		b = newBox(t, 0, 0, host)
		keeper, cfg, other := &stage.Keeper{}, b.config(), b.config(b.tier(offload.RAM, 1, 4))
		cfg.Aside, cfg.Keeper, other.Keeper = true, keeper, keeper
		waiting = takesTurns(t, b.device, cfg)
		if err := waiting.Yield(t.Context()); err != nil {
			t.Fatal(err)
		}
		return b, waiting, takesTurns(t, b.device, other)
	}
	b, waiting, loaded := loadPair(0)
	_, peak, _ := b.host.Use()
	copies := waiting.Aside()
	waiting.end()
	loaded.end()

	_, waiting, loaded = loadPair(peak - copies/2)
	defer waiting.end()
	defer loaded.end()
	if kept := waiting.Aside(); len(loaded.Moved()) > 0 || kept == 0 || kept >= copies {
		t.Errorf("the load moved %v, and %v of %v stayed copied", loaded.Moved(), kept, copies)
	}
	if !bytes.Equal(loaded.do(t), want) || loaded.Yield(t.Context()) != nil || !bytes.Equal(waiting.resume(t).do(t), want) {
		t.Error("an output differs, or the device was not released")
	}
}
