// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package evening

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"slices"

	"github.com/distorch/distorch/bench/internal/comfyui"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/test/support/cluster"
)

const (
	eveningNodes   = "comfyui/tests/bench_evening_nodes.py"
	equalityPixels = 64
	// equalityTolerance limits the relative error of a tensor. It allows for another order of summation in f32.
	equalityTolerance = 1e-4
)

// equalityFigures computes one step of full-size models on the CPU, through an agent and with ComfyUI's own loaders.
func equalityFigures(ctx context.Context, o *harness.Options, r *harness.Report) (err error) {
	for _, m := range eveningModels() {
		if (m.name == "klein" || m.name == "sdxl") && o.Parts.MatchString(m.name) {
			err = errors.Join(err, m.compareResults(ctx, o, r))
		}
	}
	return err
}

func (m eveningModel) compareResults(ctx context.Context, o *harness.Options, r *harness.Report) (err error) {
	files, err := writeModelFiles(ctx, o, o.Dir, "dense", m.files())
	if err != nil {
		return err
	}
	defer os.RemoveAll(files)
	var results [2]map[string][]float64
	for i, side := range []string{"cluster", "alone"} {
		if results[i], err = m.computeResults(ctx, o, files, side); err != nil {
			return fmt.Errorf("%s, %s: %w", m.name, side, err)
		}
	}
	for _, name := range []string{"conditioning", "latent", "image"} {
		got, want := results[0][name], results[1][name]
		relative, largest, failed := compareValues(got, want)
		if failed != nil {
			return fmt.Errorf("the %s of %s: %w", name, m.title, failed)
		}
		figure, value, limit := "relative error", relative, equalityTolerance
		if name == "image" {
			figure, value, limit = "largest difference in 1/255", largest, 1
		}
		r.Row(fmt.Sprintf("%s, %s: %s", m.title, name, figure), fmt.Sprintf("%.2g", value), "",
			"%d values from %.3g to %.3g", len(want), slices.Min(want), slices.Max(want))
		if value > limit {
			err = errors.Join(err, fmt.Errorf("the %s of %s differs from ComfyUI's", name, m.title))
		}
	}
	return err
}

// computeResults runs one prompt in a new ComfyUI, which has no node pack on the side "alone". It returns the values
// of the conditioning, the latent and the image.
func (m eveningModel) computeResults(ctx context.Context, o *harness.Options, files, side string) (_ map[string][]float64, err error) {
	h, err := startHome(ctx, o, m.name+"-"+side, files)
	defer func() { err = errors.Join(err, h.close()) }()
	if err != nil {
		return nil, err
	}
	python, noPython := filepath.Abs(o.Python)
	nodes, noNodes := filepath.Abs(eveningNodes)
	if err := errors.Join(noPython, noNodes, h.linkFiles(m.files()...), os.Symlink(nodes, h.inComfyUI("custom_nodes/evening.py"))); err != nil {
		return nil, err
	}
	if side == "alone" {
		h.Comfy, err = comfyui.Launch(ctx, o, h.Cluster.Network.Hosts()[0], "8188", h.inComfyUI(""), "",
			"--fp32-unet", "--cache-none", "--disable-all-custom-nodes", "--whitelist-custom-nodes", "evening.py")
	} else {
		env := []string{"DISTORCH_AGENT_ENGINE=torch", "DISTORCH_AGENT_TORCH_PYTHON=" + python, "DISTORCH_AGENT_TORCH_EXCLUDE_KERNELS=all"}
		if err = h.Cluster.Join(ctx, 0, cluster.Member{Name: "den", Threads: 1, Memory: 10e9, Env: env}); err == nil {
			err = h.connectComfyUI(ctx)
		}
	}
	if err != nil {
		return nil, err
	}
	// With a LoRA, ComfyUI keeps two copies of the U-Net, which have 20 GB in f32.
	g := newTemplate(h.Writer, m, templateEdits{pixels: equalityPixels, steps: 1, dtype: "f32", isPlainUNet: true})
	g.Add("SaveLatent", comfyui.Inputs{"samples": g.Add("ConditioningToLatent", comfyui.Inputs{"conditioning": g.positive}), "filename_prefix": "conditioning"})
	g.Add("SaveLatent", comfyui.Inputs{"samples": g.latent, "filename_prefix": "latent"})
	if err := h.Comfy.Follow(ctx, &comfyui.Timeline{}, []comfyui.Graph{g.Graph}); err != nil {
		return nil, err
	}
	results := map[string][]float64{}
	for name, file := range map[string]string{"conditioning": "conditioning_00001_.latent", "latent": "latent_00001_.latent", "image": m.name + "_00001_.png"} {
		if results[name], err = readValues(h.inComfyUI("output/" + file)); err != nil {
			return nil, err
		}
	}
	return results, nil
}

// readValues returns the colour channels of a PNG file, or the f32 values of a latent file.
func readValues(file string) (values []float64, err error) {
	data, err := comfyui.ReadOutput(file)
	for ; len(data) >= 4; data = data[4:] {
		if filepath.Ext(file) == ".png" {
			values = append(values, float64(data[0]), float64(data[1]), float64(data[2]))
		} else {
			values = append(values, float64(math.Float32frombits(binary.LittleEndian.Uint32(data))))
		}
	}
	return values, err
}

// compareValues returns the relative error in the L2 norm, and the largest difference.
func compareValues(got, want []float64) (relative, largest float64, err error) {
	if len(got) != len(want) {
		return 0, 0, fmt.Errorf("it has %d values, and ComfyUI's has %d", len(got), len(want))
	}
	if len(want) == 0 || slices.Min(want) == slices.Max(want) {
		return 0, 0, errors.New("the reference is constant, so equal values would prove nothing")
	}
	var squares, norm float64
	for i, w := range want {
		difference := math.Abs(got[i] - w)
		squares, norm, largest = squares+difference*difference, norm+w*w, max(largest, difference)
	}
	if math.IsNaN(squares) || math.IsInf(squares, 0) {
		return 0, 0, errors.New("a value is not finite")
	}
	return math.Sqrt(squares / norm), largest, nil
}
