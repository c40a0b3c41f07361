// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package blocktables

import (
	"sync"
	"weak"

	"github.com/distorch/distorch/model/recording"
	"github.com/distorch/distorch/model/tensor"
)

// maxStateSizes bounds the graphs that are remembered for one table.
const maxStateSizes = 64

// stateSizes remembers the graphs that one table admits. Clients ask for the same graphs in every
// run, and binding one takes milliseconds. It is safe for concurrent use.
type stateSizes struct {
	mu      sync.Mutex
	byGraph map[weak.Pointer[recording.Graph]]tensor.Bytes
}

// get returns the size of the largest state that leaves a block of a graph, or the error of Table.Bind.
func (s *stateSizes) get(t *recording.Table, g *recording.Graph) (tensor.Bytes, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	size, isKnown := s.byGraph[weak.Make(g)]
	if isKnown {
		return size, nil
	}
	bound, err := t.Bind(g, nil, tensor.F32)
	if err != nil {
		return 0, err
	}
	for _, r := range bound.Program.Runs {
		size = max(size, r.State[0].Bytes)
	}
	if s.byGraph == nil || len(s.byGraph) >= maxStateSizes {
		s.byGraph = map[weak.Pointer[recording.Graph]]tensor.Bytes{}
	}
	s.byGraph[weak.Make(g)] = size
	return size, nil
}
