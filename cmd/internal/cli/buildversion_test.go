// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cli

import (
	"testing"
)

func TestVersionFrom(t *testing.T) {
	for _, tc := range []struct{ name, module, want string }{
		{"go install of a commit", "v0.0.0-20261218093011-7622bbe2c9f3", "0.2.0+7622bbe2c9f3"},
		{"go install of a commit after a tag", "v0.1.1-0.20261218093011-7622bbe2c9f3", "0.2.0+7622bbe2c9f3"},
		{"go install of the release", "v0.2.0", "0.2.0"},
		{"go build in a clone with changes", "v0.0.0-20261218093011-7622bbe2c9f3+dirty", "0.2.0+7622bbe2c9f3.dirty"},
		{"go build outside a clone", "(devel)", "0.2.0+devel"},
		{"without information", "", "0.2.0+devel"},
	} {
		if got := versionFrom("0.2.0", tc.module); got != tc.want {
			t.Errorf("%s: %s, want %s", tc.name, got, tc.want)
		}
	}
}
