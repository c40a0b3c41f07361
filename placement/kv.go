// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import (
	"fmt"
	"strings"
)

// KVInt8 is the optional format in which nodes exchange K and V: 8 bits per element, and one scale per head and
// row.
const KVInt8 = "int8"

// ClassKV8 is the suffix of the numerics class of a group that exchanges K and V in int8. Its output does not
// depend on the members' shares.
const ClassKV8 = "+kv8"

// IsInt8KVClass reports whether a numerics class is that of a sequence-parallel group that exchanges K and V in
// int8.
func IsInt8KVClass(class string) bool { return strings.Contains(class, ClassKV8) }

// The bytes/s at which a member quantises or dequantises K and V, measured on a PC. The second rate is for a GPU
// member, for which four CPU threads do this.
const (
	narrowing       = 3e9
	narrowingBeside = 1e10
)

// int8KVFraction returns the fraction of their bytes that K and V take when quantised to int8, including the
// scales.
func int8KVFraction(compute DType) float64 {
	if compute == "f32" {
		return 0.26
	}
	return 0.51
}

// minTraffic returns the smallest possible exchange of a block: with int8 K and V if the plan allows that.
func (f *searchSpace) minTraffic(of traffic) traffic {
	if f.problem.Constraints.KV != "" {
		of.kv *= int8KVFraction(f.model.ComputeDType)
	}
	return of
}

// chooseKVFormat decides whether a group exchanges K and V in int8. It does if that is requested and some of
// them cross the network.
func (t *seqGroup) chooseKVFormat(f *searchSpace) {
	c := f.problem.Constraints
	if c.KV == "" || t.exchange == ExchangeState || c.BitIdentical || c.Numerics == NumericsOne || !t.spansMachines {
		return
	}
	t.kvFraction = int8KVFraction(f.model.ComputeDType)
	t.class += ClassKV8
}

// blockTraffic returns a group's traffic for one block. Quantisation delays the exchange, and takes
// compute time on CPUs.
func (t *seqGroup) blockTraffic(of traffic) traffic {
	if t.kvFraction == 0 {
		return t.withHostCost(of)
	}
	seconds := of.kv / narrowingBeside
	if t.devices[0].Kind == KindCPU {
		seconds = of.kv / narrowing
		of.work = seconds
	}
	of.rounding = seconds / minHeadGroups // one group of heads is quantised while another is in transit
	of.kv *= t.kvFraction
	return t.withHostCost(of)
}

// Int8KVNote explains why a plan for which int8 K and V were requested does not use them. It returns "" if any
// stage does.
func (p *Plan) Int8KVNote() string {
	const text = "K and V pass as they are, though kv int8 was asked for: "
	machines := 0
	for i := range p.Stages {
		if p.Stages[i].KV != "" {
			return ""
		}
		if len(p.Stages[i].Members) > 0 {
			machines = max(machines, p.Stages[i].machines())
		}
	}
	switch machines {
	case 0:
		return text + "no nodes share tokens here"
	case 1:
		return text + "tokens are shared within one node, where there is no link to save"
	}
	return text + "the numerics setting or the state bits forbid it"
}

func validKV(c *Constraints) error {
	switch {
	case c.KV == "":
	case c.KV != KVInt8:
		return &ConstraintError{fmt.Sprintf("kv %q: want int8, or nothing", c.KV)}
	case c.Numerics == NumericsOne:
		return &ConstraintError{"kv int8 gives other values than one device has, which numerics one rules out: leave one of them out"}
	}
	return nil
}
