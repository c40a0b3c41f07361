// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package records

import (
	"context"
	"maps"
	"math"
	"slices"
	"strings"
	"sync"
)

// Memory is a Store whose records last as long as the process. Its zero value is empty.
type Memory struct {
	mu     sync.Mutex
	values map[string][]byte
}

// List implements Store.
func (m *Memory) List(_ context.Context, prefix string, fn func(key string, value []byte) error) error {
	m.mu.Lock()
	values := maps.Clone(m.values)
	m.mu.Unlock()
	for _, key := range slices.Sorted(maps.Keys(values)) {
		if !strings.HasPrefix(key, prefix) {
			continue
		}
		if err := fn(key, values[key]); err != nil {
			return err
		}
	}
	return nil
}

// Commit implements Store.
func (m *Memory) Commit(_ context.Context, changes []Change) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.values == nil {
		m.values = map[string][]byte{}
	}
	for _, c := range changes {
		if m.values[c.Key] = c.Value; c.Value == nil {
			delete(m.values, c.Key)
		}
	}
	return nil
}

// Capacity implements Store. It sets no limit.
func (*Memory) Capacity(context.Context) int64 { return math.MaxInt64 }
