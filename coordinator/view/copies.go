// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package view

import (
	"fmt"
	"math"
	"time"

	"github.com/distorch/distorch/internal/base/nodename"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// CachedCopy is a model file in a node's file cache.
type CachedCopy struct {
	nodename.On
	Name        string    `json:"name"`
	ID          string    `json:"id"`
	State       string    `json:"state"` // complete, copying, partial, failed
	StateText   string    `json:"state_text"`
	TotalBytes  uint64    `json:"total_bytes"`
	CopiedBytes uint64    `json:"copied_bytes"`
	DiskBytes   uint64    `json:"disk_bytes"`
	LastUsed    time.Time `json:"last_used,omitzero"`
	InUse       bool      `json:"in_use"`
	Error       string    `json:"error,omitempty"`
}

// CachedCopies converts a list of copies. The result is never nil.
func CachedCopies(all []*pb.CachedCopy) []CachedCopy {
	out := make([]CachedCopy, len(all))
	for i, c := range all {
		out[i] = CachedCopy{
			On: nodename.Of(c.Node, c.NodeId), Name: c.Name, ID: c.Model, State: c.State, StateText: describeCopy(c),
			TotalBytes: c.TotalBytes, CopiedBytes: c.CopiedBytes, DiskBytes: c.DiskBytes, InUse: c.InUse, Error: c.Error,
		}
		if c.UsedUnix > 0 {
			out[i].LastUsed = time.Unix(c.UsedUnix, 0).UTC()
		}
	}
	return out
}

// describeCopy returns a text such as "copying, 40 %, 25 s left".
func describeCopy(c *pb.CachedCopy) string {
	text := c.State
	if c.State == "copying" || c.State == "partial" {
		text += fmt.Sprintf(", %d %%", 100*c.CopiedBytes/max(1, c.TotalBytes))
	}
	if c.SecondsLeft >= 120 {
		text += fmt.Sprintf(", %.0f min left", c.SecondsLeft/60)
	} else if c.SecondsLeft > 0 {
		text += fmt.Sprintf(", %.0f s left", math.Ceil(c.SecondsLeft))
	}
	if c.InUse {
		text += ", in use"
	}
	return text
}
