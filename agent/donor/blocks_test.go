// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package donor

import (
	"context"
	"errors"
	"fmt"
	"testing"
)

// If a timeout were reported as the owner's failure, the owner would be quarantined and not be
// retried when the donor answers again.
func TestDialTimeoutIsTheDonorsFault(t *testing.T) {
	c := &Claim{want: Want{Node: "b", NodeName: "den"}}
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	for _, cause := range []error{context.Canceled, context.DeadlineExceeded} {
		err := fmt.Errorf("dial tcp: %w", cause)
		if _, ok := errors.AsType[*Error](c.trouble(t.Context(), err)); !ok {
			t.Errorf("%v is not the donor's fault, although the caller still waits", err)
		}
		if _, ok := errors.AsType[*Error](c.trouble(ended, err)); ok {
			t.Errorf("%v is the donor's fault, although the caller has given up", err)
		}
	}
}
