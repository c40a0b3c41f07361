// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planner

import (
	"cmp"
	"fmt"
	"maps"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/codedstate"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/blocktable"
	"github.com/distorch/distorch/placement/planner/arithmetic"
	"github.com/distorch/distorch/placement/planner/statecost"
	"github.com/distorch/distorch/placement/whatif"
)

// Published is a [Model] that is known by name, without its checkpoint.
type Published struct {
	Known    blocktable.Known
	Stored   placement.DType // empty: the compute dtype
	Spelling string          // the name as the user wrote it, which may name a variant
}

// LookupPublished finds a model by any spelling that [blocktable.LookupVariant] accepts.
func LookupPublished(name string) (*Published, error) {
	known, stored, err := blocktable.LookupVariant(name)
	if err != nil {
		return nil, err
	}
	return &Published{known, stored, name}, nil
}

// Params returns the model's hyper-parameters.
func (p *Published) Params() arch.Params {
	for _, m := range families.Published() {
		if m.Name == p.Known.Name {
			return m.Params
		}
	}
	return nil
}

// Usual implements [Model].
func (p *Published) Usual() Usual {
	u := UsualRequest(p.Params(), p.Spelling)
	if words, _, err := ParseWorkload(u.Workload); err == nil { // the block table knows its own text tokens
		u.Workload = p.Defaults(whatif.Tables{Workload: fmt.Sprintf("%dx%d", words["width"], words["height"])}).Workload
	}
	return u
}

// Defaults implements [Model].
func (p *Published) Defaults(t whatif.Tables) whatif.Tables {
	d := p.Known.Default
	words := map[string]int64{}
	if d.Frames > 1 {
		words["frames"] = int64(d.Frames)
	}
	maps.Copy(words, d.Extra)
	t.Workload = WithDefaults(cmp.Or(t.Workload, fmt.Sprintf("%dx%d", d.Width, d.Height)), words)
	t.DType = cmp.Or(t.DType, "bf16")
	t.Stored = cmp.Or(t.Stored, p.Stored, t.DType)
	return t
}

// MayDequantise implements [Model]. A published format is planned as it is stored, so that formats can be compared.
func (p *Published) MayDequantise(whatif.Tables) bool { return false }

// OnDiscreteGPUs implements [Model].
func (p *Published) OnDiscreteGPUs() Model { return p }

// Work implements [Model].
func (p *Published) Work(t whatif.Tables) (arithmetic.Work, error) {
	m, _, err := p.Table(t, 1)
	return arithmetic.UniformWork(m), err
}

// Table implements [Model].
func (p *Published) Table(t whatif.Tables, size int) (placement.Model, int, error) {
	words, inFlight, err := ParseWorkload(t.Workload)
	if err != nil {
		return placement.Model{}, 0, err
	}
	w := blocktable.Workload{
		Width: int(words["width"]), Height: int(words["height"]), Frames: int(words["frames"]), Batch: max(1, int(words["batch"])) * size,
		Text: int(words["text_tokens"]), Mask: words["attention_mask"] > 0, Extra: maps.Clone(words), Compute: t.DType, Stored: t.Stored,
	}
	for _, word := range []string{"width", "height", "frames", "batch", "text_tokens", "attention_mask"} {
		delete(w.Extra, word)
	}
	for i := range maxRefs {
		width, height := referenceWords(i)
		if words[width] > 0 {
			w.References = append(w.References, blocktable.Size{Width: int(words[width]), Height: int(words[height])})
		}
		delete(w.Extra, width)
		delete(w.Extra, height)
	}
	g, err := codedstate.Rewrite(p.Known.Graph(), t.StateBits)
	if err != nil {
		return placement.Model{}, 0, fmt.Errorf("model %s: %w", p.Known.Name, err)
	}
	m, program, err := p.Known.ModelOf(g, w)
	if err != nil {
		return m, 0, err
	}
	statecost.Apply(&m, program, w.Batch)
	return m, max(1, int(inFlight)), nil
}
