// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package gpu

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"time"

	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/pytorch"
	"github.com/distorch/distorch/bench/internal/synthetic"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// unpack writes the embedded Python programs into the folder of the run.
func unpack(o *harness.Options) error {
	for _, name := range []string{"forward.py", "rivals.py"} {
		text, err := o.Scripts.ReadFile("python/" + name)
		if err == nil {
			err = os.WriteFile(filepath.Join(o.Dir, name), text, 0o600)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// eager is a forward in eager PyTorch in a process of its own.
type eager struct {
	*pytorch.Process
	dir       string
	attention string // that PyTorch chose
}

// size is a model's and a request's.
type size struct {
	hidden, heads, double, single int64
	text, wide, high              int64 // tokens, pixels
}

func (z size) model() *graph.Model { return synthetic.FluxGraph(z.hidden, z.heads, z.double, z.single) }

// startEager loads the model on a device.
func startEager(ctx context.Context, o *harness.Options, z size, device string, compute tensor.DType) (_ *eager, err error) {
	cmd := exec.CommandContext(ctx, o.Python, filepath.Join(o.Dir, "forward.py"), strconv.Itoa(o.Threads))
	cmd.Env = append(os.Environ(), "OMP_NUM_THREADS="+strconv.Itoa(o.Threads), "MKL_NUM_THREADS="+strconv.Itoa(o.Threads))
	t, err := pytorch.Start(cmd)
	if err != nil {
		return nil, err
	}
	e := &eager{Process: t, dir: o.Dir}
	defer func() {
		if err != nil {
			err = errors.Join(err, t.Close())
		}
	}()
	var loaded struct {
		Attention string `json:"attention"`
	}
	err = t.Ask(map[string]any{
		"op": "load", "device": device, "dtype": map[tensor.DType]string{tensor.F32: "f32", tensor.BF16: "bf16"}[compute],
		"hidden": z.hidden, "heads": z.heads, "double": z.double, "single": z.single, "text": z.text,
		"rows": z.high / 16, "cols": z.wide / 16, "base": filepath.Join(o.Dir, "base.bin"),
	}, &loaded)
	e.attention = loaded.Attention
	return e, err
}

// give hands over the inputs that are laid out in parts of memory.
func (e *eager) give(parts ...func() (graph.Layout, []byte)) error {
	for _, p := range parts {
		l, mem := p()
		for _, v := range l.Values {
			if err := os.WriteFile(filepath.Join(e.dir, v.Name+".bin"), mem[v.Place.Offset:v.Place.Offset+v.Bytes], 0o600); err != nil {
				return err
			}
		}
	}
	return e.Ask(map[string]any{"op": "inputs", "dir": e.dir}, nil)
}

// output is the last forward's.
func (e *eager) output() ([]float32, error) {
	path := filepath.Join(e.dir, "out.bin")
	if err := e.Ask(map[string]any{"op": "output", "file": path}, nil); err != nil {
		return nil, err
	}
	raw, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	v := make([]float32, len(raw)/4)
	return v, tensor.ToF32(v, raw, tensor.F32)
}

// baseline is the result of rivals.py for one offloading method.
type baseline struct {
	Seconds  []float64         `json:"seconds"`
	Load     float64           `json:"load"`
	Peak     int64             `json:"peak"`
	Versions map[string]string `json:"versions"`
	Error    string            `json:"error"`
}

// runBaseline times one offloading method, after a warm-up step.
func runBaseline(ctx context.Context, o *harness.Options, how string, cap tensor.Bytes, steps int, more ...string) (baseline, error) {
	ctx, cancel := context.WithTimeout(ctx, 3*time.Minute)
	defer cancel()
	args := append([]string{filepath.Join(o.Dir, "rivals.py"), how, fmt.Sprint(float64(cap) / 1e9), strconv.Itoa(steps), filepath.Join(o.Dir, "base.bin")}, more...)
	cmd := exec.CommandContext(ctx, o.Python, args...)
	cmd.Stderr = os.Stderr
	out, err := cmd.Output()
	if err != nil {
		return baseline{}, fmt.Errorf("%s: %w", how, err)
	}
	var r baseline
	if err := json.Unmarshal(out, &r); err != nil {
		return r, fmt.Errorf("%s said %q: %w", how, out, err)
	}
	if r.Error != "" {
		return r, fmt.Errorf("%s: %s", how, r.Error)
	}
	return r, nil
}
