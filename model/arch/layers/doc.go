// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package layers provides the graph builder and the layers that model families share, such as linears, norms,
// embeddings, modulation and attention.
//
// The family packages import it. It must not depend on any family: differences between families are arguments.
// The caller chooses the names of values and weights, because verification and LoRA matching rely on them.
package layers
