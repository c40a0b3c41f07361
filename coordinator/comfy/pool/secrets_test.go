// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"encoding/json"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/test/support/comfyworker"
)

func TestSecretsGoOnlyToNodesThatDeclareThem(t *testing.T) {
	class := func(inputs string) json.RawMessage {
		return json.RawMessage(`{"input": {` + inputs + `}, "output": [], "output_node": true}`)
	}
	w := scripted(t, comfyworker.Config{Classes: map[string]json.RawMessage{
		"Plain":    class(`"optional": {"text": ["STRING", {"default": "API_KEY_COMFY_ORG"}]}, "hidden": {"id": "UNIQUE_ID"}`),
		"OwnKey":   class(`"hidden": {"key": "API_KEY_COMFY_ORG"}`),
		"Official": class(`"hidden": {"auth_token_comfy_org": ["AUTH_TOKEN_COMFY_ORG"], "api_key_comfy_org": ["API_KEY_COMFY_ORG"]}`),
	}})
	p := started(t, Config{}, w)
	for name, want := range map[string]string{
		"Plain": "client_id distorch_submission mine", "OwnKey": "api_key_comfy_org client_id distorch_submission mine", "Official": "api_key_comfy_org auth_token_comfy_org client_id distorch_submission mine",
	} {
		pr := prompted(t, "p", `{"1": {"class_type": "`+name+`", "inputs": {}}}`)
		pr.ExtraData = json.RawMessage(`{"auth_token_comfy_org": "token", "mine": 1, "api_key_comfy_org": "key"}`)
		if _, _, err := ran(t, p, pr); err != nil {
			t.Fatal(err)
		}
		all := w.ExtraData()
		if got := strings.Join(slices.Sorted(maps.Keys(all[len(all)-1])), " "); got != want {
			t.Errorf("with the node %s, the worker got %q, want %q", name, got, want)
		}
	}
}
