// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package trial

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/agent/calibration"
	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/tensor"
)

// fakeDevice is a session that only identifies its device, with scripted trials.
type fakeDevice struct {
	torch.KernelSession
	class, libraries string
	outcome          func(*Result) error // an error ends the run before that result
	tried            []kernels.Kernel
}

func (f *fakeDevice) Device() engine.Device {
	return engine.Device{ID: "cpu", Unified: true, DTypes: []tensor.DType{tensor.BF16}, Class: func(tensor.DType) string { return f.class }}
}
func (f *fakeDevice) Libraries(context.Context) (string, error) { return f.libraries, nil }
func (f *fakeDevice) Engine() *torch.Engine                     { return nil }

func (f *fakeDevice) run(_ context.Context, _ *torch.Engine, _ engine.DeviceID, o Options) (results []Result, err error) {
	for _, k := range o.Kernels {
		r := newResult(k, tensor.BF16, "")
		if err := f.outcome(&r); err != nil {
			return results, err
		}
		f.tried, results = append(f.tried, k), append(results, r)
	}
	return results, nil
}

func newCache(t *testing.T) (*Cache, *fakeDevice) {
	f := &fakeDevice{class: "torch/2.9", libraries: "comfy-kitchen 1", outcome: func(*Result) error { return nil }}
	return &Cache{Dir: calibration.Dir(t.TempDir()), Build: "1", Log: slog.New(slog.DiscardHandler), run: f.run}, f
}

func TestResultsAreStoredPerVersion(t *testing.T) {
	c, f := newCache(t)
	all := len(kernels.Candidates())
	for _, step := range []struct {
		name   string
		change func()
		repeat bool
		tried  int
	}{
		{"first start", func() {}, false, all},
		{"second start", func() {}, false, 0},
		{"new library", func() { f.libraries = "comfy-kitchen 2" }, false, all},
		{"new PyTorch", func() { f.class = "torch/2.10" }, false, all},
		{"new build", func() { c.Build = "2" }, false, all},
		{"new driver", func() {
			r := Stored(c.Dir)[0]
			r.Driver = "570.1"
			writeRecord(recordPath(c.Dir, &r), r)
		}, false, all},
		{"damaged file", func() { os.WriteFile(recordPath(c.Dir, &Stored(c.Dir)[0]), []byte("{"), 0o600) }, false, all},
		{"forced", func() {}, true, all},
		{"unchanged", func() {}, false, 0},
	} {
		step.change()
		f.tried = nil
		if got := c.Results(t.Context(), f, step.repeat).Results; len(f.tried) != step.tried || len(got) != all {
			t.Errorf("%s: %d trials and %d results, want %d and %d", step.name, len(f.tried), len(got), step.tried, all)
		}
	}
}

func TestOnlyIncompleteTrialsAreRepeated(t *testing.T) {
	c, f := newCache(t)
	f.outcome = func(r *Result) error {
		if r.Transient = r.Role == kernels.FP8; r.Role == kernels.State {
			return errors.New("the device is needed")
		}
		return nil
	}
	last, _ := find(c.Results(t.Context(), f, false).Results, kernels.Kernel{Role: kernels.State, Name: "triton"}, tensor.BF16)
	if !last.Pending || !last.Transient || !strings.Contains(last.Reason, "not tried yet (the device is needed)") {
		t.Errorf("the interrupted trial is %#v", last)
	}
	f.tried, f.outcome = nil, func(*Result) error { return nil }
	c.Results(t.Context(), f, false)
	if want := []kernels.Kernel{{Role: kernels.FP8, Name: "torch"}, last.Kernel}; !slices.Equal(f.tried, want) {
		t.Errorf("tried %v again, want %v", f.tried, want)
	}
}

func TestSettingsForceAndExcludeKernels(t *testing.T) {
	c, f := newCache(t)
	all := kernels.Candidates()
	slower, wrong, excluded := all[0], all[1], all[2]
	f.outcome = func(r *Result) error {
		r.Reason, r.Slower = "left out", r.Kernel != wrong
		return nil
	}
	c.Settings = Settings{Force: []kernels.Kernel{slower, wrong}, Exclude: []kernels.Kernel{excluded}}
	got := c.Results(t.Context(), f, false).Results
	if got[0].Reason != "" || got[1].Reason == "" || !strings.Contains(got[2].Reason, "exclude_kernels") || slices.Contains(f.tried, excluded) {
		t.Errorf("got %#v after trying %v", got[:3], f.tried)
	}
	c.Settings, f.tried = Settings{}, nil
	if got = c.Results(t.Context(), f, false).Results; !got[0].Slower || !slices.Equal(f.tried, all[2:3]) {
		t.Errorf("without the settings: got %#v after trying %v", got[0], f.tried)
	}
}
