// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package ltx2

import (
	"fmt"
	"math"
	"slices"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/tensor"
)

// The inputs that clients send with a step, under ComfyUI's names.
const (
	sound       = "x.1"
	soundTimes  = "timestep.1"
	videoMask   = "denoise_mask"
	soundMask   = "audio_denoise_mask"
	frameRate   = "frame_rate"
	reference   = "ref_audio"
	keyframes   = "keyframe_idxs"
	generated   = "generated_keyframes"
	entries     = "guide_attention_entries"
	soundToView = "a2v_cross_attn"
	viewToSound = "v2a_cross_attn"
	skipped     = "stg_self_attn_blocks"
)

func step() arch.StepInputs {
	return arch.StepInputs{
		Names:  []string{sound, soundTimes, videoMask, soundMask, frameRate, reference, keyframes, generated, entries, soundToView, viewToSound, skipped},
		Inputs: inputs,
	}
}

// request holds the parsed inputs of one step.
type request struct {
	given            map[string]arch.Input
	batch            int
	t, h, w          int       // size of the video in latent cells
	steps, reference int       // lengths of the audio and of its reference
	keep             []bool    // for each video token, false if it is masked
	guides           []float32 // start and end positions [3,n,2] of the guides, which are the last n tokens
	rate             float32   // seconds per frame
}

func (r *request) tokens() int      { return r.t * r.h * r.w }
func (r *request) audioTokens() int { return max(1, r.reference+r.steps) }

// inputs computes the graph's inputs: a position and a noise level for each token. It derives them from the shape
// of x and the request's masks, guides and reference (ComfyUI comfy/model_base.py LTXAV,
// comfy/ldm/lightricks/model.py).
func inputs(given map[string]arch.Input) (map[string]arch.Input, error) {
	r, err := read(given)
	if err != nil {
		return nil, err
	}
	b, s, u := int64(r.batch), int64(r.tokens()), int64(r.audioTokens())
	watched, err := r.levels("timestep", videoMask, r.tokens(), 0)
	if err != nil {
		return nil, err
	}
	audioPart, err := r.levels(soundTimes, soundMask, r.steps, r.reference)
	if err != nil {
		return nil, err
	}
	numbers := func(v []float32, shape ...int64) arch.Input { return arch.Input{Shape: shape, Values: v} }
	out := map[string]arch.Input{
		"x":           given["x"],
		"video.times": numbers(watched.times, levels), "video.rows": numbers(watched.rows, b*s),
		"audio.times": numbers(audioPart.times, levels), "audio.rows": numbers(audioPart.rows, b*u),
		// A stream's cross-modal gate depends on the other stream's highest noise level in the batch.
		"video.gate": numbers(slices.Repeat([]float32{audioPart.highest}, r.batch), b),
		"audio.gate": numbers(slices.Repeat([]float32{watched.highest}, r.batch), b),
		"linked":     numbers([]float32{r.linked(soundToView), r.linked(viewToSound)}, 1, 2),
	}
	out[sound] = numbers(given[sound].Values, b, soundChannels, int64(r.steps), soundBins)
	if r.reference > 0 {
		in := given[reference+".tokens"]
		out[reference+".tokens"] = numbers(slices.Repeat(in.Values, r.batch/int(in.Shape[0])), b, in.Shape[1], in.Shape[2])
	}
	marked, err := r.marked()
	if err != nil {
		return nil, err
	}
	out["video.tokens"], out["audio.tokens"] = numbers(marked, s, marks), numbers(r.soundPlaces(), u, 1)
	if out["guides"], err = r.weights(); err != nil {
		return nil, err
	}
	out["skip"], err = r.skipped()
	for _, name := range []string{"guides", "skip"} {
		if out[name].Shape == nil {
			delete(out, name)
		}
	}
	return out, err
}

func read(given map[string]arch.Input) (*request, error) {
	x := given["x"].Shape
	if len(x) != 5 || slices.Min(x) < 1 {
		return nil, fmt.Errorf("tensor x is %v, must be [B,channels,frames,height,width] of latent cells", x)
	}
	if x[0] > maxBatch { // the reference is repeated for each sample later
		return nil, fmt.Errorf("tensor x is %v, must have at most %d samples", x, maxBatch)
	}
	if in, ok := given[reference]; ok { // sent as a bare tensor
		given[reference+".tokens"] = in
	}
	r := &request{given: given, batch: int(x[0]), t: int(x[2]), h: int(x[3]), w: int(x[4]), rate: float32(1.0 / 25)}
	if in, ok := given[sound]; ok {
		if len(in.Shape) != 4 || in.Shape[0] != x[0] || in.Shape[1] != soundChannels || in.Shape[3] != soundBins {
			return nil, fmt.Errorf("tensor %s is %v, must be the sound's latent [%d,%d,steps,%d]", sound, in.Shape, x[0], soundChannels, soundBins)
		}
		r.steps = int(in.Shape[2])
	}
	if in, ok := given[reference+".tokens"]; ok {
		if len(in.Shape) != 3 || in.Shape[2] != soundFeatures || in.Shape[0] < 1 || x[0]%in.Shape[0] != 0 {
			return nil, fmt.Errorf("tensor %s.tokens is %v, must be [1,steps,%d]", reference, in.Shape, soundFeatures)
		}
		r.reference = int(in.Shape[1])
	}
	if in, ok := given[frameRate]; ok {
		if len(in.Values) < 1 || !(in.Values[0] > 0) || in.Values[0] > 1e4 {
			return nil, fmt.Errorf("%s is %v, must be frames per second", frameRate, in.Values[:min(1, len(in.Values))])
		}
		r.rate = float32(1 / float64(in.Values[0]))
	}
	return r, r.readGuides()
}

