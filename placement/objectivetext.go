// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// ObjectiveKinds returns the names of the objectives.
func ObjectiveKinds() []string {
	return []string{string(ObjectiveLatency), string(ObjectivePair), string(ObjectiveBatch), string(ObjectiveThroughput)}
}

// ParseObjective parses latency, pair, throughput or batch=N. An empty text means latency.
func ParseObjective(text string) (Objective, error) {
	kind, size, sized := strings.Cut(strings.ToLower(strings.TrimSpace(text)), "=")
	o := Objective{Kind: ObjectiveKind(kind)}
	switch {
	case kind == "" && !sized:
		return Objective{}, nil
	case !slices.Contains(ObjectiveKinds(), kind):
		return Objective{}, fmt.Errorf("objective %.40q: want latency, pair, batch=4 or throughput", text)
	case o.Kind != ObjectiveBatch && sized:
		return Objective{}, fmt.Errorf("objective %.40q: only a batch has a size; want latency, pair, batch=4 or throughput", text)
	case o.Kind != ObjectiveBatch:
		return o, nil
	}
	n, err := strconv.Atoi(size)
	if err != nil || n < 1 || n > maxBatch {
		return Objective{}, fmt.Errorf("objective %.40q: want batch=N with N from 1 to %d", text, maxBatch)
	}
	o.Size = n
	return o, nil
}

// Format returns the objective in the form that [ParseObjective] reads.
func (o Objective) Format() string {
	if o.kind() == ObjectiveBatch {
		return fmt.Sprintf("%s=%d", ObjectiveBatch, o.size())
	}
	return string(o.kind())
}
