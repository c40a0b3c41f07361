// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"net/http"
	"strings"
	"testing"
)

// TestRefusalWakesWorker: the next worker may have more than the last one had.
func TestRefusalWakesWorker(t *testing.T) {
	rests := true
	s, url := serve(t, Config{Backend: newFake(t, 0, nil), Resting: func() bool { return rests }})
	const unknown = `{"prompt": {"1": {"class_type": "NewNode", "inputs": {}}}}`
	status, _, text := asked(t, "POST", url+"/prompt", unknown, nil)
	if status != http.StatusBadRequest || !strings.Contains(text, "a ComfyUI worker is starting") || !s.Asked() || s.Asked() {
		t.Errorf("while none is there: %d %s; want one refusal that asks for a worker once", status, text)
	}
	rests = false
	if _, _, text = asked(t, "POST", url+"/prompt", unknown, nil); strings.Contains(text, "a ComfyUI worker is starting") || s.Asked() {
		t.Errorf("while one is there: %s", text)
	}
}
