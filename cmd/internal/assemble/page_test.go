// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"testing"

	"github.com/distorch/distorch/internal/page"
)

// An open page detects an upgrade by this digest.
func TestPageHasItsDigest(t *testing.T) {
	p, err := Coordinator{Config: testConfig(t.TempDir())}.openPage(t.Context())
	if err != nil || p.Digest != page.Digest() {
		t.Fatalf("digest %q, error %v; want %q", p.Digest, err, page.Digest())
	}
}
