// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"

	"github.com/distorch/distorch/coordinator/comfy/internal/validate"
)

type (
	// Choice is a text that an input takes from a list, which not every worker need have.
	Choice = validate.Choice
	// Replacement is a node class that took the place of another, as GET /node_replacements lists it.
	Replacement = validate.Replacement
	// ReplacedInput is an input of a Replacement's new class.
	ReplacedInput = validate.ReplacedInput
	// ReplacedOutput is an output's old and new position.
	ReplacedOutput = validate.ReplacedOutput

	refusal = validate.Refusal
)

// newValidator returns a validator for the classes and files of a backend.
func newValidator(ctx context.Context, files *fileFinder, classes *validate.Catalogue) *validate.Validator {
	return validate.New(validate.Config{
		Catalogue: classes, Replacements: files.backend.Replacements,
		HasFile: func(name string) bool {
			ref, err := ParseFileName(name, "input")
			return err == nil && files.has(ctx, ref)
		},
		HasFolder:      func(input, name string) bool { return files.backend.HasFolder(ctx, input, name, fileOwner(ctx)) },
		ExplainMissing: func(class string) string { return (&NoWorkerError{Classes: []string{class}}).Error() },
	})
}
