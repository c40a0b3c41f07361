// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package ltxv

import (
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/tensor"
)

// The inputs that clients send with a step, under ComfyUI's names.
const (
	maskName  = "denoise_mask"
	rateName  = "frame_rate"
	keyframes = "keyframe_idxs"
	entries   = "guide_attention_entries"
	generated = "generated_keyframes" // for models with a keyframe embedding
)

// The graph's inputs for every step, besides x.
const (
	timesName  = "times"  // noise levels [levels]
	rowsName   = "rows"   // each token's index into the noise levels [B·S]
	placesName = "places" // positions [S,4] between -1 and 1: time, row, column, and the time for models that are not Causal
)

func step() arch.StepInputs {
	return arch.StepInputs{Names: []string{maskName, rateName, keyframes, entries, generated}, Inputs: inputs}
}

// inputs computes the graph's inputs. It takes a timestep for each sample [B] or each token [B,S,1], and the
// positions of the guides that follow the video (ComfyUI comfy/model_base.py LTXV, comfy/ldm/lightricks/model.py).
func inputs(given map[string]arch.Input) (map[string]arch.Input, error) {
	x := given["x"].Shape
	if len(x) != 5 || slices.Min(x) < 1 {
		return nil, fmt.Errorf("tensor x is %v, must be [B,channels,frames,height,width] of latent cells", x)
	}
	if slices.ContainsFunc(given[maskName].Values, func(v float32) bool { return v < 0 }) {
		return nil, fmt.Errorf("%s has values below 0, which leave tokens of a guide out: LTX-Video takes whole guides here", maskName)
	}
	for name, in := range given {
		if weighed(name) && slices.ContainsFunc(in.Values, func(v float32) bool { return v != 1 }) {
			return nil, fmt.Errorf("%s: guides are not weighed here; give them a strength of attention of 1 and no mask", name)
		}
	}
	tokens := int(x[2] * x[3] * x[4])
	times, rows, err := noise(given["timestep"], int(x[0]), tokens)
	if err != nil {
		return nil, err
	}
	places, err := lie(given, int(x[2]), int(x[3]), int(x[4]))
	if err != nil {
		return nil, err
	}
	return map[string]arch.Input{
		"x": given["x"], timesName: {Shape: tensor.Shape{levels}, Values: times},
		rowsName: {Shape: tensor.Shape{int64(len(rows))}, Values: rows}, placesName: {Shape: tensor.Shape{int64(tokens), axes + 1}, Values: places},
	}, nil
}

// weighed reports whether an input sets a guide's attention weight.
func weighed(name string) bool {
	return strings.HasPrefix(name, entries+".") && (strings.HasSuffix(name, ".strength") || strings.HasSuffix(name, ".pixel_mask"))
}

// noise returns the distinct noise levels and each token's index into them.
func noise(in arch.Input, batch, tokens int) (times, rows []float32, err error) {
	each := len(in.Values) / batch
	if len(in.Values) == 0 || len(in.Values)%batch != 0 || each != 1 && each != tokens {
		return nil, nil, fmt.Errorf("tensor timestep is %v, must have one value for each of %d samples or for each of their %d tokens", in.Shape, batch, tokens)
	}
	for _, v := range in.Values {
		i := slices.Index(times, v)
		if i < 0 {
			if i = len(times); i == levels {
				return nil, nil, fmt.Errorf("%s has more than %d different strengths; use fewer, such as 0 and 1", maskName, levels)
			}
			times = append(times, v)
		}
		rows = append(rows, slices.Repeat([]float32{float32(i)}, tokens/each)...)
	}
	return append(times, make([]float32, levels-len(times))...), rows, nil
}

// The range of positions in training.
const (
	seconds = 20
	across  = 2048 // pixels
)

// place scales a position to -1..1. It rounds after each operation, as upstream's tensors do.
func place(at, maximum float32) float32 { return float32(float32(at/maximum)*2) - 1 }

// lie returns the position of each token. Guides are the last tokens.
func lie(given map[string]arch.Input, t, h, w int) ([]float32, error) {
	rate := 25.0
	if in, ok := given[rateName]; ok {
		if len(in.Values) < 1 || !(in.Values[0] > 0) || in.Values[0] > 1e4 {
			return nil, fmt.Errorf("%s is %v, must be frames per second", rateName, in.Values)
		}
		rate = float64(in.Values[0])
	}
	guides, ends := given[keyframes], 1
	n := 0
	if len(guides.Values) > 0 {
		s := guides.Shape
		if len(s) == 4 {
			ends = int(s[3]) // the first is the cell's start
		}
		if len(s) < 3 || len(s) > 4 || s[0] < 1 || s[1] != axes || s[2] > int64(t*h*w) || int64(len(guides.Values)) != s[0]*axes*s[2]*int64(ends) {
			return nil, fmt.Errorf("%s is %v, must be [B,3,tokens] or [B,3,tokens,2] of at most %d tokens", keyframes, s, t*h*w)
		}
		n = int(s[2])
	}
	frame := float32(1 / rate)
	out := make([]float32, 0, (axes+1)*t*h*w)
	for i := range t * h * w {
		begins := frames * (i / (h * w))
		causal, uniform := float32(max(0, begins+1-frames)), float32(begins)
		row, column := float32(pixels*(i/w%h)), float32(pixels*(i%w))
		if k := i - t*h*w + n; k >= 0 {
			at := func(axis int) float32 { return guides.Values[(axis*n+k)*ends] }
			causal, uniform, row, column = at(0), at(0), at(1), at(2)
		}
		out = append(out, place(float32(causal*frame), seconds), place(row, across), place(column, across), place(float32(uniform*frame), seconds))
	}
	return out, nil
}
