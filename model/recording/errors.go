// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package recording

import (
	"errors"
	"fmt"
)

// ErrInvalid is in the chain of an error about a graph that no deployment can run.
var ErrInvalid = errors.New("invalid recorded graph")

// ErrUnplaced is in the chain of an error about a graph that needs other weights or more memory
// than a table has. A table made with that graph admits it.
var ErrUnplaced = errors.New("the deployment was not placed for this graph")

func invalidf(format string, args ...any) error {
	return fmt.Errorf("%w: %s", ErrInvalid, fmt.Sprintf(format, args...))
}

func unplacedf(format string, args ...any) error {
	return fmt.Errorf("%w: %s", ErrUnplaced, fmt.Sprintf(format, args...))
}

// budget counts down the steps of an analysis whose work could otherwise grow with the square of
// a graph's size.
type budget int

// The budgets. Graphs of real models take a small part of them.
const (
	maxSteadySteps budget = 1 << 19 // to describe the values that are made of weights
	maxSteps       budget = 1 << 21 // to cut a graph
)

func (b *budget) spend(steps int) error {
	if *b -= budget(steps); *b < 0 {
		return invalidf("too many of its operations share values to cut it into blocks; record a smaller graph")
	}
	return nil
}
