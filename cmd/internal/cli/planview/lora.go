// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planview

import (
	"fmt"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/model/lora"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// LoRA is a LoRA of a deployment or plan.
type LoRA struct {
	Name       string   `json:"name"`
	ID         string   `json:"id"`
	Mode       string   `json:"mode"`
	Strength   float32  `json:"strength"`
	Layers     uint32   `json:"layers,omitempty"`      // of the file, applied
	NotApplied []string `json:"not_applied,omitempty"` // tensors of the file, and why
}

// Strength is the strength of a LoRA in a run, from the first step to the last.
type Strength struct {
	Name  string  `json:"name"`
	ID    string  `json:"id"`
	First float64 `json:"first"`
	Last  float64 `json:"last"`
}

// String returns the strength, or its range over the steps.
func (v Strength) String() string {
	if v.First == v.Last {
		return fmt.Sprintf("LoRA %s at strength %g in this run", v.Name, v.First)
	}
	return fmt.Sprintf("LoRA %s at strength %g in the first step to %g in the last", v.Name, v.First, v.Last)
}

// NewLoRAs converts the LoRAs of a spec or plan.
func NewLoRAs(in []*pb.LoRA) (out []LoRA) {
	for _, l := range in {
		out = append(out, LoRA{l.GetName(), l.GetId(), l.GetMode(), l.GetStrength(), l.GetLayers(), l.GetNotes()})
	}
	return out
}

// WriteLoRAs prints one line for each LoRA.
func WriteLoRAs(p *cmdutil.Printer, all []LoRA) {
	for _, l := range all {
		layers := "layers"
		if l.Layers == 1 {
			layers = "layer"
		}
		p.Line("LoRA %s: %s at strength %g, %d %s", l.Name, map[string]string{string(lora.Add): "added", string(lora.Merge): "merged"}[l.Mode], l.Strength, l.Layers, layers)
		for _, n := range l.NotApplied {
			p.Line("  not applied: %s", n)
		}
	}
}
