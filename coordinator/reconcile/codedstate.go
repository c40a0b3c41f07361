// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"fmt"

	"github.com/distorch/distorch/model/codedstate"
)

// WithCodedState returns a model with its graph rewritten for the coded state exchange, or m itself for
// 0 bits. LoRAs must be applied first, as agents do.
func WithCodedState(m *Model, bits int) (*Model, error) {
	if bits == 0 {
		return m, nil
	}
	g, err := codedstate.Rewrite(m.Graph, bits)
	if err != nil {
		return nil, fmt.Errorf("model %s: %w", m.Name, err)
	}
	coded := *m
	coded.Graph = g
	return &coded, nil
}
