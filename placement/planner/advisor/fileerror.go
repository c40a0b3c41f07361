// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package advisor

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/gguf"
	"github.com/distorch/distorch/model/safetensors"
)

// fileError is a checkpoint's error with a message for the page, which shows it after the file's name.
type fileError struct {
	message string
	cause   error
}

func (e *fileError) Error() string { return e.message }

func (e *fileError) Unwrap() error { return e.cause }

// explainFileError replaces the readers' detailed messages with plain sentences. It keeps other errors as they are.
func explainFileError(err error) error {
	var isInvalid, isIncomplete bool
	var mistaken error
	if e, ok := errors.AsType[*safetensors.FormatError](err); ok {
		isInvalid, mistaken = true, e.WrongFormat
		isIncomplete = slices.Contains([]safetensors.Reason{safetensors.EmptyFile, safetensors.HeaderTruncated, safetensors.OffsetsOutside}, e.Reason)
	}
	if e, ok := errors.AsType[*gguf.FormatError](err); ok {
		isInvalid, mistaken = true, e.WrongFormat
		isIncomplete = slices.Contains([]gguf.Reason{gguf.EmptyFile, gguf.HeaderTruncated, gguf.OffsetOutside}, e.Reason)
	}
	const notAModel = "It is not a safetensors or GGUF model."
	switch {
	case mistaken != nil:
		return &fileError{fmt.Sprintf("%s %s.", notAModel, capitalise(mistaken.Error())), err}
	case isIncomplete:
		return &fileError{"The file is incomplete. Download or copy it again.", err}
	case isInvalid && !errors.Is(err, checkpoint.ErrUnsupported):
		return &fileError{notAModel + " Choose a diffusion model, or download it again if it is one.", err}
	case errors.Is(err, arch.ErrNotSupported):
		return &fileError{"The planner does not support its architecture. Choose a diffusion model, not a LoRA, text encoder or VAE. `distorch models inspect` shows the details.", err}
	}
	return err
}

// capitalise makes the first letter of an English message a capital.
func capitalise(text string) string {
	first := min(1, len(text))
	return strings.ToUpper(text[:first]) + text[first:]
}
