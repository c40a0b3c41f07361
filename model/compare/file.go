// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package compare

import (
	"bytes"
	"errors"
	"fmt"
	"slices"

	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/source"
)

// Kind is a file's format, as detected from its first bytes.
type Kind string

// The kinds.
const (
	Safetensors Kind = "safetensors"
	PNG         Kind = "PNG"
	JPEG        Kind = "JPEG"
)

// File is one side of a comparison: a file of tensors, or an image.
type File struct {
	Kind    Kind
	Tensors *safetensors.File // set for the kind Safetensors
	Image   *Image
}

// The tensor names in a latent file. `distorch run --save-latent` writes the first, in the model's space.
// ComfyUI's SaveLatent writes the second, in the VAE's space.
const (
	latentName    = "latent"
	vaeLatentName = "latent_tensor"
)

// kindOf detects a file's format from its first bytes. It returns an error for the other formats that it
// recognises.
func kindOf(src source.Source) (Kind, error) {
	first := make([]byte, min(src.Size(), 8))
	if n, err := src.ReadAt(first, 0); n < len(first) {
		return "", err
	}
	for magic, kind := range map[string]Kind{"\x89PNG\r\n\x1a\n": PNG, "\xff\xd8\xff": JPEG} {
		if bytes.HasPrefix(first, []byte(magic)) {
			return kind, nil
		}
	}
	for magic, name := range map[string]string{"GGUF": "a GGUF file", "PK\x03\x04": "a zip file, as PyTorch's own checkpoints are", "RIFF": "a RIFF file, as WebP images are", "GIF8": "a GIF image"} {
		if bytes.HasPrefix(first, []byte(magic)) {
			return "", fmt.Errorf("%s; safetensors, PNG and JPEG are taken", name)
		}
	}
	return Safetensors, nil
}

// Open detects the format of src, and reads its header or decodes the whole image. src must not change while the
// File is in use.
func Open(src source.Source) (*File, error) { return open(src, maxPixels) }

func open(src source.Source, pixels int64) (*File, error) {
	kind, err := kindOf(src)
	if err != nil {
		return nil, err
	}
	if kind == Safetensors {
		f, err := safetensors.Parse(src)
		if err != nil {
			if broken, ok := errors.AsType[*safetensors.FormatError](err); ok && (broken.Reason == safetensors.HeaderTooLong || broken.Reason == safetensors.HeaderNotUTF8 || broken.Reason == safetensors.TooShort || broken.Reason == safetensors.HeaderTruncated) {
				err = fmt.Errorf("neither PNG nor JPEG, and %w", err)
			}
			return nil, err
		}
		return &File{Kind: kind, Tensors: f}, nil
	}
	p, err := decode(src, kind, pixels)
	if err != nil {
		return nil, err
	}
	return &File{Kind: kind, Image: p}, nil
}

// Pair is the same tensor or image from both files.
type Pair struct{ A, B Tensor }

// Matched lists the tensors of two files that are compared, and those that only one file has.
type Matched struct {
	Pairs        []Pair // sorted by name, see [Order]
	OnlyA, OnlyB []string
	Notes        []string
}

// Match pairs the tensors of two files by name. If only is not empty, it takes just those. For two latent files it
// takes the tensor latent if both have it, and otherwise latent_tensor. Tensors that are empty in both files are
// omitted unless they are named.
func Match(a, b *File, only []string) (Matched, error) {
	switch {
	case (a.Image == nil) != (b.Image == nil):
		return Matched{}, fmt.Errorf("side A is %s and B %s; compare two images or two tensor files", a.Kind, b.Kind)
	case a.Image != nil && len(only) > 0:
		return Matched{}, errors.New("cannot select a tensor: the files are images")
	case a.Image != nil:
		return matchPictures(a, b), nil
	}
	namesA, namesB := names(a.Tensors), names(b.Tensors)
	var m Matched
	both, onlyA, onlyB := Names(namesA, namesB)
	switch {
	case len(only) > 0:
		for _, name := range only {
			if err := missing(name, namesA, namesB); err != nil {
				return m, err
			}
		}
		both = only
	case slices.Contains(both, vaeLatentName) && slices.Contains(both, latentName):
		both = []string{latentName}
	case slices.Contains(both, vaeLatentName):
		both = []string{vaeLatentName}
	default:
		m.OnlyA, m.OnlyB = onlyA, onlyB
	}
	for _, name := range both {
		p := Pair{tensorOf(a.Tensors, name), tensorOf(b.Tensors, name)}
		if len(only) == 0 && emptyShape(p.A.Shape) && p.A.Shape.Equal(p.B.Shape) {
			continue
		}
		if p.A.DType != p.B.DType {
			m.Notes = append(m.Notes, fmt.Sprintf("%s is %v in A and %v in B; their values are compared", name, p.A.DType, p.B.DType))
		}
		m.Pairs = append(m.Pairs, p)
	}
	if len(m.Pairs) == 0 {
		return m, errors.New("the files have no tensor of the same name")
	}
	return m, nil
}

func matchPictures(a, b *File) (m Matched) {
	f := wider(a.Image.form, b.Image.form)
	if a.Image.form != b.Image.form {
		m.Notes = []string{fmt.Sprintf("A is %v and B %v; both are compared as %v", a.Image.form, b.Image.form, f)}
	}
	m.Pairs = []Pair{{a.Image.tensor(f), b.Image.tensor(f)}}
	return m
}

func names(f *safetensors.File) []string {
	var out []string
	for _, t := range f.Tensors() {
		out = append(out, t.Name)
	}
	return out
}

func missing(name string, a, b []string) error {
	inA, inB := slices.Contains(a, name), slices.Contains(b, name)
	switch {
	case !inA && !inB:
		return fmt.Errorf("neither file has a tensor %q; A has %s", name, some(a))
	case !inA:
		return fmt.Errorf("side A has no tensor %q; it has %s", name, some(a))
	case !inB:
		return fmt.Errorf("side B has no tensor %q; it has %s", name, some(b))
	}
	return nil
}

func tensorOf(f *safetensors.File, name string) Tensor {
	t, _ := f.Lookup(name)
	return Tensor{
		Name: name, DType: t.DType, Shape: t.Shape, Planes: len(t.Shape) == 4 || len(t.Shape) == 5,
		Read: func(dst []byte, offset int64) error { return f.ReadAt(dst, t, offset) },
	}
}
