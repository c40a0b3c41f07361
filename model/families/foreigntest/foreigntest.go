// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package foreigntest provides the headers of real checkpoints whose architectures distorch does not support:
// the names, shapes and dtypes of all their tensors.
//
// Tests import it. Each line of headers/NAME.txt has a name, a shape and a dtype. In a name, {0-3,7} expands to
// each of these numbers.
package foreigntest

import (
	"embed"
	"fmt"
	"path"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

//go:embed headers/*.txt
var files embed.FS

// Titles maps each header's name to the model name that its error must contain.
func Titles() map[string]string {
	return map[string]string{
		"sdxl": "SDXL", "sd15": "Stable Diffusion 1.x or 2.x", "hidream-i1": "HiDream", "hunyuanvideo-1.5": "HunyuanVideo 1.5",
		"wan-animate": "WAN Animate", "wan-s2v": "WAN S2V", "minimax-h3": "MiniMax H3",
	}
}

// Header returns the tensors of the named header.
func Header(name string) (map[string]arch.Tensor, error) {
	text, err := files.ReadFile(path.Join("headers", name+".txt"))
	if err != nil {
		return nil, err
	}
	out := map[string]arch.Tensor{}
	for line := range strings.Lines(string(text)) {
		words := strings.Fields(line)
		if len(words) < 2 {
			return nil, fmt.Errorf("%s: line %q", name, line)
		}
		var t arch.Tensor
		if err := t.DType.UnmarshalText([]byte(words[len(words)-1])); err != nil {
			return nil, fmt.Errorf("%s: %w", name, err)
		}
		for n := range strings.SplitSeq(words[1], "x") {
			extent, err := strconv.ParseInt(n, 10, 64)
			if err != nil {
				return nil, fmt.Errorf("%s: %w", name, err)
			}
			t.Shape = append(t.Shape, extent)
		}
		for _, n := range names(words[0]) {
			out[n] = t
		}
	}
	return out, nil
}

// names expands a pattern to the names that it matches.
func names(pattern string) []string {
	before, rest, ok := strings.Cut(pattern, "{")
	if !ok {
		return []string{pattern}
	}
	numbers, rest, _ := strings.Cut(rest, "}")
	var out []string
	for part := range strings.SplitSeq(numbers, ",") {
		var first, last int
		if n, _ := fmt.Sscanf(part, "%d-%d", &first, &last); n < 2 {
			last = first
		}
		for i := first; i <= last; i++ {
			for _, end := range names(rest) {
				out = append(out, fmt.Sprint(before, i, end))
			}
		}
	}
	return out
}

// Write writes a file for each header into dir. It has the header's tensor names and ranks, but every tensor has
// one element.
func Write(dir string) error {
	for name := range Titles() {
		header, err := Header(name)
		if err != nil {
			return err
		}
		var data []safetensors.Data
		for _, n := range arch.SortedKeys(header) {
			one := make(tensor.Shape, len(header[n].Shape))
			for i := range one {
				one[i] = 1
			}
			data = append(data, safetensors.FromFloat32s(n, one, []float32{1}))
		}
		if err := safetensors.WriteFile(filepath.Join(dir, name+".safetensors"), data, nil); err != nil {
			return err
		}
	}
	return nil
}
