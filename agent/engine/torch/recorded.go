// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package torch

import (
	"fmt"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/model/graph"
)

// maxPieceBytes bounds the JSON of a segment's pieces. Quoting at most doubles valid JSON, so the
// segment fits in a message.
const maxPieceBytes = maxMessage * 3 / 8

// wireRecorded is a recorded step as worker/recorded.py reads it. Pieces travel as strings. The
// worker then finds a checked piece by its digest, and invalid JSON cannot break the message.
type wireRecorded struct {
	Piece   string   `json:"piece"`
	Prepare [][2]any `json:"prepare"` // a weight's index and its piece
	Inputs  []int64  `json:"inputs"`  // sizes in bytes
	Output  int64    `json:"output"`
}

// checkRecorded returns an error if a segment is recorded and cannot be sent to a worker.
func checkRecorded(s *graph.Segment) error {
	r := s.Recorded()
	if r == nil {
		return nil
	}
	if len(s.Outputs) != 1 || len(s.Constants) > 0 {
		return fmt.Errorf("segment %s: a recorded segment must have one output and no constants", s.Name)
	}
	size := len(r.Piece)
	for _, p := range r.Prepare {
		size += len(p.Piece)
	}
	if size > maxPieceBytes {
		return fmt.Errorf("segment %s: %w: its operations take %d bytes of JSON, and the limit is %d", s.Name, engine.ErrRefused, size, maxPieceBytes)
	}
	return nil
}

// recordedToWire returns nil for a segment that is not recorded.
func recordedToWire(s *graph.Segment) *wireRecorded {
	r := s.Recorded()
	if r == nil {
		return nil
	}
	w := &wireRecorded{Piece: string(r.Piece), Prepare: [][2]any{}, Inputs: []int64{}, Output: int64(s.Values[s.Outputs[0]].Bytes)}
	for _, id := range s.Inputs {
		w.Inputs = append(w.Inputs, int64(s.Values[id].Bytes))
	}
	for _, p := range r.Prepare {
		w.Prepare = append(w.Prepare, [2]any{p.Weight, string(p.Piece)})
	}
	return w
}
