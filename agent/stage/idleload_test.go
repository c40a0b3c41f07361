// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage_test

import (
	"bytes"
	"testing"

	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/agent/stage"
)

// secondConfig returns the configuration of a pair's second model, and the counter of its reads.
func secondConfig(t *testing.T, b *box) (stage.Config, *source) {
	file, cfg := newSource(b.raw), b.config(b.tier(offload.RAM, 1, 1))
	cfg.Checkpoint, cfg.Stored, cfg.Turns = part(b.device, parse(t, file), b.program, 0, 5).Checkpoint, true, true
	cfg.TakeDevice = func() error {
		t.Error("the load takes the device")
		return nil
	}
	file.forget()
	return cfg, file
}

func (x turner) resume(t *testing.T) turner {
	t.Helper()
	if _, err := x.Resume(t.Context(), 0); err != nil {
		t.Fatal(err)
	}
	return x
}

// The second load stands for a change of LoRAs, which takes the weights over.
func TestIdleLoadReadsEachWeightOnce(t *testing.T) {
	want := reference(t)
	for name, change := range map[string]func(*stage.Config){
		"waiting in RAM":      func(c *stage.Config) { c.Aside, c.KeepRAMCopies = true, true },
		"waiting in the file": func(*stage.Config) {},
		"packed":              func(c *stage.Config) { c.Stored, c.Tiers = false, nil },
	} {
		t.Run(name, func(t *testing.T) {
			b := newBox(t, 0, 0, 0)
			cfg, file := secondConfig(t, b)
			change(&cfg)
			var err error
			if cfg.Previous, err = stage.Load(t.Context(), cfg); err != nil {
				t.Fatal(err)
			}
			x := takesTurns(t, b.device, cfg)
			defer x.end()
			if _, peak, _ := b.device.Account(); !x.Idle() || 10*peak > x.Need().Device {
				t.Errorf("the loads used %v of the device", peak)
			}
			loaded := file.total
			if !bytes.Equal(x.resume(t).do(t), want) {
				t.Error("the output differs")
			}
			if file.total > int64(len(b.raw)) || (file.total == loaded) != cfg.Aside {
				t.Errorf("read %d bytes while idle and %d in all, from a file of %d", loaded, file.total, len(b.raw))
			}
		})
	}
}

func TestIdleLoadOffloadsWhatDoesNotFitLater(t *testing.T) {
	want := reference(t)
	for _, isAside := range []bool{false, true} {
		b := newBox(t, 0, 0, 0)
		cfg, file := secondConfig(t, b)
		_, _, limit := b.device.Account()
		cfg.Aside = isAside
		planned := takesTurns(t, b.device, cfg)
		planned.end()
		cfg.Reserve = limit - planned.Need().Device*9/10
		x := takesTurns(t, b.device, cfg)
		for reads := 0; x.Idle() && reads < 1000; reads += 3 { // a failed read leaves no incomplete block
			file.left = reads
			_, _ = x.Resume(t.Context(), 0)
		}
		if !bytes.Equal(x.do(t), want) || len(x.Moved()) == 0 || used(b.device) > limit-cfg.Reserve {
			t.Errorf("another output, or %v in use after the moves %v", used(b.device), x.Moved())
		}
		x.end()
	}
}

func TestLoadTakesTheDeviceIfItMust(t *testing.T) {
	for name, change := range map[string]func(*stage.Config){
		"packed weights in RAM": func(c *stage.Config) { c.Stored = false },
		"a strict fit":          func(c *stage.Config) { c.Fit = offload.Strict },
		"a download":            func(c *stage.Config) { c.Checkpoint.Ahead = func([]string) {} },
	} {
		b, calls := newBox(t, 0, 0, 0), 0
		cfg, _ := secondConfig(t, b)
		cfg.TakeDevice = func() error { calls++; return nil }
		change(&cfg)
		x := takesTurns(t, b.device, cfg)
		if x.Idle() || calls != 1 {
			t.Errorf("%s: idle %v after %d calls", name, x.Idle(), calls)
		}
		x.end()
	}
}
