// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage

import (
	"fmt"
	"slices"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/linear"
	"github.com/distorch/distorch/model/quantised"
)

// Choice returns the arithmetic that Int8 and Kernels select.
func (c *Config) Choice() (linear.Choice, error) {
	set, err := kernels.Parse(c.Kernels)
	return linear.Choice{Int8: c.Int8, Kernels: set}, err
}

// Formats returns the distinct ways in which the stage's blocks store each weight, by its name template.
func (c *Config) Formats() (map[string][]linear.Weight, error) {
	launches, err := c.Program.Stage(c.FirstBlock, c.Blocks, c.Head, c.Tail)
	if err != nil {
		return nil, err
	}
	out := map[string][]linear.Weight{}
	for _, l := range launches {
		for _, w := range l.Segment.Weights {
			p, err := c.Checkpoint.find(graph.Resolve(w.Name, l.Index), w.Shape)
			if err != nil {
				return nil, err
			}
			if !slices.Contains(out[w.Name], p.format()) {
				out[w.Name] = append(out[w.Name], p.format())
			}
		}
	}
	return out, nil
}

func (p *pieces) format() linear.Weight { return linear.Weight{DType: p.dtype, Product: p.product} }

// withChoice returns launches that use the stage's arithmetic. They must have the weights of the
// stage's launches, beginning with launch first.
func (st *Stage) withChoice(first int, launches []graph.Launch) []graph.Launch {
	return st.choice.Apply(launches, func(i int, w graph.WeightID) linear.Weight { return st.launches[first+i].formats[w] })
}

// checkInputScales returns an error if a kernel would use an invalid input scale of the launch.
func (st *Stage) checkInputScales(l *launch) error {
	for i, role := range linear.Roles(l.Segment) {
		if w := &l.weights[i]; role != "" && w.InputScale == quantised.InvalidInputScale {
			return fmt.Errorf("%s: the input scale of weight %q is not a positive number, and the %s kernel needs it; "+
				"download the file again, or use the precision exact", st.cfg.Checkpoint.File.Path(), w.Name, role)
		}
	}
	return nil
}
