// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"fmt"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/placement"
)

// Variant is another graph for a model's weights. Its fields replace those of the [Model].
type Variant struct {
	Graph   *graph.Model // nil if the model has no such variant
	Digest  string
	Params  map[string]string
	Problem string
}

// AsCausal returns the model's causal variant, or m itself if it is causal already. If there is no such
// variant, the result has a Problem instead of a Graph.
func (m *Model) AsCausal() *Model {
	if m.Graph == nil || m.Graph.HasCaches() && m.Causal.Problem == "" {
		return m
	}
	out, v := *m, m.Causal
	out.Graph, out.Digest, out.Params, out.Problem = v.Graph, v.Digest, v.Params, v.Problem
	return &out
}

// checkCacheSettings returns an error if a model has caches and the spec asks for a setting that divides blocks.
func checkCacheSettings(spec *Spec, m *Model) error {
	var setting string
	switch {
	case !m.Graph.HasCaches():
		return nil
	case spec.StateBits > 0:
		setting = fmt.Sprint("state bits ", spec.StateBits)
	case spec.KV != "":
		setting = "kv " + spec.KV
	case spec.Split != "" && spec.Split != string(placement.SplitLayers):
		setting = "split " + spec.Split
	default:
		return nil
	}
	return fmt.Errorf("model %s is causal, so it can only be split by layers; omit %s", m.Name, setting)
}
