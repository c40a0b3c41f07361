// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package causal defines how a forward of a causal model names the cached state that it reads.
//
// A causal model makes a video chunk by chunk, and its blocks read their own results for earlier
// chunks. These caches stay on the agents. A forward is still repeatable, because its Header names the
// content of the cache, and a stage that has other content refuses it with ErrMissingState.
//
// Agents and the coordinator import it. It is pure.
package causal

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"

	"github.com/distorch/distorch/model/graph"
)

// Input names the per-step input [HeaderLength] f32 that holds a Header. It travels to every stage.
const Input = graph.HeaderInput

// The workload dimensions of a model with caches. All but Caches count latent frames.
const (
	Sink   = "sink"          // first frames, which are never evicted
	Window = "window"        // latest frames
	Caches = graph.CachesDim // number of caches that each stage reserves
)

// ErrMissingState reports that a stage does not have the state that a forward names. The client restores
// it by replaying its commits.
var ErrMissingState = errors.New("the cached state is missing")

// ID names a cache, or its content. The zero ID is the content of an empty cache.
type ID [16]byte

// Header identifies the state that a forward reads, and the state that results if it appends its chunk.
type Header struct {
	Cache   ID // chosen at random by the client
	Reads   ID
	Commits ID // names the state with this chunk; zero if the forward does not commit
	// Frame is the index of the chunk's first latent frame in the video.
	Frame uint32
	// Committed is the number of latent frames that were committed to Reads, including evicted ones. It is
	// less than Frame after a replay that skipped frames.
	Committed uint32
	// Past is the number of latent frames that Reads holds: min(Committed, sink+window).
	Past uint32
}

// HeaderLength is the number of bytes of a Header in little-endian order, and of elements of Input.
const HeaderLength = graph.HeaderLength

// Encode returns the elements of Input. Each is one byte of the header, so that no conversion between
// floating-point types changes it.
func (h Header) Encode() []float32 {
	raw, _ := binary.Append(nil, binary.LittleEndian, h) // never fails for a type of fixed size
	out := make([]float32, len(raw))
	for i, b := range raw {
		out[i] = float32(b)
	}
	return out
}

// DecodeHeader is the inverse of Encode.
func DecodeHeader(elements []float32) (h Header, err error) {
	if len(elements) != HeaderLength {
		return h, fmt.Errorf("the input %s has %d elements, and must have %d", Input, len(elements), HeaderLength)
	}
	raw := make([]byte, HeaderLength)
	for i, e := range elements {
		if !(e >= 0 && e <= math.MaxUint8) || e != float32(byte(e)) {
			return h, fmt.Errorf("element %d of the input %s is %v, and must be a whole number from 0 to 255", i, Input, e)
		}
		raw[i] = byte(e)
	}
	_, err = binary.Decode(raw, binary.LittleEndian, &h)
	return h, err
}
