// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package verify

import (
	"bytes"
	"fmt"
	"math"
)

// codedTolerance returns how far the coded state may move an output, or 0 if it is off. Each bit halves the
// quantiser's error.
func (l Layout) codedTolerance() float64 {
	if l.StateBits == 0 {
		return 0
	}
	return math.Ldexp(1, -l.StateBits)
}

// onOneDevice returns a verifier that computes the whole model on the first engine.
func (v *verifier) onOneDevice() *verifier {
	one := *v
	one.layout.Stages, one.layout.Shares = 1, nil
	return &one
}

// judgeCoded completes the record of an output with a coded state. The output must be bit-identical to
// that of one device alone, and near the uncoded one.
func (v *verifier) judgeCoded(rec *Record, out, alone, uncoded []byte) error {
	got, err := floats(out)
	if err != nil {
		return err
	}
	want, err := floats(uncoded)
	if err != nil {
		return err
	}
	rec.Error, rec.Tolerance = relative(got, want), max(rec.Tolerance, v.layout.codedTolerance())
	rec.Note = fmt.Sprintf("%d state bits, compared with the uncoded output", v.layout.StateBits)
	if !bytes.Equal(out, alone) {
		rec.Failure = "the output with state bits differs from one device's"
		if v.unlike != nil {
			rec.Failure += ": " + v.unlike.Error()
		}
	}
	return nil
}
