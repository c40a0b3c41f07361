// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package buffers allocates several engine buffers with one error check and frees them together.
//
// The stage executors and agent/measure import this package.
package buffers

import (
	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/model/tensor"
)

// Set owns buffers that are freed together. The zero value is empty.
type Set struct {
	// Err is the first allocation error. After it, Take allocates nothing.
	Err error
	// Bytes is the total size that was allocated. Free does not reset it.
	Bytes tensor.Bytes
	all   []engine.Buffer
}

// Take allocates n bytes with from, such as Session.Buffer. It returns nil if Err is set.
func (s *Set) Take(from func(tensor.Bytes) (engine.Buffer, error), n tensor.Bytes) (b engine.Buffer) {
	if s.Err != nil {
		return nil
	}
	if b, s.Err = from(n); s.Err != nil {
		return nil
	}
	s.all, s.Bytes = append(s.all, b), s.Bytes+n
	return b
}

// Free frees all buffers and clears Err.
func (s *Set) Free() {
	for _, b := range s.all {
		b.Free()
	}
	s.all, s.Err = nil, nil
}
