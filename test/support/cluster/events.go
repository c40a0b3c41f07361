// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cluster

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"time"
)

// Event is a part of a line of `distorch events`.
type Event struct {
	Time    time.Time
	Kind    string
	Epoch   int
	Seconds float64
}

// Events returns the cluster's latest events, oldest first.
func (c *Cluster) Events(ctx context.Context) (events []Event, err error) {
	out, err := c.Command(ctx, "events", "--last", "2000", "-o", "json")
	if err != nil {
		return nil, err
	}
	for line := range bytes.Lines(out) {
		var e Event
		if err := json.Unmarshal(line, &e); err != nil {
			return nil, fmt.Errorf("distorch events: %w", err)
		}
		events = append(events, e)
	}
	return events, nil
}
