// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package verify

import (
	"fmt"
	"slices"

	"github.com/distorch/distorch/model/tensor"
)

// Golden cases from diffusers store images as tokens [B,S,C], one for each latent cell. img_ids
// [S,4] has each token's position, beginning with the image index, the row and the column.
const (
	tokensName = "tokens"
	idsName    = "img_ids"
)

// tokenGrid locates one image among the tokens: its first token, and its height and width in cells.
type tokenGrid struct{ first, h, w int }

// images returns the images of a case with tokens: the generated image, then the references.
func (c *goldenCase) images() (out []tokenGrid, err error) {
	ids, shape, err := c.io.Float32s("in." + idsName)
	if err != nil {
		return nil, err
	}
	if len(shape) != 2 || shape[1] < 3 {
		return nil, fmt.Errorf("in.%s has shape %v", idsName, shape)
	}
	n, width := int(shape[0]), int(shape[1])
	for first, i := 0, 1; i <= n; i++ {
		if i < n && ids[i*width] == ids[first*width] {
			continue
		}
		last := ids[(i-1)*width:]
		t := tokenGrid{first, int(last[1]) + 1, int(last[2]) + 1}
		if t.h*t.w != i-first {
			return nil, fmt.Errorf("in.%s: %d tokens from %d on do not form an image of %dx%d", idsName, i-first, first, t.h, t.w)
		}
		out, first = append(out, t), i
	}
	return out, nil
}

// of extracts the image [B,C,h,w] from tokens [B,S,C].
func (t tokenGrid) of(tokens []float32, s tensor.Shape) ([]float32, tensor.Shape, error) {
	if len(s) != 3 || int(s[1]) < t.first+t.h*t.w {
		return nil, nil, fmt.Errorf("tokens %v do not contain an image of %dx%d from %d on", s, t.h, t.w, t.first)
	}
	b, n, c, cells := int(s[0]), int(s[1]), int(s[2]), t.h*t.w
	out := make([]float32, b*c*cells)
	for i := range b {
		for cell := range cells {
			for channel := range c {
				out[(i*c+channel)*cells+cell] = tokens[(i*n+t.first+cell)*c+channel]
			}
		}
	}
	return out, tensor.Shape{s[0], s[2], int64(t.h), int64(t.w)}, nil
}

// fromTokens reads the inputs x, ref.0, … of a case with tokens.
func (c *goldenCase) fromTokens(in Tensors, shapes map[string]tensor.Shape) error {
	tokens, shape, err := c.io.Float32s("in." + tokensName)
	if err != nil {
		return err
	}
	images, err := c.images()
	if err != nil {
		return err
	}
	for i, t := range images {
		name := "x"
		if i > 0 {
			name = fmt.Sprintf("ref.%d", i-1)
		}
		if in[name], shapes[name], err = t.of(tokens, shape); err != nil {
			return err
		}
	}
	return nil
}

// output returns the expected output of the model. For a case with tokens, that is only the
// generated image, without the references that follow it.
func (c *goldenCase) output(name string) ([]float32, error) {
	v, shape, err := c.io.Float32s(name)
	if c.reversed() {
		for i := range v {
			v[i] = -v[i]
		}
	}
	if err != nil || !slices.Contains(c.names("in."), tokensName) {
		return v, err
	}
	images, err := c.images()
	if err != nil {
		return nil, err
	}
	v, _, err = images[0].of(v, shape)
	return v, err
}