// readGuides finds the guide tokens and the masked tokens.
func (r *request) readGuides() error {
	r.keep = slices.Repeat([]bool{true}, r.tokens())
	in, ok := r.given[keyframes]
	if !ok || len(in.Values) == 0 {
		return nil
	}
	if len(in.Shape) != 4 || in.Shape[1] != 3 || in.Shape[3] != 2 || in.Shape[2] > int64(r.tokens()) {
		return fmt.Errorf("%s is %v, must be [B,3,tokens,2] of at most %d tokens", keyframes, in.Shape, r.tokens())
	}
	if each := int64(r.h * r.w); in.Shape[2]%each != 0 {
		return fmt.Errorf("%s has %d tokens, no whole number of latent frames of %d: the guides are of a video of another size; crop them before the latent is made larger", keyframes, in.Shape[2], each)
	}
	r.guides = in.Values[:3*in.Shape[2]*2]
	mask, ok := r.given[videoMask]
	if !ok {
		return fmt.Errorf("%s without %s", keyframes, videoMask)
	}
	of, err := r.mask(mask, videoMask, r.tokens())
	if err != nil {
		return err
	}
	for i := range r.keep {
		r.keep[i] = !(of(0, i) < 0)
	}
	return nil
}

// mask returns an accessor, by sample and token, for a video mask [B,C,T,h,w] or an audio mask [B,C,steps,bins].
func (r *request) mask(in arch.Input, name string, tokens int) (func(sample, token int) float32, error) {
	s := in.Shape
	bins := 1
	if name == soundMask && len(s) == 4 {
		bins = int(s[3])
	}
	if len(s) < 4 || s[0] < 1 || s[1] < 1 || int64(r.batch)%s[0] != 0 || int64(len(in.Values)) != s[0]*s[1]*int64(tokens*bins) {
		return nil, fmt.Errorf("%s is %v, must have a value for each of %d tokens", name, s, tokens)
	}
	each := len(in.Values) / int(s[0])
	return func(sample, token int) float32 { return in.Values[sample%int(s[0])*each+token*bins] }, nil
}

// leveled holds the noise levels of a stream's tokens.
type leveled struct {
	times   []float32 // each sample's highest level, followed by the other levels
	rows    []float32 // for each token, an index into times
	highest float32   // of the whole batch
}

// levels returns a stream's noise levels. The input name has one level per token, or one per sample, which is then
// multiplied by the mask. The stream starts with before reference tokens at level 0.
func (r *request) levels(name, masked string, tokens, before int) (leveled, error) {
	in, ok := r.given[name]
	if !ok {
		in = r.given["timestep"]
	}
	each := len(in.Values) / r.batch
	at := func(sample, _ int) float32 { return in.Values[sample*each] }
	switch {
	case len(in.Values) == 0 || len(in.Values)%r.batch != 0 || each != 1 && each != tokens:
		return leveled{}, fmt.Errorf("tensor %s is %v, must have one value for each of %d samples or for each of their %d tokens", name, in.Shape, r.batch, tokens)
	case each > 1:
		at = func(sample, token int) float32 { return in.Values[sample*each+token] }
	case len(r.given[masked].Values) > 0 && tokens > 0:
		mask, err := r.mask(r.given[masked], masked, tokens)
		if err != nil {
			return leveled{}, err
		}
		at = func(sample, token int) float32 { return mask(sample, token) * in.Values[sample] }
	}
	out := leveled{times: make([]float32, r.batch, levels), highest: float32(math.Inf(-1))}
	counts := func(token int) bool { return masked != videoMask || r.keep[token] }
	for sample := range r.batch {
		high := at(sample, 0)
		for token := range tokens {
			if v := at(sample, token); counts(token) && v > high {
				high = v
			}
		}
		out.times[sample], out.highest = high, max(out.highest, high)
	}
	row := func(v float32) (float32, error) {
		i := slices.Index(out.times, v)
		if i < 0 && len(out.times) == levels {
			return 0, fmt.Errorf("%s has more than %d different strengths in all; use fewer, such as 0 and 1", masked, levels-1)
		}
		if i < 0 {
			i, out.times = len(out.times), append(out.times, v)
		}
		return float32(i), nil
	}
	for sample := range r.batch {
		for token := range max(1, before+tokens) {
			level := float32(0) // for reference and masked tokens
			if k := token - before; k >= 0 && k < max(1, tokens) && counts(k) {
				level = at(sample, k)
			}
			i, err := row(level)
			if err != nil {
				return leveled{}, err
			}
			out.rows = append(out.rows, i)
		}
	}
	out.times = append(out.times, make([]float32, levels-len(out.times))...)
	return out, nil
}

