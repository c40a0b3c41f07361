// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package demo

import "slices"

// List returns all words of the vocabulary, in order.
//
// Deprecated: The error of [Vocabulary.Encode] names the known words.
func (v *Vocabulary) List() []string { return slices.Clone(v.words) }
