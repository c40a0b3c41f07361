// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph

// DigestBytes is the length of the digest of a forward's conditioning.
const DigestBytes = 32

// isPerStep reports whether an input is sent with every sampling step. All other inputs are conditioning,
// which is sent once per branch (cond or uncond) of a sampling run.
func (v Value) isPerStep() bool {
	return v.PerStep || v.Name == "x" || v.Name == "timestep" || v.Name == LoRAStrength
}

// LoRAStrength names the input [L] f32 of a model with L LoRAs. It holds the strength of each LoRA in this
// forward.
const LoRAStrength = "lora.strength"

// StepLayout returns the layout of the data that a client sends to the first stage for every forward. The
// per-step inputs come first. The digest of the forward's conditioning follows, at offset digest.
func StepLayout(p *Program) (l Layout, digest int64) {
	l = layout(p.inputs(true))
	digest = int64(l.Bytes)
	l.Bytes += Aligned(DigestBytes)
	return l, digest
}

// ConditioningLayout returns the layout of the data that a client sends once for each branch of a sampling
// run.
func ConditioningLayout(p *Program) Layout { return layout(p.inputs(false)) }

func (p *Program) inputs(perStep bool) []Tensor {
	var out []Tensor
	for i, t := range p.Inputs {
		if p.Model.Inputs[i].isPerStep() == perStep {
			out = append(out, t)
		}
	}
	return out
}
