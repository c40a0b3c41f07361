// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package arch

// FluxRefs is the maximum number of reference latents in a FLUX.1 request.
//
// Deprecated: Use flux.Refs.
const FluxRefs = 4

// The values of ref_method in a FLUX.1 request.
//
// Deprecated: Use flux.RefOffset, flux.RefIndex and flux.RefUXO.
const (
	FluxRefOffset = iota
	FluxRefIndex
	FluxRefUXO
)
