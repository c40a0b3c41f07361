// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"math"
	"strings"

	"github.com/distorch/distorch/model/planes"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/placement"
)

// compressRemoteTiers enables compression for the blocks that a stage keeps in other nodes' RAM, if the link
// is slow enough for that to save time. It subtracts the saving from the stage's forecast, and returns the
// seconds saved per forward.
func (w *reconciler) compressRemoteTiers(s *Stage, dtype tensor.DType) (savedSeconds float64) {
	n := w.node[s.Node]
	saved := 0.0
	for i := range s.Tiers {
		t := &s.Tiers[i]
		o := w.node[t.Node]
		if t.Kind != placement.TierRemote || o == nil || n.Link == nil || o.Link == nil {
			continue
		}
		x := planes.Transfer{
			Bytes: tensor.Bytes(min(t.Bytes, math.MaxInt64)), Ratio: planes.Ratio(dtype),
			Link: min(n.Link.BytesPerSecond, o.Link.BytesPerSecond), Decode: n.Decode,
		}
		if t.Compressed = x.IsWorthCompressing(); t.Compressed {
			saved += x.Plain() - x.Compressed()
		}
	}
	f := &s.Forecast
	saved = min(saved, f.Stream)
	savedSeconds = min(saved, f.Stall)
	f.Stream -= saved
	f.Stall -= savedSeconds
	return savedSeconds
}

// applyCompressionGain subtracts the time that compression saves from a plan's forecast. The
// certificate is for uncompressed plans, so its bound is lowered too.
func (p *Plan) applyCompressionGain(savedSeconds float64) {
	f := &p.Forecast
	f.Step -= savedSeconds
	f.Pair -= savedSeconds
	f.Forward -= savedSeconds
	f.Dequantise = max(f.Dequantise-savedSeconds, 0)
	p.Certificate.LowerBound -= savedSeconds
}

// dominantDType returns the dtype that accounts for the most bytes of a stage's blocks.
func dominantDType(s *Stage, in *inputs, compute string) tensor.DType {
	name := compute
	if s.Stored {
		name = string(in.table.stored.StoredDType)
	}
	d, err := tensor.ParseDType(strings.ToUpper(name))
	if err != nil {
		return tensor.Invalid
	}
	return d
}
