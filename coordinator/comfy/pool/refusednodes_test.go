// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"encoding/json"
	"os"
	"path/filepath"
	"testing"
)

// The node pack has a record of what it answered to every node of a real ComfyUI
// that takes a MODEL. What it refused there keeps a loader from being replaced here.
func TestRefusalsOfTheNodePack(t *testing.T) {
	raw, err := os.ReadFile(filepath.Join("..", "..", "..", "comfyui", "tests", "models.json"))
	if err != nil {
		t.Fatal(err)
	}
	var record struct {
		Nodes map[string]string `json:"nodes"`
	}
	if err := json.Unmarshal(raw, &record); err != nil {
		t.Fatal(err)
	}
	refused := 0
	for class, answer := range record.Nodes {
		if answer == "equal" || answer == "as local" {
			continue
		}
		refused++
		if refusalOf(class) == "" {
			t.Errorf("the node pack refuses %s (%s); refused.json does not have it", class, answer)
		}
	}
	if refused < 3 {
		t.Errorf("%d refusals in the record; there were 3", refused)
	}
	if what := refusalOf("KSampler"); what != "" {
		t.Errorf("KSampler is refused: %s", what)
	}
}
