// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"maps"
	"slices"
)

// A bundle is one blob with many small kept inputs of a recorded forward, such as the biases of a node
// pack's layers. A blob for each of them would cost one request each.

// listKept returns the ascending indices of a forward's kept inputs, including those of its bundle.
func (s *Server) listKept(r *recordedRequest) ([]int, error) {
	indices := slices.Sorted(maps.Keys(r.kept))
	if r.bundle == "" {
		return indices, nil
	}
	if lacking := s.missingBlobs(r); slices.Contains(lacking, r.bundle) {
		return nil, missing(lacking...)
	}
	f, err := s.openBlob(r.bundle)
	if err != nil {
		return nil, err
	}
	defer f.Close() //nolint:errcheck // it is only read
	if n := len(f.Tensors()); n > maxRecordedInputs {
		return nil, fail(CodeBadRequest, "bundle %s has %d inputs; the limit is %d", r.bundle, n, maxRecordedInputs)
	}
	for _, t := range f.Tensors() {
		i, err := parseInputIndex(t.Name, t.DType)
		if err != nil {
			return nil, err
		}
		if _, isInBody := r.inputs[i]; isInBody || r.kept[i] != "" {
			return nil, fail(CodeBadRequest, "input %d is both in the bundle and outside it; send it only once", i)
		}
		indices = append(indices, i)
	}
	slices.Sort(indices)
	return indices, nil
}

// readBundle reads up to limit bytes of a forward's bundle into inputs. Binding the graph has checked its indices.
func (s *Server) readBundle(r *recordedRequest, inputs [][]byte, limit int64) error {
	if r.bundle == "" {
		return nil
	}
	f, err := s.openBlob(r.bundle)
	if err != nil {
		return err
	}
	defer f.Close() //nolint:errcheck // it is only read
	for _, t := range f.Tensors() {
		i, err := parseInputIndex(t.Name, t.DType)
		if err != nil {
			return err
		}
		if limit -= int64(t.Size); limit < 0 {
			return fail(CodeTooLarge, "with bundle %s, the kept inputs exceed %d bytes; send some of them in the body", r.bundle, maxKeptBytes)
		}
		if inputs[i], _, err = f.Read(t.Name); err != nil {
			return storeError(err)
		}
	}
	return nil
}
