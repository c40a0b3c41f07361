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

// maskedScore is added to the attention scores of masked keys. It is far below any score, and well within the range of
// bfloat16.
const maskedScore = -30000

// weights returns the extra attention features [1,S,3·bias] that apply the request's guide weights. It returns an
// empty input if all weights are 1 and no token is masked.
//
// ln w is added to the score between an ordinary token and a guide of weight w. It is the dot product of (1,0) and
// (ln w,1), or of (0,ln w) and (1,0) in the other direction. A third feature hides masked tokens, also from the
// audio.
func (r *request) weights() (arch.Input, error) {
	n := len(r.guides) / 6
	weights, err := r.guideWeights(n)
	if err != nil {
		return arch.Input{}, err
	}
	out := arch.Input{Shape: tensor.Shape{1, int64(r.tokens()), 3 * bias}, Values: make([]float32, 3*bias*r.tokens())}
	needed := false
	for i, keep := range r.keep {
		v := out.Values[3*bias*i:]
		query, key, muted := v[:bias], v[bias:2*bias], v[2*bias:]
		query[2] = 1
		if k := i - (r.tokens() - n); k < 0 {
			query[0], key[1] = 1, 1
		} else if w := weights[k]; w != 1 {
			l := float32(max(maskedScore, math.Log(float64(max(0, w)))))
			query[1], key[0], needed = l, l, true
		}
		if !keep {
			key[2], muted[0], needed = maskedScore, maskedScore, true
		}
	}
	if !needed {
		return arch.Input{}, nil
	}
	return out, nil
}

// guideWeights returns the weights of the last n tokens.
func (r *request) guideWeights(n int) ([]float32, error) {
	out := make([]float32, n)
	for i := range out {
		out[i] = 1
	}
	at := 0
	for k := 0; ; k++ {
		part := func(i int) arch.Input { // by name, or by index in this order
			prefix := fmt.Sprintf("%s.%d.", entries, k)
			if in, ok := r.given[prefix+[]string{"pre_filter_count", "strength", "latent_shape", "pixel_mask"}[i]]; ok {
				return in
			}
			return r.given[fmt.Sprint(prefix, i)]
		}
		count := part(0)
		if count.Values == nil {
			break
		}
		if len(count.Values) != 1 || !(count.Values[0] >= 0) || count.Values[0] > float32(n-at) {
			return nil, fmt.Errorf("%s has more tokens than the %d of %s", entries, n, keyframes)
		}
		strength := float32(1)
		if s := part(1).Values; len(s) == 1 {
			strength = s[0]
		}
		cells, err := cellMeans(part(3), part(2).Values, int(count.Values[0]))
		if err != nil {
			return nil, err
		}
		end, kept := at+int(count.Values[0]), 0
		for ; at < end; at++ {
			if !r.keep[r.tokens()-n+at] {
				continue
			}
			out[at] = strength
			if cells != nil && kept < len(cells) {
				out[at] = cells[kept] * strength
			}
			kept++
		}
	}
	if at != 0 && at != n {
		return nil, fmt.Errorf("%s has %d tokens, %s has %d", entries, at, keyframes, n)
	}
	return out, nil
}

// cellMeans downsamples a pixel mask [1,1,F,H,W] to a latent's cells (frames, rows, columns) by averaging. The
// first frame stands alone. The others form equal groups, and a remainder is dropped. It rejects a shape with too
// many cells, and returns nil without a mask.
func cellMeans(mask arch.Input, shape []float32, maximum int) ([]float32, error) {
	if len(mask.Values) == 0 || len(shape) != 3 {
		return nil, nil
	}
	s := mask.Shape
	cells := float64(shape[0]) * float64(shape[1]) * float64(shape[2]) // unvalidated numbers from a client
	if len(s) != 5 || !(slices.Min(shape) >= 1) || cells > float64(maximum) || s[0]*s[1] < 1 || s[2] < 1 || s[3] < 1 || s[4] < 1 {
		return nil, fmt.Errorf("the mask %v of a guide does not fit its latent %v", s, shape)
	}
	t, h, w := int(shape[0]), int(shape[1]), int(shape[2])
	pixels := [3]int{int(s[2]), int(s[3]), int(s[4])}
	group := 1
	if t > 1 {
		group = max(1, (pixels[0]-1)/(t-1))
	}
	out := make([]float32, 0, t*h*w)
	for i := range t {
		first, last := 0, 1
		switch {
		case i > 0 && pixels[0]-1 >= t-1:
			first, last = 1+(i-1)*group, 1+i*group
		case i > 0 && pixels[0] > 1: // repeated
			first = 1 + (i-1)*(pixels[0]-1)/(t-1)
			last = first + 1
		}
		for row := range h {
			for column := range w {
				out = append(out, mean(mask.Values, pixels, [2]int{first, last}, span(row, h, pixels[1]), span(column, w, pixels[2])))
			}
		}
	}
	return out, nil
}

// span returns the pixel range of cell i of n.
func span(i, n, pixels int) [2]int { return [2]int{i * pixels / n, ((i+1)*pixels + n - 1) / n} }

func mean(values []float32, pixels [3]int, frames, rows, columns [2]int) float32 {
	sum := 0.0
	for f := frames[0]; f < frames[1]; f++ {
		for y := rows[0]; y < rows[1]; y++ {
			for x := columns[0]; x < columns[1]; x++ {
				sum += float64(values[(f*pixels[1]+y)*pixels[2]+x])
			}
		}
	}
	return float32(sum / float64((frames[1]-frames[0])*(rows[1]-rows[0])*(columns[1]-columns[0])))
}
