// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package refexec

import (
	"fmt"
	"slices"

	"github.com/distorch/distorch/model/graph"
)

func cacheKey(l graph.Launch, c graph.ProgramCache) string {
	return fmt.Sprintf("%d.%s", l.Block, c.Name)
}

// readCaches adds the retained frames of a launch's caches to have. A new cache is empty or holds zeros.
func (m *Machine) readCaches(l graph.Launch, have Values) {
	for _, c := range l.Caches {
		past := l.Segment.Values[c.Past]
		frames, ok := m.Caches[cacheKey(l, c)]
		if !ok {
			frames = make([]float32, int(past.Bytes)/past.DType.Size())
		}
		have[past.Name] = frames
	}
}

// commitCaches retains the first and the last frames of each cache's output.
func (m *Machine) commitCaches(l graph.Launch, outputs [][]float32) {
	if m.Caches == nil {
		m.Caches = Values{}
	}
	for i, c := range l.Caches {
		all, frame := outputs[i], int(c.FrameBytes)/l.Segment.Values[c.All].DType.Size()
		if from, to := int(c.First)*frame, len(all)-int(c.Last)*frame; from < to {
			all = slices.Delete(all, from, to)
		}
		m.Caches[cacheKey(l, c)] = all
	}
}
