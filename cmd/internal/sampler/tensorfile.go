// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package sampler

import (
	"fmt"

	"github.com/distorch/distorch/model/safetensors"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// ReadTensor reads one tensor of a safetensors file as F32. It must have that rank and a batch of 1.
func ReadTensor(path, name string, rank int) (*pb.Tensor, error) {
	f, err := safetensors.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	entry, ok := f.Lookup(name)
	if !ok {
		return nil, fmt.Errorf("%s has no tensor %s; `distorch run --help` describes the files", path, name)
	}
	values, shape, err := readInput(f, entry, rank, maxText)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	return f32(name, shape, values), nil
}
