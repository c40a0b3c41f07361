// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package families

import "github.com/distorch/distorch/model/arch"

// Causal returns the causal variant of a model whose file lacks the metadata. A model that is causal already
// is returned unchanged. The error is an *arch.Refusal if there is no such variant.
func Causal(p arch.Params) (arch.Params, error) {
	if model, ok := p.(interface{ AsCausal() (arch.Params, error) }); ok {
		return model.AsCausal()
	}
	return nil, arch.Unsupported("variant", "a model of the family %s cannot run as a causal model; use a causal model that is based on WAN 2.1 text to video", p.Arch())
}
