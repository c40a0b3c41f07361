// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/model/tensor"
)

// LoRA is a LoRA file that is applied to a deployment's model.
type LoRA struct {
	ID, Name string
	Mode     lora.Mode
	Strength float32
	Layers   int      // in a plan: the number of layers applied
	Notes    []string // in a plan: the layers of the file that are not applied
	// Params holds, in a plan, the model's hyper-parameters that the LoRA changes.
	Params map[string]string
	// Brought means that a client uploaded the file. Coordinators keep it and serve it to every node.
	Brought bool
	Content string // in a plan: the required content hash; empty: any
}

// Limits on the notes that a plan holds for one LoRA.
const (
	maxNotes     = 16
	maxNoteBytes = 400
)

// WithLoRAs applies LoRAs to a model. It returns the model as agents run it, the LoRAs as a plan lists them,
// and the suffix of the numerics class. known looks up a LoRA's record by id.
func WithLoRAs(m *Model, known func(id string) *Model, loras []LoRA, dtype string) (*Model, []LoRA, string, error) {
	if len(loras) == 0 {
		return m, nil, "", nil
	}
	compute, err := tensor.ParseDType(strings.ToUpper(dtype))
	if err != nil {
		return nil, nil, "", fmt.Errorf("compute dtype %q: use f32, bf16 or f16", dtype)
	}
	params, err := families.Params(m.Arch, m.Params)
	if err != nil {
		return nil, nil, "", fmt.Errorf("LoRAs on model %s: %w", m.Name, err)
	}
	out := slices.Clone(loras)
	uses := make([]lora.Use, len(loras))
	for i := range out {
		l := &out[i]
		file := known(l.ID)
		if file == nil || file.LoRA == nil {
			return nil, nil, "", fmt.Errorf("no node has the LoRA %s; put the file into a folder that --models names on a node", l.Name)
		}
		p := lora.Match(m.Graph, params, file.LoRA)
		uses[i] = lora.Use{Name: l.Name, Patch: p, Mode: l.Mode, Strength: l.Strength}
		l.Layers, l.Notes = p.Layers, unusedLayerNotes(p)
	}
	with, err := lora.Apply(lora.Base{Graph: m.Graph, Params: params, Stored: m.Stored}, compute, uses)
	if err != nil {
		return nil, nil, "", err
	}
	if err := setChangedParams(m, with.Params, uses, out); err != nil {
		return nil, nil, "", err
	}
	changed := *m
	changed.Graph, changed.Stored = with.Graph, with.Stored
	return &changed, out, with.Suffix, nil
}

// setChangedParams records the changed hyper-parameters in each LoRA that turns the model into another variant.
func setChangedParams(m *Model, p arch.Params, uses []lora.Use, out []LoRA) error {
	for i := range uses {
		if len(uses[i].Patch.Wider) == 0 {
			continue
		}
		now, err := arch.HyperParameters(p)
		if err != nil {
			return err
		}
		out[i].Params = map[string]string{}
		for name, v := range now {
			if m.Params[name] != v {
				out[i].Params[name] = v
			}
		}
	}
	return nil
}

// unusedLayerNotes describes the layers of a LoRA that are not applied.
func unusedLayerNotes(p *lora.Patch) (out []string) {
	for i, n := range p.Unused {
		if i == maxNotes {
			return append(out, fmt.Sprintf("and %d more layers", len(p.Unused)-i))
		}
		out = append(out, plaintext.Truncate(n.String(), maxNoteBytes, "…"))
	}
	return out
}

// missingLoRA returns the name of a LoRA of the deployment that a node neither has nor can download, or "".
func (w *reconciler) missingLoRA(node string, spec *Spec) string {
	for _, l := range spec.LoRAs {
		if !l.Brought && w.holderOf(l.ID, node) == nil && w.downloadRate(l.ID, w.majorityContent(l.ID, spec), w.node[node]) == 0 {
			return l.Name
		}
	}
	return ""
}
