// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package workflow

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/placement"
)

// FileCopy is the one-time copy of the diffusion model's file that a comparison's forecast needs.
type FileCopy struct {
	Text    string          `json:"text"`
	Nodes   []string        `json:"nodes"` // that lack the file
	Bytes   placement.Bytes `json:"bytes"` // for each of them
	Seconds float64         `json:"seconds"`
}

// fileCopy returns the copy to the nodes that sample in a comparison, or nil if all have the file.
func (c Cluster) fileCopy(of *Comparison) *FileCopy {
	out, holders, condition := &FileCopy{Bytes: cmp.Or(c.FileBytes, c.Stored.Weights())}, c.Holders, ""
	if holders == nil {
		holders, condition = []string{of.Node}, ", unless the file is there already"
	}
	if c.IsPair {
		out.Bytes *= 2
	}
	sampling, upload := slices.Concat(of.Distorch.DevicesOf(Diffusion), of.QueueDevices), 0.0
	for _, n := range c.Problem.Nodes {
		if slices.Contains(holders, n.Label()) {
			upload += n.Link.BytesPerSecond
		} else if slices.ContainsFunc(sampling, Device{Node: n.Label()}.isOnSameNode) && n.Link.BytesPerSecond > 0 {
			out.Nodes, out.Seconds = append(out.Nodes, n.Label()), max(out.Seconds, float64(out.Bytes)/n.Link.BytesPerSecond)
		}
	}
	if out.Nodes == nil || upload == 0 {
		return nil
	}
	slices.Sort(out.Nodes)
	out.Seconds = max(out.Seconds, float64(len(out.Nodes))*float64(out.Bytes)/upload)
	out.Text = fmt.Sprintf("%s can help after a one-time copy of %s (%s)%s", listNodes(out.Nodes), out.Bytes, placement.Seconds(out.Seconds), condition)
	return out
}

// listNodes returns "a", "a and b" or "a, b, c and 2 more". names must not be empty.
func listNodes(names []string) string {
	const maxNamed = 3
	parts := plaintext.First(names, maxNamed, strings.Clone)
	if last := len(parts) - 1; last > 0 {
		return strings.Join(parts[:last], ", ") + " and " + parts[last]
	}
	return parts[0]
}
