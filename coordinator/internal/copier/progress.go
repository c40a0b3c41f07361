// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package copier

import (
	"maps"
	"slices"

	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// Progress sums up the files that a node is copying or is about to copy.
type Progress struct {
	TotalBytes  uint64  `json:"total_bytes"` // 0 if nothing is copied
	CopiedBytes uint64  `json:"copied_bytes"`
	SecondsLeft float64 `json:"seconds_left"`    // 0 if unknown
	Error       string  `json:"error,omitempty"` // of a copy that waits for its retry
}

// ProgressOf returns the progress of a node's requests, background copies, and downloads for a load.
// The complete files of an open request count too, so that the percentage does not start again with each file.
func ProgressOf(st *store.State, node string) (out Progress) {
	transfers := listTransfers(st, node)
	rate := 0.0 // bytes per second
	for _, id := range slices.Sorted(maps.Keys(transfers)) {
		total := st.Models[id].Value.GetFileBytes()
		out.TotalBytes += total
		if hasFile(st, node, id) {
			out.CopiedBytes += total
			continue
		}
		c := transfers[id]
		out.CopiedBytes += uint64(fractionOf(c) * float64(total))
		if left := c.GetLeft().AsDuration().Seconds(); left > 0 {
			rate += (1 - fractionOf(c)) * float64(total) / left
		}
		if failure := st.Copies[store.NodeOf{Of: id, Node: node}].Value.GetError(); failure != "" && fractionOf(c) == 0 {
			out.Error = failure
		}
	}
	if out.CopiedBytes >= out.TotalBytes {
		return Progress{}
	}
	if rate > 0 {
		out.SecondsLeft = float64(out.TotalBytes-out.CopiedBytes) / rate
	}
	return out
}

// listTransfers returns the most advanced transfer of each file to a node. It is nil before the first one begins.
func listTransfers(st *store.State, node string) map[string]*pb.WeightsCopy {
	transfers := map[string]*pb.WeightsCopy{}
	add := func(file string, c *pb.WeightsCopy) {
		if fractionOf(c) >= fractionOf(transfers[file]) {
			transfers[file] = c
		}
	}
	for _, key := range listRequests(st, node) {
		for _, id := range st.CopyRequests[key].Value.GetFiles() {
			add(id, nil)
		}
	}
	for key, e := range st.Copies {
		if key.Node == node {
			add(key.Of, e.Value.GetCopy())
		}
	}
	for _, e := range st.Plans {
		for _, s := range store.Seats(e.Value) {
			if c := clusterstate.Observation(st, e.Value, s).GetCopy(); c != nil && s.GetNode() == node {
				add(e.Value.GetModel(), c)
			}
		}
	}
	return transfers
}

func fractionOf(c *pb.WeightsCopy) float64 {
	return min(1, float64(c.GetCopiedBytes())/float64(max(1, c.GetTotalBytes())))
}
