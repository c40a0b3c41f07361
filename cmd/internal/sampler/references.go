// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package sampler

import "fmt"

// DropIgnoredReferences removes the reference latents if the model ignores them, as it does in
// ComfyUI. It returns a warning for the user, or "" if it removed nothing.
func (r *Request) DropIgnoredReferences() string {
	if len(r.References) == 0 || !r.Model.IgnoresReferences(r.RefMethod != "") {
		return ""
	}
	r.References = nil
	if r.Model.IgnoresReferences(true) {
		return fmt.Sprintf("%s ignores --reference, as it does in ComfyUI", r.Model.Variant)
	}
	return fmt.Sprintf("%s ignores --reference without a method, as it does in ComfyUI; add --reference-method %s", r.Model.Variant, r.Model.References.Methods[0])
}