// linked returns 0 if there is no audio or the request disables the named direction of cross-modal attention, and
// 1 otherwise.
func (r *request) linked(name string) float32 {
	off, present := r.given[name]
	if r.reference+r.steps == 0 || present && len(off.Values) > 0 && off.Values[0] == 0 {
		return 0
	}
	return 1
}

// place returns the midpoint of start and end, scaled to -1..1. It rounds after each operation, as upstream's
// tensors do.
func place(start, end, maximum float32) float32 {
	middle := float32(start+end) / 2
	return float32(float32(middle/maximum)*2) - 1
}

// The range of positions in training.
const (
	seconds = 20
	across  = 2048 // pixels
)

// marked returns the values of video.tokens.
func (r *request) marked() ([]float32, error) {
	out := make([]float32, 0, marks*r.tokens())
	first := r.tokens() - len(r.guides)/6
	slots, err := r.slots()
	if err != nil {
		return nil, err
	}
	for i := range r.tokens() {
		t, row, column := i/(r.h*r.w), i/r.w%r.h, i%r.w
		from := [3]float32{float32(max(0, frames*t-frames+1)), float32(cell * row), float32(cell * column)}
		to := [3]float32{float32(frames*t + 1), from[1] + cell, from[2] + cell}
		picture := from[0] == 0
		if k := i - first; k >= 0 {
			n := len(r.guides) / 6
			for axis := range from {
				from[axis], to[axis] = r.guides[2*(axis*n+k)], r.guides[2*(axis*n+k)+1]
			}
			picture = false
		}
		row5 := [marks]float32{place(float32(from[0]*r.rate), float32(to[0]*r.rate), seconds), place(from[1], to[1], across), place(from[2], to[2], across)}
		if picture || slots(t) {
			row5[3] = 1
		}
		if r.keep[i] {
			row5[4] = 1
		}
		out = append(out, row5[:]...)
	}
	return out, nil
}

// slots returns a predicate for the latent frames that are reserved for generated keyframes.
func (r *request) slots() (func(frame int) bool, error) {
	number := func(key string) int {
		in := r.given[generated+"."+key]
		if len(in.Values) != 1 {
			return 0
		}
		return int(in.Values[0])
	}
	first, n, each := number("first_latent_frame"), number("num_keyframes"), number("tokens_per_frame")
	if n > 0 && each != r.h*r.w {
		return nil, fmt.Errorf("%s were made for %d tokens a latent frame, this latent has %d: take them out before the latent is made larger", generated, each, r.h*r.w)
	}
	return func(frame int) bool { return frame >= first && frame < first+n }, nil
}

// soundPlaces returns the midpoints of the 40 ms audio steps. A reference's steps lie before 0.
func (r *request) soundPlaces() []float32 {
	const samples, perSecond = 160, 16000
	at := func(k int) float32 { return float32(float32(max(0, k))*samples) / perSecond }
	span := func(i int) (start, end float32) { return at(4*i - 3), at(4*i + 1) }
	out := make([]float32, 0, r.audioTokens())
	if r.reference > 0 {
		_, last := span(r.reference - 1)
		before := float32(float64(last) + 0.04)
		for i := range r.reference {
			start, end := span(i)
			out = append(out, place(start-before, end-before, seconds))
		}
	}
	for i := range max(r.steps, r.audioTokens()-r.reference) {
		start, end := span(i)
		out = append(out, place(start, end, seconds))
	}
	return out
}

// skipped returns two factors for each block: one for the result of its self-attention, and one for the tokens'
// own values.
func (r *request) skipped() (arch.Input, error) {
	in := r.given[skipped]
	if len(in.Values) == 0 {
		return arch.Input{}, nil
	}
	out := arch.Input{Shape: tensor.Shape{1, ring, 2}}
	for range ring {
		out.Values = append(out.Values, 1, 0)
	}
	for _, v := range in.Values {
		if !(v >= 0 && v < ring) {
			return arch.Input{}, fmt.Errorf("%s names block %v, must be 0 to %d", skipped, v, ring-1)
		}
		out.Values[2*int(v)], out.Values[2*int(v)+1] = 0, 1
	}
	return out, nil
}
