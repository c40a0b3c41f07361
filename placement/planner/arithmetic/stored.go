// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package arithmetic

import (
	"fmt"
	"maps"
	"strings"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/blocktable"
)

// ConvertStored returns the dtypes that a checkpoint's weights would have in a file of another format, and whether
// they differ. A checkpoint whose matrices are mostly in that format is returned as it is, and so is any checkpoint for
// an empty format.
func ConvertStored(g *graph.Model, stored map[string]tensor.DType, format placement.DType) (map[string]tensor.DType, bool, error) {
	if format == "" {
		return stored, false, nil
	}
	dtype, err := tensor.ParseDType(strings.ToUpper(string(format)))
	if err != nil {
		return nil, false, fmt.Errorf("stored dtype %.40q: want one of %s", format, strings.Join(blocktable.StoredNames(), ", "))
	}
	out := maps.Clone(stored)
	var kept, converted int64 // elements
	for name, shape := range g.Weights() {
		was, inFile := stored[name]
		if _, err := shape.Bytes(dtype); err != nil || len(shape) < 2 || !inFile {
			continue // vectors, and rows that are not whole quantisation blocks, keep their dtype
		}
		n, _ := shape.Elements() // Bytes has checked the shape
		if out[name] = dtype; was == dtype {
			kept += n
		} else {
			converted += n
		}
	}
	if kept >= converted {
		return stored, false, nil
	}
	return out, true, nil
}
