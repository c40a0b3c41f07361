// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package donor

import (
	"errors"
	"sync"
	"testing"
)

// A replaced stage still holds the RAM when the request arrives. The request waits for it
// only while the node is converging.
func TestClaimWaitsForReplacedStages(t *testing.T) { simulate(t, testClaimWaitsForReplacedStages) }

func testClaimWaitsForReplacedStages(t *testing.T) {
	const size = 4 << 20
	d := newDonor(t, listen(t, "127.0.0.1:0"), size, size, 2)
	if err := d.ram.Take(size); err != nil {
		t.Fatal(err)
	}
	d.Plans(plan(4, 1))
	o := owner(t, &cables{}, 1)
	if _, err := o.Claim(t.Context(), want(d, 4, size)); !errors.Is(err, ErrFull) {
		t.Fatalf("the claim on a converged node returned %v, want ErrFull", err)
	}
	// Spare's resume is called after each try, so the RAM is freed after the first one failed.
	d.cfg.Spare = func() func() { return sync.OnceFunc(func() { d.ram.Give(size) }) }
	d.SetConverging(true)
	claim(t, o, want(d, 4, size)).Close()
}
