// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelfiles

import (
	"testing"

	"github.com/distorch/distorch/agent/content"
)

// TestDoubt: a file that others doubt is read again once, not for as long as they go on.
func TestDoubt(t *testing.T) {
	known := content.Of(nil, &content.Sums{})
	sums := known.Sums.ID()
	s := &fileState{path: "a.safetensors", model: "m"}
	s.setContent(known)
	c := &hashIndex{files: map[string]*fileState{s.path: s}, wake: make(chan struct{}, 1)}
	if path := c.invalidate("m", sums); path != s.path || s.known != nil || len(c.wake) != 1 {
		t.Errorf("%q is read again, its content is %v", path, s.known)
	}
	s.setContent(known) // it is what it was
	if path := c.invalidate("m", sums); path != "" || s.known == nil {
		t.Errorf("%q is read again at once", path)
	}
}
