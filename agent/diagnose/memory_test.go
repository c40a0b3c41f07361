// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package diagnose

import (
	"strings"
	"testing"
)

func TestSmallPageFileIsNamed(t *testing.T) {
	got := memory(Facts{RAM: RAM{Total: 32 << 30, Available: 5 << 30, Uncommittable: 15 << 30}})[0]
	if got.Severity != Warning || !strings.Contains(got.Text, "15") || !strings.Contains(got.Mend, "page file") {
		t.Errorf("the finding is %+v", got)
	}
}
