// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planner

import (
	"math"
	"slices"
	"strings"

	"github.com/distorch/distorch/placement"
)

// maxBlockKinds bounds the different blocks that package placement sees. Its search for blocks to
// offload is exponential in their number. It also counts each block beyond four kinds as the largest
// similar one, which overestimates a U-Net by far.
const maxBlockKinds = 3

// GroupBlocks returns the runs of a recorded model, given a run for each block and the kinds from [ClusterBlocks].
// Similar blocks get their mean weights and work, so that sums stay right, and equal neighbours become one run.
func GroupBlocks(blocks []placement.Run, kinds []int) (runs []placement.Run) {
	costs := map[int]placement.Cost{}
	for i, r := range blocks {
		if _, known := costs[kinds[i]]; !known {
			costs[kinds[i]] = meanCost(blocks, kinds, kinds[i])
		}
		if n := len(runs) - 1; i > 0 && kinds[i] == kinds[i-1] && r.Boundary == runs[n].Boundary {
			first, _, _ := strings.Cut(runs[n].Name, "..")
			runs[n].Name, runs[n].Count = first+".."+r.Name, runs[n].Count+r.Count
			continue
		}
		r.Block = costs[kinds[i]]
		runs = append(runs, r)
	}
	return runs
}

// blockCluster is a set of runs with the mean of their weights and FLOPs, relative to those of all runs.
type blockCluster struct {
	runs           []int
	weights, flops float64
}

// mergeCost returns by how much the squared error grows if two clusters share their means.
func (a *blockCluster) mergeCost(b *blockCluster) float64 {
	n, m := float64(len(a.runs)), float64(len(b.runs))
	dw, df := a.weights-b.weights, a.flops-b.flops
	return n * m / (n + m) * (float64(dw*dw) + float64(df*df))
}

func (a *blockCluster) merge(b *blockCluster) {
	part := float64(len(b.runs)) / float64(len(a.runs)+len(b.runs))
	a.weights += float64(part * (b.weights - a.weights))
	a.flops += float64(part * (b.flops - a.flops))
	a.runs = append(a.runs, b.runs...)
}

// ClusterBlocks returns the kind of each run, below maxBlockKinds, by Ward's agglomerative clustering.
func ClusterBlocks(runs []placement.Run) []int {
	weights, flops := 1.0, 1.0
	for _, r := range runs {
		weights, flops = weights+float64(r.Block.Weights), flops+r.Block.Linear+r.Block.Attention
	}
	var all []*blockCluster
	for i, r := range runs {
		c := &blockCluster{[]int{i}, float64(r.Block.Weights) / weights, (r.Block.Linear + r.Block.Attention) / flops}
		if k := slices.IndexFunc(all, func(o *blockCluster) bool { return o.mergeCost(c) == 0 }); k >= 0 {
			all[k].merge(c)
		} else {
			all = append(all, c)
		}
	}
	for len(all) > maxBlockKinds {
		a, b, minimum := 0, 1, math.Inf(1)
		for i := range all {
			for k := range i {
				if cost := all[k].mergeCost(all[i]); cost < minimum {
					a, b, minimum = k, i, cost
				}
			}
		}
		all[a].merge(all[b])
		all = slices.Delete(all, b, b+1)
	}
	kinds := make([]int, len(runs))
	for kind, c := range all {
		for _, i := range c.runs {
			kinds[i] = kind
		}
	}
	return kinds
}

// meanCost returns the cost of a kind's blocks: the mean of the additive costs, and the maximum of
// the buffers that its blocks share.
func meanCost(runs []placement.Run, kinds []int, kind int) (c placement.Cost) {
	n := placement.Bytes(0)
	for i, r := range runs {
		if b := r.Block; kinds[i] == kind {
			n++
			c.Weights, c.DequantiseBytes, c.Elementwise = c.Weights+b.Weights, c.DequantiseBytes+b.DequantiseBytes, c.Elementwise+b.Elementwise
			c.Linear, c.Attention, c.Issue = c.Linear+b.Linear, c.Attention+b.Attention, c.Issue+b.Issue
			c.Scratch, c.Staging = max(c.Scratch, b.Scratch), max(c.Staging, b.Staging)
		}
	}
	c.Weights, c.DequantiseBytes, c.Elementwise = (c.Weights+n-1)/n, c.DequantiseBytes/n, c.Elementwise/n
	c.Linear, c.Attention, c.Issue = c.Linear/float64(n), c.Attention/float64(n), c.Issue/float64(n)
	return c
}
