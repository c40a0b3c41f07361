// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package families

import (
	"encoding/json"
	"os"
	"path/filepath"
	"testing"
)

// TestGoldenCases of package verify runs these cases, and checks that each model has the stated architecture.
func TestEveryFamilyHasAGoldenCase(t *testing.T) {
	files, _ := filepath.Glob("../arch/testdata/golden/*/*/case.json")
	hasCase := map[string]bool{}
	for _, file := range files {
		var c struct{ Architecture, Model string }
		text, err := os.ReadFile(file)
		if err == nil {
			err = json.Unmarshal(text, &c)
		}
		if err != nil {
			t.Fatalf("%s: %v", file, err)
		}
		if c.Model != "" {
			hasCase[c.Architecture] = true
		}
	}
	for _, family := range withDecoder().Families {
		if !hasCase[family.Name()] {
			t.Errorf("the family %s has no golden case: add one to model/arch/testdata/golden", family.Name())
		}
	}
}
