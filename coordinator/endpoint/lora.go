// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/model/naming"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Lacks returns the first of these LoRA ids that a plan does not have, or "".
func Lacks(p *pb.Plan, loras []string) string {
	for _, id := range loras {
		if !slices.ContainsFunc(p.GetLoras(), func(l *pb.LoRA) bool { return l.GetId() == id }) {
			return id
		}
	}
	return ""
}

// strengths holds the strengths of a run's LoRAs of mode add, in the order of the model's input.
type strengths struct {
	deployment string
	all        []*pb.LoRA // of the plan
	values     []float32
}

// newStrengths returns the plan's LoRA strengths with a forward's overrides applied.
func newStrengths(p *pb.Plan, f *Forward) (strengths, error) {
	s := strengths{deployment: p.GetDeployment(), all: p.GetLoras()}
	for _, l := range s.all {
		switch {
		case l.GetMode() == string(lora.Merge):
		case f.Apart && l.GetBrought():
			s.values = append(s.values, 0)
		default:
			s.values = append(s.values, l.GetStrength())
		}
	}
	for _, given := range f.Strengths {
		var err error
		if s, err = s.withOverrides(given); err != nil {
			return s, err
		}
	}
	return s, nil
}

// withOverrides returns a copy with the given strengths set, by name or id.
func (s strengths) withOverrides(given map[string]float32) (strengths, error) {
	if len(given) == 0 {
		return s, nil
	}
	s.values = slices.Clone(s.values)
	for _, ref := range slices.Sorted(maps.Keys(given)) {
		if err := s.set(ref, given[ref]); err != nil {
			return s, err
		}
	}
	return s, nil
}

func (s strengths) set(ref string, strength float32) error {
	if err := lora.CheckStrength(float64(strength)); err != nil {
		return err
	}
	at := 0
	var names []string
	var all []naming.Model
	for _, l := range s.all {
		all = append(all, naming.Model{ID: l.GetId(), Name: l.GetName()})
	}
	found := naming.Find(all, ref)
	for _, l := range s.all {
		merged := l.GetMode() == string(lora.Merge)
		if len(found) == 1 && found[0].ID == l.GetId() && found[0].Name == l.GetName() {
			switch {
			case merged && strength != l.GetStrength():
				return fmt.Errorf("LoRA %s is merged into deployment %s at strength %g; deploy it again with mode %s, or with the other strength", l.GetName(), s.deployment, l.GetStrength(), lora.Add)
			case !merged:
				s.values[at] = strength
			}
			return nil
		}
		if !merged {
			at++
		}
		names = append(names, l.GetName())
	}
	has := "it has none"
	if len(names) > 0 {
		has = "it has " + strings.Join(names, ", ")
	}
	return fmt.Errorf("deployment %s has no LoRA %.80q; %s", s.deployment, ref, has)
}

// tensor returns the strengths as the model's input, or nil if there are none.
func (s strengths) tensor() *pb.Tensor {
	if len(s.values) == 0 {
		return nil
	}
	raw := make([]byte, 4*len(s.values))
	tensor.PutF32(raw, s.values)
	return &pb.Tensor{Name: lora.StrengthInput, Dtype: tensor.F32.String(), Shape: []int64{int64(len(s.values))}, Data: raw}
}
