// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package sharing

import "github.com/distorch/distorch/model/tensor"

// guestSlack is the divisor of a guest child's reported memory that gives the part which its report may omit.
const guestSlack = 8

// GuestUsage sums up the reports of a GPU's guest child between two samples.
type GuestUsage struct {
	HasWorked  bool
	hasReport  bool
	firstBytes tensor.Bytes
	maxBytes   tensor.Bytes
}

// Add records a report of the child's GPU memory.
func (u *GuestUsage) Add(gpuBytes tensor.Bytes) {
	if !u.hasReport {
		u.firstBytes = gpuBytes
	}
	u.hasReport = true
	u.maxBytes = max(u.maxBytes, gpuBytes)
}

// guestMemory estimates how much memory other programs have taken while a guest child works.
//
// The child reports its memory only between steps. A load or a decoding takes gigabytes before the next report. So a
// report is compared with the lower of the samples before and after it, and two such estimates must agree.
type guestMemory struct {
	hasSample   bool
	used        tensor.Bytes // at the previous sample
	hasBaseline bool
	baseline    tensor.Bytes // of other programs when the child began to work
	estimate    tensor.Bytes // the latest
	growth      tensor.Bytes // the lower of the last two estimates
}

// observe returns the growth of other programs' memory since the GPU was last quiet.
func (g *guestMemory) observe(s Sample, isQuiet bool) tensor.Bytes {
	before := g.used
	if !g.hasSample {
		before = s.Used
	}
	if s.Guest == nil || isQuiet {
		*g = guestMemory{}
	} else if u := s.Guest; u.hasReport {
		if !g.hasBaseline {
			g.hasBaseline = true
			g.baseline = before - u.firstBytes
		}
		estimate := min(before, s.Used) - u.maxBytes - u.maxBytes/guestSlack - g.baseline
		g.growth = min(estimate, g.estimate)
		g.estimate = estimate
	}
	g.hasSample = true
	g.used = s.Used
	return g.growth
}
